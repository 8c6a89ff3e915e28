//! Random runs with nodes that sync on an interval, alone and beside others. One of them at a time loses power, so no
//! acknowledged write may be lost. See docs/internals/durability.md.

use super::clients::{KEYS, key};
use super::regressions::{LEFT, RIGHT};
use super::seeds::{SEEDS, run_seeds};
use super::settings::{InjectedBugs, Plan};
use super::{Node, SimCluster};
use rangedb_engine::Engine as _;
use rangedb_mvcc::state::{RangeRecord as _, RejoiningReplica};
use rangedb_replica::Replica;
use rangedb_replica::command::BoundaryChange;
use rangedb_types::{RangeDescriptor, ReplicaRole};

const STEPS: u64 = 40_000;

impl SimCluster {
    /// False if only the process may crash, because another node has not rejoined yet. Two such nodes could lose
    /// acknowledged writes.
    pub(super) fn record_power_failure(&mut self, at: usize) -> bool {
        if !self.nodes[at].defers_syncs() || self.plan.bugs.no_rejoining {
            return true;
        }
        let id = self.nodes[at].id;
        if self.nodes.iter().any(|node| node.id != id && is_rejoining(node)) {
            return false;
        }
        self.nodes[at].may_have_lost_entries = true;
        self.checker.rejoins += 1;
        true
    }

    /// True if a rejoining voter leaves the range without a possible leader: the newest log among the others is that
    /// of a replica that waits for a snapshot. The real placement recovers such a range.
    pub(super) fn needs_recovery(&self, range: &RangeDescriptor) -> bool {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        let cores = running.flat_map(|it| it.store.cores()).map(|(_, core)| core);
        let is_voter = |core: &&Replica| {
            range.replica(core.replica_id).is_some_and(|it| it.role != ReplicaRole::Learner)
        };
        let voters: Vec<_> = cores.filter(is_voter).collect();
        let rank =
            |it: &Replica| (it.last_position().term, it.last_index(), !it.is_apply_blocked());
        let newest = voters.iter().filter(|it| !it.is_rejoining()).max_by_key(|it| rank(it));
        newest.is_some_and(|it| it.is_apply_blocked())
            && voters.iter().any(|it| it.is_rejoining())
            && !voters.iter().any(|it| it.is_leader())
    }
}

fn is_rejoining(node: &Node) -> bool {
    let marks = RejoiningReplica::load_all(&*node.engine.snapshot()).expect("it is in memory");
    node.may_have_lost_entries || !marks.is_empty()
}

fn plan(seed: u64) -> Plan {
    let plan = Plan::of_seed(seed);
    let deferring_nodes = plan.nodes - seed % 2;
    Plan { steps: STEPS, deferring_nodes, batch_delay_ms: seed % 5 * 10, ..plan }
}

#[test]
fn deferred_syncs_lose_nothing_while_one_node_at_a_time_loses_power() {
    let (mut rejoins, mut runs, mut recoveries) = (0, 0, 0);
    run_seeds(|seed| {
        let mut cluster = SimCluster::new(seed, plan(seed));
        cluster.run()?;
        let (checker, writes) = (&cluster.checker, cluster.checker.registers.acknowledged);
        rejoins += checker.rejoins;
        runs += 1;
        recoveries += u64::from(checker.is_recovered);
        let end = if checker.is_recovered { ", a recovery" } else { "" };
        Ok(format!("{} power failures, {writes} writes{end}", checker.rejoins))
    });
    assert!(rejoins > 0, "nodes lose power");
    assert!(recoveries <= 1 + runs / 200, "{recoveries} of {runs} runs needed a recovery");
}

#[test]
fn a_power_failure_that_a_node_does_not_notice_is_detected() {
    let bugs = InjectedBugs { no_rejoining: true, ..InjectedBugs::default() };
    let violation = |seed| SimCluster::new(seed, Plan { bugs, ..plan(seed) }).run().err();
    let violation = (1..=SEEDS).find_map(violation).expect("an invariant is violated");
    eprintln!("{violation:?}");
}

/// One follower lacks the last entries, and the other one cannot apply them, when the leader loses power.
#[test]
fn a_range_that_cannot_elect_a_leader_after_one_power_failure_is_recovered_without_a_loss() {
    let mut cluster = SimCluster::healthy();
    let merge = cluster.freeze_for(LEFT, RIGHT);
    cluster.rounds(20);
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    let (stuck, behind) = ((at + 1) % 3, (at + 2) % 3);
    cluster.crash(behind, true);
    cluster.propose_boundary(at, LEFT, cluster.epoch(LEFT), BoundaryChange::Merge(merge));
    cluster.rounds_without_applying(stuck, 20);
    cluster.evaluate(key(KEYS - 1)).expect("no invariant is violated");
    cluster.propose_evaluated();
    cluster.rounds_without_applying(stuck, 20);
    cluster.nodes[stuck].running.as_ref().expect("the node runs").store.confirm_merged_away(RIGHT);
    cluster.rounds_without_applying(stuck, 1);
    cluster.crash(at, false);
    cluster.nodes[at].may_have_lost_entries = true;
    cluster.plan.steps = 0;
    cluster.run().expect("no invariant is violated");
    assert_eq!(cluster.checker.registers.acknowledged, 1);
    assert!(cluster.checker.is_recovered);
}
