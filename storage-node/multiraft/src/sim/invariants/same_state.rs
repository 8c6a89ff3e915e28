//! Replicas of a range that have applied the same entries have the same contents.

use rangedb_engine::Snapshot;
use rangedb_mvcc::state::DamageMark;
use rangedb_mvcc::{RangeChecksum, checksum, replicated_spans};
use rangedb_raft_log::LogPosition;
use rangedb_replica::apply::Applier;
use rangedb_types::{NodeId, RangeId};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// The state of the first replica that reached each position.
#[derive(Default)]
pub struct SameState {
    states: HashMap<(RangeId, u64), (u64, NodeId, String)>,
    /// The applied position of each replica at the last check.
    last: HashMap<(NodeId, RangeId), LogPosition>,
}

impl SameState {
    /// Checks one range on one node, if its applied position has changed since the last check.
    pub fn check(
        &mut self,
        node_id: NodeId,
        applier: &Applier,
        data: &dyn Snapshot,
    ) -> Result<(), String> {
        let range_id = applier.descriptor.range_id;
        let last = self.last.insert((node_id, range_id), applier.applied);
        if last == Some(applier.applied) {
            return Ok(());
        }
        if DamageMark::is_set(data, range_id, applier.replica_id).expect("it is in memory") {
            // A damaged replica is checked again as soon as its mark is gone, even at the same applied position.
            self.last.remove(&(node_id, range_id));
            return Ok(());
        }
        let RangeChecksum { checksum, entries, .. } =
            checksum(data, &applier.descriptor).map_err(|error| error.to_string())?;
        let LogPosition { index, term } = applier.applied;
        let range = &applier.descriptor;
        let mut hasher = DefaultHasher::new();
        (checksum, term, &range.span.start, &range.span.end, range.epoch).hash(&mut hasher);
        range.replicas.hash(&mut hasher);
        applier.frozen.map(|freeze| freeze.position.index).hash(&mut hasher);
        let state = hasher.finish();
        let describe = || {
            let contents = contents(data, applier);
            format!("{entries} entries, term {term}, {contents:?}, {range:?}, {:?}", applier.frozen)
        };
        let known = self.states.entry((range_id, index));
        let (same, other, theirs) = known.or_insert_with(|| (state, node_id, describe()));
        if *same == state {
            return Ok(());
        }
        Err(format!(
            "range {range_id} at {index}: node {other} has {theirs}; node {node_id} has {}",
            describe()
        ))
    }

    /// Call after a node lost its unsynced writes: it may apply the same entries again.
    pub fn clear_node(&mut self, node_id: NodeId) {
        self.last.retain(|(node, _), _| *node != node_id);
    }
}

/// The contents that all replicas share, as text.
fn contents(data: &dyn Snapshot, applier: &Applier) -> Vec<String> {
    let mut entries = Vec::new();
    for span in replicated_spans(&applier.descriptor) {
        let iter = data.iterator(span.family, &span.lower, &span.upper);
        let mut iter = iter.expect("it is in memory");
        let mut valid = iter.seek_to_first().expect("it is in memory");
        while valid {
            let (key, value) = (String::from_utf8_lossy(iter.key()), iter.value());
            entries.push(format!("{} {key:?}: {value:?}", span.family));
            valid = iter.next().expect("it is in memory");
        }
    }
    entries
}
