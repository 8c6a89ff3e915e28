//! Replicas that have lost their data and are marked as damaged.

use super::clients::key;
use super::regressions::LEFT;
use super::seeds::run_seeds;
use super::{Plan, Result, SimCluster};
use rangedb_engine::{Durability, Engine as _, WriteBatch};
use rangedb_mvcc::replicated_spans;
use rangedb_mvcc::state::{DamageMark, RangeRecord as _, RangeState};
use rangedb_replica::command::{BoundaryChange, MergeId};
use rangedb_types::{Random as _, RangeId};

const STEPS_BETWEEN_DAMAGE: u64 = 500;

impl SimCluster {
    /// Restarts a node without the data of some of its replicas.
    fn damage(&mut self, at: usize, is_damaged: impl Fn(RangeId) -> bool) -> Result {
        self.crash(at, true);
        let (engine, mut batch) = (&self.nodes[at].engine, WriteBatch::new());
        let states = RangeState::load_all(&*engine.snapshot()).expect("it is in memory");
        for (range_id, state) in states.into_iter().filter(|(id, _)| is_damaged(*id)) {
            DamageMark { replica_id: state.replica_id }.put(&mut batch, range_id);
            for span in
                replicated_spans(&state.descriptor).iter().filter(|it| it.family.is_range_data())
            {
                batch.delete_span(span.family, &span.lower, &span.upper);
            }
        }
        engine.write(&batch, Durability::Synced).expect("the power is on");
        self.start(at)
    }

    /// Runs two nodes in turn, and loses what the second one sends.
    fn send_without_answers(&mut self, from: usize, to: usize) -> Result {
        self.run_node(from, true)?;
        for packet in std::mem::take(&mut self.packets) {
            self.deliver(packet);
        }
        self.run_node(to, true)?;
        self.packets.clear();
        Ok(())
    }

    fn is_repaired(&self) -> bool {
        let mut marks =
            self.nodes.iter().map(|node| DamageMark::load_all(&*node.engine.snapshot()));
        marks.all(|marks| marks.expect("it is in memory").is_empty())
    }
}

#[test]
fn two_damaged_replicas_elect_the_third_and_are_filled_by_it() {
    let mut cluster = SimCluster::healthy();
    cluster.evaluate(key(3)).expect("no invariant is violated");
    cluster.propose_evaluated();
    cluster.rounds(50);
    let leader = cluster.leader(LEFT).expect("it has a leader").0;
    for at in [leader, (leader + 1) % 3] {
        cluster.damage(at, |_| true).expect("it starts");
    }
    assert!(!cluster.is_repaired());
    cluster.until("the repair", SimCluster::is_repaired);
    assert_eq!(cluster.leader(LEFT).expect("it has a leader").0, (leader + 2) % 3);
}

/// Regression: the damaged replica refused the thaw while it waited for a snapshot.
#[test]
fn a_damaged_replica_helps_to_thaw_its_range() {
    let (mut cluster, right) = (SimCluster::healthy(), RangeId(2));
    let merge_id = MergeId { left_range_id: LEFT, left_version: cluster.epoch(LEFT).version };
    cluster.change_bounds(right, BoundaryChange::Freeze(merge_id));
    cluster.rounds(50);
    let leader = cluster.leader(right).expect("it has a leader").0;
    cluster.damage((leader + 1) % 3, |range_id| range_id == right).expect("it starts");
    cluster.crash((leader + 2) % 3, true);
    cluster.propose_boundary(leader, right, cluster.epoch(right), BoundaryChange::Thaw(merge_id));
    assert!(!cluster.is_repaired());
    cluster.until("the repair", SimCluster::is_repaired);
}

/// Regression: the damaged replica requested a snapshot at an entry that the leader could not commit without that
/// replica's acknowledgement.
#[test]
fn a_damaged_replica_repeats_a_lost_acknowledgement() {
    let mut cluster = SimCluster::healthy();
    let leader = cluster.leader(LEFT).expect("it has a leader").0;
    let follower = (leader + 1) % 3;
    cluster.crash((leader + 2) % 3, true);
    cluster.evaluate(key(3)).expect("no invariant is violated");
    cluster.propose_evaluated();
    cluster.send_without_answers(leader, follower).expect("no invariant is violated");
    cluster.damage(follower, |range_id| range_id == LEFT).expect("it starts");
    // The damaged replica learns of the leader from a heartbeat, and requests a snapshot before the entry is resent.
    for _ in 0..6 {
        cluster.advance_time(50).expect("no invariant is violated");
        cluster.send_without_answers(leader, follower).expect("no invariant is violated");
    }
    cluster.until("the repair", SimCluster::is_repaired);
}

#[test]
fn damage_does_not_spread_by_splits_merges_or_snapshots() {
    run_seeds(|seed| {
        let mut cluster = SimCluster::new(seed, Plan::of_seed(seed));
        for _ in 0..std::mem::take(&mut cluster.plan.steps) {
            cluster.step()?;
            if cluster.random.below(STEPS_BETWEEN_DAMAGE) == 0 && cluster.nodes[0].running.is_some()
            {
                let chosen = cluster.random.below(1 << 32);
                cluster.damage(0, |id| (chosen >> (id.get() % 32)) & 1 == 1)?;
            }
        }
        cluster.run()?;
        cluster.until("the repair", SimCluster::is_repaired);
        let checker = &cluster.checker;
        Ok(format!("{} merges, {} snapshots", checker.merges, checker.snapshots))
    });
}
