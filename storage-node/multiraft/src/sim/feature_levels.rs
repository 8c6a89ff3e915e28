//! Nodes of two releases, the older of which does not know the commands that the newer one writes.

use super::SimCluster;
use super::clients::key;
use super::regressions::LEFT;
use crate::store::HaltedReplica;
use rangedb_replica::Input;
use rangedb_types::{ClusterLevels, FeatureGate, FeatureLevel, RangeId, SupportedLevels};

const ROUNDS: u32 = 400;
const NEXT: FeatureLevel = SupportedLevels::THIS_RELEASE.max.next();

impl SimCluster {
    /// Restarts a node with the next release.
    fn replace(&mut self, at: usize) {
        self.crash(at, true);
        let supported = SupportedLevels { max: NEXT, ..SupportedLevels::THIS_RELEASE };
        self.nodes[at].levels = FeatureGate::new(supported, ClusterLevels::default());
        self.start(at).expect("it starts");
    }

    fn halted(&self, at: usize) -> Vec<HaltedReplica> {
        self.nodes[at].running.as_ref().map(|it| it.store.halted()).unwrap_or_default()
    }

    /// Writes to the left range until `done`.
    fn write_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        for _ in 0..ROUNDS {
            if done(self) {
                return;
            }
            self.evaluate(key(3)).expect("no invariant is violated");
            self.propose_evaluated();
            self.rounds(1);
        }
        panic!("timed out waiting for {what}");
    }

    /// Transfers the leadership of the left range to another node than `old`.
    fn transfer_leadership_from(&mut self, old: usize) {
        for _ in 0..ROUNDS {
            match self.leader(LEFT) {
                Some((at, _)) if at != old => return,
                Some((at, _)) => {
                    let to =
                        self.handle((old + 1) % 3, LEFT).expect("the replica exists").replica_id();
                    let running = self.nodes[at].running.as_ref().expect("the node runs");
                    running.store.input(LEFT, Input::TransferLeader { to });
                }
                None => {}
            }
            self.rounds(10);
        }
        panic!("node {old} remains the leader");
    }

    fn applied(&self, at: usize, range_id: RangeId) -> u64 {
        self.handle(at, range_id).map_or(0, |handle| handle.applied_index())
    }
}

/// Regression: the replica treated an unknown command as an empty write, and differed from the others from then on. The
/// invariant "the same state at the same index" is checked after every step.
#[test]
fn a_replica_halts_at_an_unknown_command_and_continues_with_the_next_release() {
    let mut cluster = SimCluster::healthy();
    let old = 2;
    for at in 0..old {
        cluster.replace(at);
    }
    cluster.transfer_leadership_from(old);

    // A bug of the next release: it writes with a level that is not active.
    for node in &cluster.nodes[..old] {
        node.levels.raise(ClusterLevels { target: NEXT, active: NEXT });
    }
    cluster.write_until("the halt", |cluster| !cluster.halted(old).is_empty());
    let halted = cluster.halted(old);
    assert_eq!((halted.len(), halted[0].range_id), (1, LEFT), "other ranges continue");
    assert!(halted[0].why.contains(&format!("feature level {NEXT} is needed")), "{halted:?}");
    let stopped_at = cluster.applied(old, LEFT);

    // The halted replica's log and vote still count, so one of the other replicas may fail.
    let (leader, _) = cluster.leader(LEFT).expect("it has a leader");
    cluster.crash(leader, true);
    let other = 1 - leader;
    let leads = |cluster: &SimCluster| {
        cluster.handle(other, LEFT).is_some_and(|handle| handle.leadership().is_some())
    };
    cluster.until("another leader", leads);
    let before = cluster.applied(other, LEFT);
    cluster.write_until("more writes", |cluster| cluster.applied(other, LEFT) > before + 5);
    assert_eq!(cluster.applied(old, LEFT), stopped_at);
    cluster.start(leader).expect("it starts");

    // The same release halts at the same entry again.
    cluster.crash(old, true);
    cluster.start(old).expect("it starts");
    cluster.until("the halt again", |cluster| !cluster.halted(old).is_empty());
    assert_eq!(cluster.applied(old, LEFT), stopped_at);

    cluster.replace(old);
    cluster.until("the others' state", |cluster| {
        let leader = cluster.leader(LEFT).map(|(at, _)| cluster.applied(at, LEFT));
        leader == Some(cluster.applied(old, LEFT)) && cluster.halted(old).is_empty()
    });
    assert!(cluster.applied(old, LEFT) > stopped_at);

    // The node's data now requires the next release, so the previous release must refuse to read it.
    cluster.crash(old, true);
    cluster.nodes[old].levels = FeatureGate::default();
    let refused = cluster.nodes[old].start().unwrap_err().to_string();
    assert!(refused.contains(&format!("cannot be read: feature level {NEXT}")), "{refused}");
}
