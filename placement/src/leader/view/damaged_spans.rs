//! The spans in which nodes repair damage. Ranges begin at their bounds, and none is merged inside of them, so that a
//! repair replaces no other keys (`docs/internals/damage.md`).

use super::View;
use crate::state::State;
use rangedb_planner::Liveness;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::key::is_system_key;
use rangedb_types::limits::KEY_BYTES_MAX;
use rangedb_types::{MonotonicTime, Span};

/// Maximum number of spans of one node, which itself reports fewer.
const SPANS_MAX: usize = 64;

/// The spans of a heartbeat at whose bounds a range can be split.
pub(super) fn reported(heartbeat: &wire::Heartbeat) -> Vec<Span> {
    let is_valid = |key: &[u8]| key.len() <= KEY_BYTES_MAX && !is_system_key(key);
    let spans = heartbeat.damaged_spans.iter().take(SPANS_MAX);
    let spans = spans.filter(|span| is_valid(&span.start) && is_valid(&span.end));
    spans.filter_map(|span| Span::new(span.start.to_vec(), span.end.to_vec()).ok()).collect()
}

/// Where ranges must begin. Both lists are in order, without repetitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequiredBounds {
    keys: Vec<Vec<u8>>,
    damaged: Vec<Span>,
}

impl RequiredBounds {
    /// True if a range that begins at this key must not be merged into its left neighbour.
    pub(super) fn pins(&self, start: &[u8]) -> bool {
        self.keys.binary_search_by(|key| key.as_slice().cmp(start)).is_ok()
            || self.damaged.iter().any(|span| span.contains(start))
    }

    /// The first key after the start of a range at which it must be split.
    pub(super) fn first_inside(&self, range: &Span) -> Option<&Vec<u8>> {
        let next = self.keys.partition_point(|key| *key <= range.start);
        self.keys.get(next).filter(|key| range.contains(key))
    }

    /// True if a damaged span begins or ends inside a range with these keys.
    pub(super) fn has_damage_bound_in(&self, range: &Span) -> bool {
        let is_inside = |bound: &[u8]| bound != range.start && range.contains(bound);
        self.damaged.iter().any(|span| is_inside(&span.start) || is_inside(&span.end))
    }
}

impl View {
    /// The bounds of key spaces and of damage. A node's spans count while it restarts, and until it is dead.
    pub fn required_bounds(&self, state: &State, now: MonotonicTime) -> RequiredBounds {
        let dead_after = state.node_dead_after();
        let (mut keys, mut damaged) = (state.keyspace_bounds(), Vec::new());
        for (node_id, node) in &self.nodes {
            if self.liveness(*node_id, now, dead_after) != Liveness::Down {
                damaged.extend_from_slice(&node.damaged_spans);
            }
        }
        damaged.sort_unstable();
        damaged.dedup();
        for span in &damaged {
            keys.extend([span.start.clone(), span.end.clone()]);
        }
        keys.retain(|key| !key.is_empty());
        keys.sort_unstable();
        keys.dedup();
        RequiredBounds { keys, damaged }
    }
}

#[cfg(test)]
mod tests {
    use super::super::SessionId;
    use super::*;
    use crate::state::Command;
    use rangedb_types::{Epoch, NodeId, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole};
    use std::time::Duration;

    const NODE: NodeId = NodeId(1);
    const START: MonotonicTime = MonotonicTime(Duration::ZERO);

    fn heartbeat(spans: &[(&'static str, &'static str)]) -> wire::Heartbeat {
        let spans = spans.iter().copied();
        let spans =
            spans.map(|(start, end)| wire::DamagedSpan { start: start.into(), end: end.into() });
        wire::Heartbeat { damaged_spans: spans.collect(), ..wire::Heartbeat::default() }
    }

    #[test]
    fn damaged_spans_are_split_off_and_stay_apart_while_their_node_restarts() {
        let (mut state, mut view) = (State::default(), View::new(START));
        let range = |(id, start, end): (u64, &str, &str)| RangeDescriptor {
            range_id: RangeId(id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: vec![Replica {
                replica_id: ReplicaId(id),
                node_id: NODE,
                role: ReplicaRole::Voter,
            }],
        };
        let ranges = [(1, "", "c"), (2, "c", "e"), (3, "e", "m"), (4, "m", "")].map(range);
        state.apply(&Command::ReportRanges(ranges.into()));
        let bounds = |view: &View, now| -> Vec<_> {
            let ranges = view.cluster_view_of(&state, &Span::all(), now).ranges.into_iter();
            ranges.map(|range| (range.required_split, range.start_pinned)).collect()
        };
        let apart = [(None, false), (None, true), (Some(b"g".to_vec()), true), (None, false)];
        let free = vec![(None, false); 4];

        view.connected(NODE, SessionId(1), START);
        view.heartbeat(NODE, SessionId(1), &heartbeat(&[("c", "g")]), START).unwrap();
        assert_eq!(bounds(&view, START), apart);
        let ranges = view.cluster_view_of(&state, &Span::all(), START).ranges;
        let for_damage: Vec<_> = ranges.iter().map(|range| range.splits_for_damage).collect();
        assert_eq!(for_damage, [false, false, true, false]);
        view.disconnected(NODE, SessionId(1));
        assert_eq!(bounds(&view, START), apart);
        assert_eq!(bounds(&view, MonotonicTime(state.node_dead_after())), free);
        view.connected(NODE, SessionId(2), START);
        assert_eq!(bounds(&view, START), apart);
        view.heartbeat(NODE, SessionId(2), &heartbeat(&[]), START).unwrap();
        assert_eq!(bounds(&view, START), free);
    }

    #[test]
    fn invalid_and_surplus_spans_are_ignored() {
        assert!(reported(&heartbeat(&[("g", "c"), ("_/a", "z"), ("a", "_/z")])).is_empty());
        assert_eq!(reported(&heartbeat(&[("c", ""); 100])).len(), SPANS_MAX);
    }
}
