//! Random runs that end at any moment, amid splits, merges and changes of replicas, with the recovery of all ranges.
//! No node is lost here, so no acknowledged write may be.

use super::SimCluster;
use super::clients::{KEYS, key};
use super::regressions::RIGHT;
use super::settings::Plan;
use crate::store::closed_timestamps::ClosedTimestamp;
use crate::store::recovery_task::{RecoveryTask, Replacement};
use rangedb_raft_log::{LogWrite, RaftLog as _};
use rangedb_types::{
    Epoch, Random as _, RangeDescriptor, RangeId, Replica, ReplicaId, ReplicaRole, Span, Timestamp,
};
use tokio::sync::oneshot;

const SEEDS: u64 = 24;
const STEPS: u64 = 12_000;

/// A sealed replica.
struct Survivor {
    at: usize,
    range: RangeDescriptor,
    replica_id: ReplicaId,
    rank: (u64, u64, u64),
}

impl SimCluster {
    /// Recovers every key from its newest replica, and checks that no acknowledged write is lost. The run ends here.
    pub(super) fn recover_all(&mut self) {
        self.checker.is_recovered = true;
        let survivors = self.seal_all();
        self.collect_results().expect("no invariant is violated");
        let newest = |key: &[u8]| {
            let holders = survivors.iter().filter(|it| it.range.span.contains(key));
            holders.max_by_key(|it| it.rank).expect("a replica has the key")
        };
        for survivor in &survivors {
            let keys =
                (0..KEYS).map(key).filter(|key| newest(key).replica_id == survivor.replica_id);
            self.replace_survivor(survivor, &keys.collect::<Vec<_>>());
        }
        assert_eq!(self.handles().len() as u64, KEYS);
        self.check_remainders();
        for node in &mut self.nodes {
            node.run_until_idle().expect("it works");
        }
        for key in (0..KEYS).map(key) {
            let at = newest(&key).at;
            let value = self.value_at(at, &key);
            self.checker
                .registers
                .read(&key, value, u64::MAX - 1, u64::MAX)
                .expect("nothing is lost");
            let mut others = (0..self.nodes.len()).filter(|other| *other != at);
            assert!(others.all(|other| self.value_at(other, &key).is_none()));
        }
    }

    fn run_recovery_task(&mut self, at: usize, range_id: RangeId, task: RecoveryTask) {
        let node = &mut self.nodes[at];
        node.running.as_ref().expect("it runs").store.recover(range_id, task);
        let result = node.run_until_idle();
        assert!(result.is_ok() || node.power.is_off(), "{result:?}");
    }

    fn cycle_power(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.crash(false, &mut self.random);
        node.start().expect("it starts");
        node.run_until_idle().expect("it works");
    }

    fn seal_all(&mut self) -> Vec<Survivor> {
        let nodes = 0..self.nodes.len();
        for at in nodes.clone() {
            if self.nodes[at].defers_syncs() {
                self.nodes[at].log.write(LogWrite::default(), true).expect("the power is on");
            }
            self.cycle_power(at);
        }
        for (at, handle) in self.handles() {
            let seal = RecoveryTask::Seal(vec![(handle.range_id(), handle.replica_id())]);
            self.run_recovery_task(at, handle.range_id(), seal);
        }
        let mut survivors = Vec::new();
        for at in nodes {
            self.cycle_power(at);
            for (_, core) in self.nodes[at].running.as_ref().expect("it runs").store.cores() {
                let (range, last) = ((**core.descriptor()).clone(), core.last_position());
                assert!(core.is_sealed() && core.has_applied_commit_index(), "{range:?}");
                let rank = (range.epoch.version, last.term, last.index);
                survivors.push(Survivor { at, range, replica_id: core.replica_id, rank });
            }
        }
        survivors
    }

    /// Replaces a sealed replica by new ranges. The power fails during the first attempt.
    fn replace_survivor(&mut self, survivor: &Survivor, keys: &[Vec<u8>]) {
        let (at, range_id) = (survivor.at, survivor.range.range_id);
        let successors = keys.iter().map(|key| {
            let range_id = self.placement.new_range_id();
            let (replica_id, node_id) =
                (self.placement.new_replica_id(range_id), self.nodes[at].id);
            let replicas = vec![Replica { replica_id, node_id, role: ReplicaRole::Voter }];
            let epoch = Epoch { version: 1 << 20, conf_version: 1 };
            RangeDescriptor { range_id, span: Span::of_key(key), epoch, replicas }
        });
        let replacement = Replacement {
            range_id,
            replica_id: survivor.replica_id,
            successors: successors.collect(),
            history_floor: rangedb_mvcc::state::HistoryFloor(rangedb_types::Timestamp(1)),
        };
        self.nodes[at].power.fail_after(self.random.below(6), self.random.below(2) == 0);
        for _ in 0..2 {
            let task = RecoveryTask::Replace(replacement.clone(), oneshot::channel().0);
            self.run_recovery_task(at, range_id, task);
            self.cycle_power(at);
        }
        assert!(self.handle(at, range_id).is_none(), "{replacement:?}");
    }
}

#[test]
fn the_newest_replicas_have_every_acknowledged_write_after_a_recovery_with_power_cuts() {
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut cluster = SimCluster::new(seed, Plan::of_seed(seed));
        for _ in 0..STEPS {
            cluster.step().expect("no invariant is violated");
        }
        cluster.recover_all();
    }
}

#[test]
fn a_snapshot_brings_the_closed_timestamp_that_a_rewind_needs() {
    let mut cluster = SimCluster::healthy();
    let behind = cluster.follower();
    cluster.cut_off(behind);
    let merge_id = cluster.freeze();
    cluster.thaw(merge_id);
    cluster.truncate_log(RIGHT);
    let leader = cluster.leader(RIGHT).expect("it has a leader").1;
    let closed = ClosedTimestamp { timestamp: Timestamp(77), index: leader.applied_index() };
    leader.closed_timestamps().add(closed, closed.index);
    cluster.cut.clear();
    cluster.until("the recovery point", |cluster| {
        let store = &cluster.nodes[behind].running.as_ref().expect("it runs").store;
        store.recovery_point(RIGHT) == Some(closed)
    });
}
