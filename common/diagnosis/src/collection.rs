//! What a survey asks, of whom, and how the answers are read. The CLI, the console and the operator make the calls,
//! each over its own connections and within its own time limits.
//!
//! A process that does not respond is part of a survey, not an error.

use crate::survey::{ClusterFacts, ServerKind, SurveyedProcess};
use rangedb_proto::v1::inspect_process_request::Process;
use rangedb_proto::v1::{
    InspectProcessRequest, ListProcessesResponse, ListRangesRequest, ListRangesResponse,
    RangeStatus,
};
use std::time::SystemTime;

/// Collects the [`ClusterFacts`] from placement's leader, with the bounds of ranges cut to `$bound_bytes_max`.
///
/// `$ask!(method, request, limit)` makes one call and gives its response. It is a macro because the public and the internal
/// client of `Admin` share no trait. The first call may have to wait for an election, and gets a time limit of its own.
#[macro_export]
macro_rules! cluster_facts {
    ($ask:ident, $first_limit:expr, $limit:expr, $bound_bytes_max:expr) => {{
        use rangedb_proto::v1;
        let mut facts = $crate::ClusterFacts {
            status: $ask!(cluster_status, v1::ClusterStatusRequest {}, $first_limit),
            upgrade: $ask!(get_upgrade, v1::GetUpgradeRequest {}, $limit),
            settings: $ask!(list_config, v1::ListConfigRequest {}, $limit).settings,
            holds: $ask!(list_holds, v1::ListHoldsRequest {}, $limit).holds,
            ranges: Vec::new(),
        };
        let mut next = Some(v1::ListRangesRequest::default());
        while let Some(request) = next {
            next = facts.add_ranges($ask!(list_ranges, request.clone(), $limit), $bound_bytes_max);
        }
        facts
    }};
}

impl ClusterFacts {
    /// Adds a page of ranges, and returns the request for the next one. The keys are copied, because they would keep
    /// the whole message in memory.
    pub fn add_ranges(
        &mut self,
        page: ListRangesResponse,
        bound_bytes_max: usize,
    ) -> Option<ListRangesRequest> {
        let cut = |key: &[u8]| key[..key.len().min(bound_bytes_max)].to_vec();
        for mut range in page.ranges {
            let (start, end) = (cut(&range.start).into(), cut(&range.end).into());
            range.load_quantiles.iter_mut().for_each(|it| it.key = cut(&it.key).into());
            self.ranges.push(RangeStatus { start, end, ..range });
        }
        page.more.then(|| ListRangesRequest { start: page.next_start, ..Default::default() })
    }
}

/// A process that is asked for its report. The fields are those of [`SurveyedProcess`].
#[derive(Clone, Debug)]
pub struct Addressee {
    pub kind: ServerKind,
    pub id: u64,
    pub address: String,
}

impl Addressee {
    pub fn new(kind: ServerKind, id: u64, address: &str) -> Self {
        Self { kind, id, address: address.to_owned() }
    }

    pub fn gateway(address: &str) -> Self {
        Self::new(ServerKind::Gateway, 0, address)
    }

    /// The placement members and the nodes.
    pub fn listed_by_placement(cluster: &ClusterFacts) -> Vec<Self> {
        let (members, nodes) = (cluster.status.placement.iter(), cluster.status.nodes.iter());
        let members = members.map(|it| Self::new(ServerKind::Placement, it.id, &it.address));
        let nodes = nodes.map(|it| Self::new(ServerKind::Node, it.node_id, &it.address));
        members.chain(nodes).collect()
    }

    /// The members and nodes that a gateway last knew, for the time in which placement has no leader.
    pub fn listed_by_gateway(known: &ListProcessesResponse) -> Vec<Self> {
        let (members, nodes) = (known.placement_addresses.iter(), known.node_addresses.iter());
        let members = members.map(|at| Self::new(ServerKind::Placement, 0, at));
        members.chain(nodes.map(|(id, at)| Self::new(ServerKind::Node, *id, at))).collect()
    }

    /// Any gateway answers this for a member or a node. A gateway must be asked itself.
    pub fn request(&self, details: bool) -> InspectProcessRequest {
        let process = match self.kind {
            ServerKind::Placement => Some(Process::PlacementAddress(self.address.clone())),
            ServerKind::Node => Some(Process::NodeId(self.id)),
            ServerKind::Gateway => None,
        };
        InspectProcessRequest { process, details }
    }

    /// `answer` is the report in JSON, or why there is none.
    pub fn with_answer(
        self,
        asked: SystemTime,
        answered: SystemTime,
        answer: Result<String, String>,
    ) -> SurveyedProcess {
        let Self { kind, id, address } = self;
        let report = answer.and_then(|json| {
            serde_json::from_str(&json).map_err(|error| format!("invalid report: {error}"))
        });
        SurveyedProcess { kind, id, address, is_discovered: false, asked, answered, report }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_ranges_are_joined_and_only_their_bounds_are_cut() {
        let (mut facts, mut page) = (ClusterFacts::default(), ListRangesResponse::default());
        page.ranges.push(RangeStatus {
            start: "a".into(),
            end: "long".into(),
            ..Default::default()
        });
        let first = ListRangesResponse { more: true, next_start: "long".into(), ..page.clone() };
        assert_eq!(facts.add_ranges(first, 2).unwrap().start, "long");
        assert_eq!(facts.add_ranges(page, 0), None);
        let lengths: Vec<_> =
            facts.ranges.iter().map(|it| (it.start.len(), it.end.len())).collect();
        assert_eq!(lengths, [(1, 2), (0, 0)]);
    }
}
