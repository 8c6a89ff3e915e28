//! Every replica finds the keys that were written above a version in the logs, also after splits and merges.

use super::SimCluster;
use super::clients::key;
use super::regressions::{LEFT, RIGHT};
use rangedb_engine::Family;
use rangedb_mvcc::key::split_version;
use rangedb_mvcc::{Mutation, put};
use rangedb_proto::internal::v1 as wire;
use rangedb_replica::Input;
use rangedb_replica::command::BoundaryChange;
use rangedb_replica::proposals::WriteProposal;
use rangedb_types::{RangeId, RequestId, Timestamp};
use std::collections::BTreeSet;

impl SimCluster {
    /// Writes a version of a key, and lets all replicas apply it.
    fn put_version(&mut self, key_number: u64, version: u64) {
        let key = key(key_number);
        self.until("a leader of the key", |cluster| {
            let mut leaders = cluster.leaders().into_iter();
            leaders.any(|(_, it)| it.descriptor().span.contains(&key) && it.leadership().is_some())
        });
        let (at, handle, leadership) = self.leader_of(&key).expect("the key has a leader");
        let encode = |it: Mutation| wire::Mutation {
            family: it.family.number(),
            key: it.key,
            value: it.value,
        };
        let mutations = put(&key, b"v", 0, Timestamp(version), RequestId(1));
        let command = wire::WriteCommand {
            mutations: mutations.into_iter().map(encode).collect(),
            commit_version: version,
            ..wire::WriteCommand::default()
        };
        let write = WriteProposal {
            sequence: None,
            term: leadership.term,
            epoch_version: leadership.epoch.version,
            command,
            size_bytes: 64,
            on_commit: None,
            reply: Box::new(|result| assert_eq!(result, Ok(()))),
        };
        let running = self.nodes[at].running.as_ref().expect("the node runs");
        running.store.input(handle.range_id(), Input::Propose(write));
        self.rounds(41);
    }

    /// The versions above `above` that a search of a replica names, and whether it yields a cursor for `above`.
    fn search(&self, at: usize, range_id: RangeId, above: u64) -> Option<(Vec<u64>, bool)> {
        let handle = self.handle(at, range_id).expect("the replica exists");
        let search = handle.log_search(Timestamp(above), handle.applied_index())?;
        let (written, cursor) = search.run(Timestamp(above))?;
        let versions =
            written.keys.iter().map(|key| split_version(Family::Write, key).unwrap().1.0);
        let versions: BTreeSet<u64> = versions.filter(|version| *version > above).collect();
        Some((versions.into_iter().collect(), cursor.is_some()))
    }
}

#[test]
fn the_writes_before_a_split_are_found_in_both_parts() {
    let mut cluster = SimCluster::healthy();
    cluster.put_version(1, 1);
    cluster.put_version(7, 2);
    let plan = cluster.split_plan(5);
    let created = plan.parts[0].new_range_id;
    cluster.change_bounds(LEFT, BoundaryChange::Split(plan));
    cluster.put_version(8, 3);
    cluster.put_version(2, 4);
    for at in 0..3 {
        assert_eq!(cluster.search(at, LEFT, 0), Some((vec![1, 2, 4], false)));
        assert_eq!(cluster.search(at, created, 1), Some((vec![2, 3], false)));
        assert_eq!(cluster.search(at, created, 2), Some((vec![3], true)));
    }
}

#[test]
fn the_writes_of_a_range_are_found_after_it_was_merged_away_and_split_off_again() {
    let mut cluster = SimCluster::healthy();
    cluster.put_version(13, 1);
    let aborted = cluster.freeze();
    cluster.thaw(aborted);
    cluster.put_version(1, 2);
    cluster.put_version(14, 3);
    let merge = cluster.freeze_for(LEFT, RIGHT);
    cluster.rounds(20);
    cluster.change_bounds(LEFT, BoundaryChange::Merge(merge));
    cluster.put_version(15, 4);
    for at in 0..3 {
        assert!(cluster.handle(at, RIGHT).is_none());
        assert_eq!(cluster.search(at, LEFT, 0), Some((vec![1, 2, 3, 4], false)));
        assert_eq!(cluster.search(at, LEFT, 3), Some((vec![4], true)));
    }
    let plan = cluster.split_plan(12);
    let created = plan.parts[0].new_range_id;
    cluster.change_bounds(LEFT, BoundaryChange::Split(plan));
    cluster.put_version(16, 5);
    for at in 0..3 {
        assert_eq!(cluster.search(at, created, 2), Some((vec![3, 4, 5], false)));
    }
}

#[test]
fn no_search_is_offered_for_versions_that_the_log_has_lost() {
    let mut cluster = SimCluster::healthy();
    cluster.put_version(7, 1);
    cluster.truncate_log(LEFT);
    let (at, _) = cluster.leader(LEFT).expect("it has a leader");
    assert_eq!(cluster.search(at, LEFT, 0), None);
    let plan = cluster.split_plan(5);
    let created = plan.parts[0].new_range_id;
    cluster.change_bounds(LEFT, BoundaryChange::Split(plan));
    cluster.put_version(8, 2);
    assert_eq!(cluster.search(at, created, 0), None);
    assert_eq!(cluster.search(at, created, 1), Some((vec![2], true)));
}

/// Regression: the search began at a truncated entry, so a transaction scanned the span that it deleted.
#[test]
fn the_writes_after_a_truncation_are_found_wherever_it_ends() {
    let mut cluster = SimCluster::healthy();
    for last in [1, 4, 7, 10] {
        cluster.put_version(1, last);
        cluster.truncate_log(LEFT);
        cluster.put_version(2, last + 1);
        cluster.put_version(3, last + 2);
        let (at, _) = cluster.leader(LEFT).expect("it has a leader");
        assert_eq!(cluster.search(at, LEFT, last - 1), None);
        assert_eq!(cluster.search(at, LEFT, last), Some((vec![last + 1, last + 2], true)));
    }
}
