//! Log compaction while a follower is down.

use super::Cluster;
use crate::Input;
use crate::membership::ReplicaChangeKind;
use rangedb_raft_log::LogChange;
use rangedb_types::ReplicaId;

const WRITES: u64 = 300;

/// The index up to which a replica would truncate its log, if the node's log files exceed their limit.
fn truncation(cluster: &mut Cluster, id: u64, keep_for_lagging: bool) -> Option<u64> {
    let replica = cluster.replica(id);
    match replica.compaction(u64::MAX, true, keep_for_lagging) {
        Some(LogChange::Truncate { position, .. }) => Some(position.index),
        None => None,
        other => panic!("{other:?}"),
    }
}

/// Regression test: the log was truncated regardless of the follower, which then needed a snapshot.
#[test]
fn entries_that_a_follower_lacks_are_kept_while_there_is_disk_space() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let follower = 1 + leader % 3;
    cluster.propose(leader, 1);
    cluster.deliver_all();
    let needed = cluster.replica(follower).last_index();
    cluster.crash(follower, false);
    for value in 2..=WRITES {
        cluster.propose(leader, value);
        cluster.deliver_all();
    }
    let last = cluster.replica(leader).last_index();
    assert_eq!(truncation(&mut cluster, leader, true), Some(needed));
    assert!(cluster.replica(leader).bytes_for_lagging_followers() > WRITES / 2 * 32);
    assert_eq!(truncation(&mut cluster, leader, false), Some(last), "the disk is full");
    cluster.start(follower);
    for _ in 0..20 {
        cluster.tick();
        cluster.deliver_all();
    }
    assert_eq!(cluster.replica(follower).last_index(), cluster.replica(leader).last_index());
    assert_eq!(cluster.replica(leader).bytes_for_lagging_followers(), 0);
    let last = cluster.replica(leader).last_index();
    assert_eq!(truncation(&mut cluster, leader, true), Some(last), "no follower needs the log");
}

#[test]
fn large_logs_are_cut_before_a_purge_except_for_what_a_follower_lacks() {
    let cut = |cluster: &mut Cluster, id: u64, keep_for_lagging: bool| match cluster
        .replica(id)
        .compaction_before_purge(u64::MAX, keep_for_lagging)
    {
        Some(LogChange::Truncate { position, .. }) => Some(position.index),
        _ => None,
    };
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let (behind, current) = (1 + leader % 3, 1 + (leader + 1) % 3);
    cluster.propose(leader, 1);
    cluster.deliver_all();
    assert_eq!(cut(&mut cluster, leader, false), None, "the log is small");
    let needed = cluster.replica(behind).last_index();
    cluster.crash(behind, false);
    for value in 2..=15 * WRITES {
        cluster.propose(leader, value);
        cluster.deliver_all();
    }
    assert_eq!(cut(&mut cluster, leader, false), Some(needed));
    assert_eq!(cut(&mut cluster, current, true), Some(needed));
    assert!(cut(&mut cluster, current, false) > Some(14 * WRITES));
}

/// An idle range of three replicas, one of which has missed `WRITES` entries.
struct Absence {
    cluster: Cluster,
    leader: u64,
    current: u64,
    absent: u64,
    /// The end of the absent follower's log.
    needed: u64,
}

impl Absence {
    fn new() -> Self {
        let mut cluster = Cluster::voters(3);
        cluster.has_frames = true;
        let leader = cluster.elect();
        let (absent, current) = (1 + leader % 3, 1 + (leader + 1) % 3);
        cluster.propose(leader, 1);
        let mut this = Self { cluster, leader, current, absent, needed: 0 };
        this.run();
        assert_eq!([leader, current, absent].map(|id| this.kept_entries(id)), [0; 3]);
        this.needed = this.cluster.replica(absent).last_index();
        this.cluster.crash(absent, false);
        for value in 0..WRITES {
            this.cluster.propose(leader, 2 + value);
            this.cluster.deliver_all();
        }
        this.run();
        assert_eq!([leader, current].map(|id| this.kept_entries(id)), [WRITES; 2]);
        this
    }

    /// Lets three seconds pass.
    fn run(&mut self) {
        self.cluster.deliver_all();
        for _ in 0..30 {
            self.cluster.tick();
            self.cluster.deliver_all();
        }
    }

    fn repeat_commit_notices(&mut self) {
        self.cluster.replica(self.leader).repeat_commit_notices();
        self.run();
    }

    /// Changes the membership of the absent follower. `None` leaves the joint configuration.
    fn change_absent(&mut self, kind: Option<ReplicaChangeKind>) {
        let range = self.cluster.replica(self.leader).descriptor();
        let member = *range.replica(ReplicaId(self.absent)).expect("it is a member");
        let (epoch, changes) = (range.epoch, kind.map(|it| (it, member)).into_iter().collect());
        let input = Input::ChangeReplicas { epoch, changes, leave_joint: kind.is_none() };
        self.cluster.step(self.leader, input);
        self.run();
        self.repeat_commit_notices();
    }

    fn kept_entries(&mut self, id: u64) -> u64 {
        self.cluster.replica(id).entries_for_lagging_followers()
    }
}

#[test]
fn a_new_leader_and_the_old_one_keep_what_an_absent_follower_lacks() {
    let mut test = Absence::new();
    test.cluster.step(test.leader, Input::TransferLeader { to: ReplicaId(test.current) });
    test.run();
    assert_eq!(test.cluster.leader(), Some(test.current));
    for id in [test.leader, test.current] {
        assert_eq!(truncation(&mut test.cluster, id, true), Some(test.needed));
    }
}

#[test]
fn replicas_that_restart_during_an_absence_keep_their_logs() {
    let mut test = Absence::new();
    test.cluster.start(test.leader);
    test.cluster.start(test.current);
    test.cluster.elect();
    test.run();
    for id in [test.leader, test.current] {
        assert!(truncation(&mut test.cluster, id, true) <= Some(test.needed));
    }
}

#[test]
fn an_idle_range_keeps_nothing_once_the_follower_has_caught_up() {
    let mut test = Absence::new();
    test.cluster.start(test.absent);
    // As the host does when the status of a node changes.
    let now = test.cluster.now;
    test.cluster.replica(test.leader).wake(now);
    test.run();
    test.repeat_commit_notices();
    assert_eq!([test.leader, test.current, test.absent].map(|id| test.kept_entries(id)), [0; 3]);
}

#[test]
fn a_forced_cut_that_was_held_back_is_completed_when_the_follower_has_returned() {
    let mut test = Absence::new();
    // After a restart, the replica does not know the size of its log.
    test.cluster.start(test.current);
    test.cluster.propose(test.leader, 2 + WRITES);
    test.run();
    let replica = test.cluster.replica(test.current);
    let last = replica.last_index();
    assert!(replica.compaction(last, false, false).is_none(), "the log is within its budget");
    assert_eq!(truncation(&mut test.cluster, test.current, true), Some(test.needed));

    test.cluster.start(test.absent);
    test.cluster.propose(test.leader, 3 + WRITES);
    test.run();
    test.repeat_commit_notices();
    let replica = test.cluster.replica(test.current);
    assert!(replica.may_truncate_later(last));
    let Some(LogChange::Truncate { position, .. }) = replica.compaction(last, false, true) else {
        panic!("the log is not cut");
    };
    assert_eq!(position.index, last);
    replica.log_compacted(position);
    assert!(!replica.may_truncate_later(last));
}

#[test]
fn nothing_is_kept_for_a_removed_member() {
    let mut test = Absence::new();
    test.change_absent(Some(ReplicaChangeKind::Demote));
    test.change_absent(None);
    for id in [test.leader, test.current] {
        assert!(test.kept_entries(id) >= WRITES, "a learner needs the log too");
    }
    test.change_absent(Some(ReplicaChangeKind::Remove));
    assert_eq!([test.leader, test.current].map(|id| test.kept_entries(id)), [0; 2]);
}

#[test]
fn a_follower_keeps_nothing_under_a_leader_that_announces_no_index() {
    let mut test = Absence::new();
    test.cluster.propose(test.leader, 2 + WRITES);
    test.cluster.process(test.leader);
    for mut message in std::mem::take(&mut test.cluster.network) {
        message.reject_hint = 0;
        test.cluster.deliver(message);
    }
    assert_eq!(test.kept_entries(test.current), 0);
}

/// Regression test: a leader that was elected again took the end of its earlier snapshot for that of the present one, and
/// sent a third.
#[test]
fn a_snapshot_of_an_earlier_term_does_not_end_the_present_one() {
    let mut cluster = Cluster::voters(3);
    let leader = cluster.elect();
    let (to, term) = (ReplicaId(1 + leader % 3), cluster.replica(leader).term());
    cluster.replica(leader).snapshot_sending(to, 1);
    for (term, is_sending) in [(term - 1, true), (term, false)] {
        cluster.step(leader, Input::SnapshotSent { to, term, installed: false });
        assert_eq!(cluster.replica(leader).may_keep_log_for_others(0), is_sending);
    }
}
