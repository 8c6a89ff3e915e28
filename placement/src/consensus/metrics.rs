//! Metrics of the quorum.

rangedb_types::metrics! {
    /// `outcome`: done | not_leader | unknown
    pub(super) static PROPOSALS: IntCounterVec("rangedb_placement_proposals_total", &["outcome"]),
        "Commands proposed to the quorum.";
    /// `kind`: built | installed
    pub(super) static SNAPSHOTS: IntCounterVec("rangedb_placement_snapshots_total", &["kind"]),
        "Snapshots of the metadata.";
    pub(super) static CAMPAIGNS: IntCounter("rangedb_placement_campaigns_total"),
        "Elections that this member started.";
    pub(super) static ROUNDS: IntCounter("rangedb_placement_leadership_rounds_total"),
        "Quorum rounds that confirmed leadership, each for all waiting callers.";
    /// `reason`: cluster | member | store | gap
    pub(super) static REFUSED: IntCounterVec("rangedb_placement_consensus_refused_total", &["reason"]),
        "Messages of other members that were refused.";
}
