//! Builds the planner's view of the cluster from the stored state and newer reports.

use super::{ReportedRange, RequiredBounds, View};
use crate::state::{NodeState, State, settings};
use rangedb_planner::{ClusterView, Liveness, NodeView, Policy, RangeView};
use rangedb_types::{FeatureLevel, MonotonicTime, RangeDescriptor, RangeId, ReplicaId, Span, Tier};
use std::collections::{BTreeMap, BTreeSet};

/// The planner's policy, from the runtime settings.
pub fn policy(state: &State) -> Policy {
    let set = Policy {
        replication_factor: state.replication_factor(),
        moves_per_node_max: usize::try_from(state.integer_setting(settings::REPLICA_MOVES))
            .expect("the setting has a small upper bound"),
        split_size_bytes: state.bytes_setting(settings::RANGE_SPLIT_SIZE),
        merge_size_bytes: state.bytes_setting(settings::RANGE_MERGE_SIZE),
        layouts_change_bounds: state.integer_setting(settings::RANGE_SPLIT_REQUESTS) > 0,
        split_requests_per_second: state.integer_setting(settings::RANGE_SPLIT_REQUESTS),
        split_bytes_per_second: state.bytes_setting(settings::RANGE_SPLIT_BYTES),
        ..Policy::default()
    };
    // Older nodes cannot cut pieces, and a range goes cold only as a whole.
    if state.levels().active < FeatureLevel::SIXTH || state.cold_after().is_some() {
        return set;
    }
    let auto = Policy::with_pieces(state.bytes_setting(settings::RANGE_PIECE_SIZE));
    let of = |name| if state.is_automatic(name) { &auto } else { &set };
    Policy {
        piece_bytes: auto.piece_bytes,
        split_size_bytes: of(settings::RANGE_SPLIT_SIZE).split_size_bytes,
        merge_size_bytes: of(settings::RANGE_MERGE_SIZE).merge_size_bytes,
        merges_any_size: of(settings::RANGE_MERGE_SIZE).merges_any_size,
        split_requests_per_second: of(settings::RANGE_SPLIT_REQUESTS).split_requests_per_second,
        split_bytes_per_second: of(settings::RANGE_SPLIT_BYTES).split_bytes_per_second,
        ..set
    }
}

/// The policy of a development database. It cannot get more nodes while it runs, so a replica on each of them is
/// enough, unless an administrator has asked for more.
pub fn dev_policy(state: &State) -> Policy {
    let mut policy = policy(state);
    if state.setting(settings::REPLICATION_FACTOR).is_some_and(|factor| factor.version == 0) {
        let nodes = state.present_nodes().count();
        policy.replication_factor = policy.replication_factor.min(nodes.max(1));
    }
    policy
}

impl View {
    /// All nodes, and the ranges that overlap a span.
    pub fn cluster_view_of(&self, state: &State, span: &Span, now: MonotonicTime) -> ClusterView {
        let mut ranges = Vec::new();
        self.copy_ranges(state, span, usize::MAX, now, &mut ranges);
        ClusterView { nodes: self.node_views(state, now), ranges }
    }

    /// Appends at most `count_max` of the ranges that overlap a span. Returns the rest of the span, if it has more.
    ///
    /// The range map may change between two calls. If the first range has absorbed some of the earlier ones meanwhile,
    /// it replaces them.
    pub fn copy_ranges(
        &self,
        state: &State,
        span: &Span,
        count_max: usize,
        now: MonotonicTime,
        ranges: &mut Vec<RangeView>,
    ) -> Option<Span> {
        let mut stored = state.ranges_overlapping(span).peekable();
        let first = *stored.peek()?;
        while ranges.pop_if(|last| last.descriptor.span.start >= first.span.start).is_some() {}
        let bounds = self.required_bounds(state, now);
        let page = stored.by_ref().take(count_max);
        ranges.extend(page.map(|stored| self.planned_view(state, stored, &bounds, now)));
        stored.next().map(|next| Span { start: next.span.start.clone(), end: span.end.clone() })
    }

    /// Adds those of the ranges that are stored, and their neighbours, by their first keys.
    pub fn copy_with_neighbours(
        &self,
        state: &State,
        range_ids: &[RangeId],
        now: MonotonicTime,
        ranges: &mut BTreeMap<Vec<u8>, RangeView>,
    ) {
        let bounds = self.required_bounds(state, now);
        for range in range_ids.iter().filter_map(|range_id| state.range(*range_id)) {
            let Span { start, end } = &range.span;
            let right = if end.is_empty() { None } else { state.range_at(end) };
            for stored in [state.range_before(start), Some(range), right].into_iter().flatten() {
                let copy = || self.planned_view(state, stored, &bounds, now);
                ranges.entry(stored.span.start.clone()).or_insert_with(copy);
            }
        }
    }

    fn planned_view(
        &self,
        state: &State,
        stored: &RangeDescriptor,
        bounds: &RequiredBounds,
        now: MonotonicTime,
    ) -> RangeView {
        let range = with_bounds(self.range_view(stored, now), bounds);
        let stays_small = stays_small(state, &range.descriptor.span);
        RangeView { tier: self.tier(state, &range.descriptor, now), stays_small, ..range }
    }

    /// All nodes that were not removed.
    pub fn node_views(&self, state: &State, now: MonotonicTime) -> Vec<NodeView> {
        let (dead_after, leader_region) = (state.node_dead_after(), state.leader_region());
        let beside =
            self.site.node_beside(state.nodes().filter(|it| self.is_connected(it.node_id)));
        let zone = beside.map(|it| &it.locality).filter(|it| !it.zone.is_empty());
        state
            .present_nodes()
            .map(|node| {
                let mut liveness = self.effective_liveness(node.node_id, now, dead_after);
                // Commands reach only nodes with an open stream.
                if liveness == Liveness::Up && !self.is_connected(node.node_id) {
                    liveness = Liveness::Suspect;
                }
                let stats = self.stats(node.node_id);
                let preferred = leader_region.as_ref() == Some(&node.locality.region);
                NodeView {
                    liveness,
                    preferred,
                    just_returned: preferred && self.has_just_returned(node.node_id, now),
                    problem: self.problem(node, now, dead_after),
                    draining: matches!(node.state, NodeState::Draining | NodeState::Drained),
                    accepts_replicas: node.state == NodeState::Active,
                    capacity_bytes: stats.capacity_bytes,
                    available_bytes: stats.available_bytes,
                    disk_sync: stats.disk_sync,
                    just_slowed: self.has_just_slowed(node.node_id, now),
                    is_starved: self.is_starved(node.node_id, now),
                    // A replica that rejoins after a power failure refuses a leadership.
                    catching_up: stats.rejoining_replicas > 0,
                    unreached_by_gateways: self.gateway_reach.unreached_by(node.node_id),
                    is_unreached_for_long: self.gateway_reach.has_lasted(node.node_id, now),
                    disk: stats.disk,
                    tier: node.tier,
                    region: node.locality.region.clone(),
                    zone: node.locality.zone.clone(),
                    rack: node.locality.rack.clone(),
                    load: stats.load,
                    is_beside_placement: beside.is_some_and(|it| it.node_id == node.node_id),
                    is_in_placement_zone: zone.is_some_and(|it| {
                        (&it.region, &it.zone) == (&node.locality.region, &node.locality.zone)
                    }),
                    ..NodeView::new(node.node_id)
                }
            })
            .collect()
    }

    /// The replicas that have caught up. Leaders report only their followers. Halted replicas are left out: they
    /// receive the log but do not apply it.
    pub fn caught_up_replicas(&self, reported: &ReportedRange) -> BTreeSet<ReplicaId> {
        let range = &reported.descriptor;
        let own = reported.leader.and_then(|node_id| range.replica_on(node_id));
        let has_stopped = |replica_id: &ReplicaId| {
            let node_id = range.replica(*replica_id).map(|replica| replica.node_id);
            let halted = node_id.map_or(&[][..], |node_id| self.halted(node_id));
            halted.iter().any(|halted| halted.replica_id == replica_id.get())
        };
        let caught_up = reported.caught_up.iter().copied().chain(own.map(|own| own.replica_id));
        caught_up.filter(|replica_id| !has_stopped(replica_id)).collect()
    }

    /// The tier to which a range is pinned, or which follows from its use.
    fn tier(&self, state: &State, range: &RangeDescriptor, now: MonotonicTime) -> Option<Tier> {
        state.pinned_tier(&range.span).or_else(|| match self.cold_after {
            Some(cold_after) => self.range(range.range_id)?.usage.tier(cold_after, now),
            None => Some(Tier::Hot),
        })
    }

    fn range_view(&self, stored: &RangeDescriptor, now: MonotonicTime) -> RangeView {
        let current = self
            .range(stored.range_id)
            .filter(|reported| reported.descriptor.epoch.at_least(stored.epoch));
        let Some(reported) = current else { return RangeView::new(stored.clone()) };
        let range = RangeView {
            leader: self.leader_of(stored.range_id, now),
            caught_up: self.caught_up_replicas(reported),
            down: reported.down.clone(),
            needs_snapshot: reported.needs_snapshot,
            size_bytes: reported.size_bytes,
            reads_per_second: reported.reads_per_second,
            writes_per_second: reported.writes_per_second,
            bytes_written_per_second: reported.bytes_written_per_second,
            load_splittable: reported.load_splittable,
            load: reported.load.clone(),
            is_recently_written: reported.is_recently_written,
            merging: reported.merging,
            frozen_for: reported.frozen_since.map(|since| now.since(since)).unwrap_or_default(),
            ..RangeView::new(reported.descriptor.clone())
        };
        self.with_health(range, reported, now)
    }
}

/// True in a key space with a byte limit, whose ranges every new leader reads whole.
fn stays_small(state: &State, span: &Span) -> bool {
    state.keyspace_of(span).is_some_and(|keyspace| keyspace.bytes_max > 0)
        && state.is_automatic(settings::RANGE_SPLIT_SIZE)
}

/// Adds what the keys at which ranges must begin mean for this one.
fn with_bounds(range: RangeView, bounds: &RequiredBounds) -> RangeView {
    let span = &range.descriptor.span;
    RangeView {
        required_split: bounds.first_inside(span).cloned(),
        splits_for_damage: bounds.has_damage_bound_in(span),
        start_pinned: bounds.pins(&span.start),
        ..range
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Response};

    #[test]
    fn ranges_grow_large_from_the_sixth_level_on_unless_settings_keep_them_small() {
        let set = |name: &str, value: &str| Command::SetConfig {
            name: name.to_owned(),
            value: value.to_owned(),
            expected_version: 0,
        };
        let mut state = State::default();
        let small = Policy { split_requests_per_second: 25_000, ..Policy::default() };
        assert_eq!(policy(&state), small);
        for (name, value) in [("range_split_size", "auto"), ("range_piece_size", "1MiB")] {
            assert!(matches!(state.apply(&set(name, value)).0, Response::Rejected(_)));
        }
        state.apply(&Command::SetTargetLevel { level: FeatureLevel::SIXTH });
        state.apply(&Command::ActivateLevel { level: FeatureLevel::SIXTH });
        let large = Policy::with_pieces(256 << 20);
        assert_eq!((policy(&state), large.split_size_bytes), (large, 64 << 30));
        for (name, value, expected) in [
            ("range_split_size", "1MiB", Policy { split_size_bytes: 1 << 20, ..large }),
            (
                "range_merge_size",
                "1GiB",
                Policy { merge_size_bytes: 1 << 30, merges_any_size: false, ..large },
            ),
            (
                "range_split_requests_per_second",
                "0",
                Policy { layouts_change_bounds: false, ..large },
            ),
            (
                "range_split_bytes_per_second",
                "1KiB",
                Policy { split_bytes_per_second: 1024, ..large },
            ),
        ] {
            state.apply(&set(name, value));
            assert_eq!(policy(&state), expected, "{name}");
            state.apply(&set(name, "auto"));
            assert_eq!(policy(&state), large, "{name}");
        }
        state.apply(&set("cold_after", "1h"));
        assert_eq!(policy(&state), small);
    }
}
