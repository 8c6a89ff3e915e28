//! Passes the state of the nodes to the invariants.

use super::network::Packet;
use super::node::Node;
use super::placement::Placement;
use super::{Result, Violation};
use crate::sim::invariants::log_matching::LogMatching;
use crate::sim::invariants::no_overlap::NoOverlap;
use crate::sim::invariants::no_return::NoReturn;
use crate::sim::invariants::one_leader::OneLeader;
use crate::sim::invariants::one_lease::OneLease;
use crate::sim::invariants::same_state::SameState;
use crate::sim::invariants::{no_gap, no_stray_keys, registers::Registers};
use crate::store::sim_store::load_states;
use rangedb_engine::Engine as _;
use rangedb_types::{NodeId, RangeDescriptor};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

/// All invariants, and counters of what happened in a run.
#[derive(Default)]
pub struct InvariantChecker {
    leaders: OneLeader,
    logs: LogMatching,
    overlap: NoOverlap,
    removed: NoReturn,
    state: SameState,
    pub registers: Registers,
    /// The ranges that have state on each node.
    ranges: BTreeMap<NodeId, Vec<RangeDescriptor>>,
    /// A hash of the whole run: two runs with the same seed have the same hash.
    trace: DefaultHasher,
    pub snapshots: u64,
    /// Number of quiescent replicas, summed over all advances of the time.
    pub quiescent: u64,
    /// The number of Raft messages that were sent.
    pub messages: u64,
    pub merges: u64,
    pub crashes: u64,
    pub removals: u64,
    /// Power failures of nodes that defer syncs.
    pub rejoins: u64,
    /// The run has ended with a recovery.
    pub is_recovered: bool,
}

impl InvariantChecker {
    /// Checks a node after one of its threads has run.
    pub fn check_node(&mut self, node: &Node) -> Result {
        let Some(running) = &node.running else { return Ok(()) };
        for (range_id, core) in running.store.cores() {
            self.leaders.check(range_id, core).map_err(Violation::of("one leader per term"))?;
        }
        let replicas = running.store.cores();
        let replicas = replicas.map(|(_, core)| (core.replica_id, core.is_initialised()));
        self.removed.check(node.id, replicas).map_err(Violation::of("no replica returns"))?;
        self.check_disk(node)?;
        // A snapshot may move the replica past its halt, so the end of a run would not show it.
        let halted = running.store.halted().into_iter().find(|it| it.why.contains("invariant"));
        halted.map_or(Ok(()), |it| Err(Violation::of("no assertion halts a replica")(it.why)))
    }

    /// Checks the contents of a node's data engine.
    pub fn check_disk(&mut self, node: &Node) -> Result {
        let data = node.engine.snapshot();
        let states = load_states(data.as_ref()).map_err(Violation::of("states are readable"))?;
        for state in &states {
            let same = self.state.check(node.id, state, data.as_ref());
            same.map_err(Violation::of("the same state at the same index"))?;
            (node.id, state.applied.index, state.applied.term).hash(&mut self.trace);
        }
        let ranges: Vec<_> = states.iter().map(|state| (*state.descriptor).clone()).collect();
        no_stray_keys::check(data.as_ref(), &ranges).map_err(Violation::of("no stray keys"))?;
        let known = self.ranges.entry(node.id).or_default();
        if *known == ranges {
            return Ok(());
        }
        for range in ranges.iter().filter(|range| !known.contains(range)) {
            tracing::debug!(node_id = %node.id, ?range, "on disk");
        }
        known.clone_from(&ranges);
        self.overlap.check(&ranges).map_err(Violation::of("no overlap"))?;
        let all: Vec<_> = self.ranges.values().flatten().cloned().collect();
        no_gap::check(&all).map_err(Violation::of("no gap"))
    }

    /// Call after a node lost its unsynced writes.
    pub fn clear_node(&mut self, node_id: NodeId) {
        self.state.clear_node(node_id);
    }

    pub fn check_leases(&self, nodes: &[Node]) -> Result {
        let mut leases = OneLease::default();
        for node in nodes {
            let Some(running) = &node.running else { continue };
            for handle in running.store.handles() {
                leases.check(node.id, &handle).map_err(Violation::of("one lease per key"))?;
            }
        }
        Ok(())
    }

    pub fn check_appended(&mut self, placement: &Placement, node: &Node) -> Result {
        for appended in node.log.take_appended() {
            let range_id = placement.range_of(appended.replica_id);
            self.logs
                .check(range_id, appended.before, &appended.entries)
                .map_err(Violation::of("log matching"))?;
        }
        Ok(())
    }

    /// Checks a message that a node sent.
    pub fn check_sent(&mut self, node_id: NodeId, packet: &Packet) -> Result {
        (packet.to, packet.inbound.from_replica, packet.inbound.to_replica).hash(&mut self.trace);
        self.messages += 1;
        let Some(message) = &packet.inbound.message else { return Ok(()) };
        (message.get_msg_type() as u64, message.index, message.term).hash(&mut self.trace);
        let from = packet.inbound.from_replica;
        self.removed.check_sender(node_id, from).map_err(Violation::of("no replica returns"))
    }

    /// The hash of the run so far.
    pub fn trace(&self) -> u64 {
        self.trace.finish()
    }
}
