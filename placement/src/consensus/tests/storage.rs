//! The store alone: openraft's own test suite, and the guards that concern data on disk.

use crate::consensus::engine::Engine;
use crate::consensus::log_store::LogStore;
use crate::consensus::newest_vote::NewestVote;
use crate::consensus::state_machine::{self, StateMachine};
use crate::consensus::store::{self, Batch, Store, StoreError, StoreOptions};
use crate::consensus::types::{
    Entry, LogId, Member, SnapshotMeta, StorageError, StoredMembership, TypeConfig, Vote,
};
use crate::state::{Command, LoggedCommand, Response, State, StoreId};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::{StoreBuilder, Suite, blank_ent, log_id};
use openraft::{EntryPayload, Membership, RaftLogReader, RaftSnapshotBuilder};
use proptest::prelude::*;
use rangedb_types::{ClusterId, FeatureLevel, PlacementId, SupportedLevels, Timestamp};
use std::collections::BTreeMap;
use std::path::Path;

const OWN: PlacementId = PlacementId(1);

/// The engines of this build, the default one first.
fn engines() -> Vec<Engine> {
    [Engine::RocksDb, Engine::BTree].into_iter().filter(|it| it.is_built_in()).collect()
}

fn options(engine: Engine) -> StoreOptions {
    StoreOptions { engine, keyring: None }
}

fn open_store(path: &Path, had_cluster: bool) -> Result<Store, StoreError> {
    Store::open(path, &options(engines()[0]), OWN, StoreId(11), had_cluster)
}

fn reopen(path: &Path) -> (LogStore, StateMachine, Store) {
    reopen_with(path, engines()[0])
}

fn reopen_with(path: &Path, engine: Engine) -> (LogStore, StateMachine, Store) {
    let store = Store::open(path, &options(engine), OWN, StoreId(11), false).unwrap();
    let machine = StateMachine::open(store.clone(), SupportedLevels::THIS_RELEASE).unwrap();
    (LogStore::new(store.clone(), OWN, NewestVote::default()), machine, store)
}

fn id(term: u64, index: u64) -> LogId {
    log_id(term, OWN, index)
}

fn entry(term: u64, index: u64, command: Command) -> Entry {
    Entry {
        log_id: id(term, index),
        payload: EntryPayload::Normal(LoggedCommand::new(FeatureLevel::FIRST, command)),
    }
}

fn blank(term: u64, index: u64) -> Entry {
    blank_ent::<TypeConfig>(term, OWN, index)
}

fn allocate(term: u64, index: u64) -> Entry {
    entry(term, index, Command::AllocateIds { count: 1 })
}

/// A snapshot of a state after some commands, as a leader sends it.
fn snapshot(last: LogId, commands: u64) -> (SnapshotMeta, Vec<u8>, State) {
    let mut state = State::default();
    state.apply(&Command::InitCluster { cluster_id: ClusterId(7) });
    for _ in 0..commands {
        state.apply(&Command::AllocateIds { count: 1 });
    }
    let members = BTreeMap::from([(OWN, Member::default())]);
    let membership = Membership::new(vec![[OWN].into()], members);
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(id(1, 0)), membership),
        snapshot_id: "1".to_owned(),
    };
    (meta, state.to_snapshot(), state)
}

struct Builder(Engine);

impl StoreBuilder<TypeConfig, LogStore, StateMachine, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, StateMachine), StorageError> {
        let folder = tempfile::tempdir().unwrap();
        // The suite uses member 0.
        let store = Store::open(
            &folder.path().join("db"),
            &options(self.0),
            PlacementId(0),
            StoreId(1),
            false,
        )?;
        let machine = StateMachine::open(store.clone(), SupportedLevels::THIS_RELEASE).unwrap();
        Ok((folder, LogStore::new(store, PlacementId(0), NewestVote::default()), machine))
    }
}

#[test]
fn openraft_suite_for_stores() {
    for engine in engines() {
        Suite::test_all(Builder(engine)).unwrap();
    }
}

#[tokio::test]
async fn a_restarted_leader_holds_an_election_first() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, _, _) = reopen(folder.path());
    log.save_vote(&Vote::new_committed(3, OWN)).await.unwrap();
    drop(log);
    let (mut log, _, _) = reopen(folder.path());
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(3, OWN)));
    // The vote for another leader stays committed, because its lease must expire first.
    log.save_vote(&Vote::new_committed(4, PlacementId(2))).await.unwrap();
    let vote = log.read_vote().await.unwrap();
    assert_eq!(vote, Some(Vote::new_committed(4, PlacementId(2))));
}

#[tokio::test]
async fn extensions_of_the_window_are_stored_with_the_next_command_or_snapshot() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, mut machine, store) = reopen(folder.path());
    let extend = |index| entry(1, index, Command::ExtendTimestamps { until: Timestamp(index) });
    let stored = || {
        let restarted = StateMachine::open(store.clone(), SupportedLevels::THIS_RELEASE).unwrap();
        restarted.shared().read(State::timestamps_until).0
    };
    for (next, until) in [(blank(1, 0), 0), (extend(1), 0), (allocate(1, 2), 1), (extend(3), 1)] {
        log.blocking_append([next.clone()]).await.unwrap();
        machine.apply([next]).await.unwrap();
        assert_eq!(stored(), until);
    }
    let (replayed, _) = state_machine::replay_log(&store, SupportedLevels::THIS_RELEASE).unwrap();
    assert_eq!(replayed.timestamps_until(), Timestamp(3));
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    assert_eq!(stored(), 3);
}

#[tokio::test]
async fn what_apply_returned_is_on_disk() {
    let folder = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let (_log, mut machine, _store) = reopen(folder.path());
    let applied = machine.apply([blank(1, 1), allocate(1, 2), allocate(1, 3)]).await.unwrap();
    assert_eq!(applied[2], Response::Ids { first: 2 });
    // Copies the files without closing the database, as a kill leaves them.
    for file in std::fs::read_dir(folder.path()).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), copy.path().join(file.file_name())).unwrap();
    }
    let (_log, mut machine, _store) = reopen(copy.path());
    assert_eq!(machine.applied_state().await.unwrap().0, Some(id(1, 3)));
    let next = machine.apply([allocate(1, 4)]).await.unwrap();
    assert_eq!(next, [Response::Ids { first: 3 }]);
}

#[tokio::test]
async fn what_comes_before_an_unknown_command_is_applied_and_the_log_keeps_it() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, mut machine, store) = reopen(folder.path());
    let mut unknown = allocate(1, 2);
    unknown.payload = EntryPayload::Normal(LoggedCommand {
        level: FeatureLevel::FIRST,
        command: crate::state::CommandBody::Unknown(serde_json::json!({ "allocate_names": 3 })),
    });
    let entries = [blank(1, 0), allocate(1, 1), unknown, allocate(1, 3)];
    log.blocking_append(entries.clone()).await.unwrap();
    assert!(machine.apply(entries.clone()).await.is_err());
    assert!(machine.shared().halt_reason().unwrap().contains("entry 2"));
    drop((log, machine, store));
    let (mut log, mut machine, _store) = reopen(folder.path());
    assert_eq!(machine.applied_state().await.unwrap().0, Some(id(1, 1)));
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), entries);
}

#[tokio::test]
async fn a_log_with_a_gap_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, _, _) = reopen(folder.path());
    log.blocking_append([blank(1, 0), blank(1, 1)]).await.unwrap();
    assert!(log.blocking_append([blank(1, 3)]).await.is_err());
    assert!(log.blocking_append([blank(1, 2), blank(1, 4)]).await.is_err());
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(id(1, 1)));
    log.blocking_append([blank(1, 2)]).await.unwrap();
}

#[tokio::test]
async fn a_staged_snapshot_is_installed_at_the_next_start() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, mut machine, store) = reopen(folder.path());
    log.blocking_append((0..5).map(|index| blank(1, index))).await.unwrap();
    machine.apply([blank(1, 0), blank(1, 1)]).await.unwrap();
    let (meta, data, sent) = snapshot(id(2, 50), 3);
    state_machine::stage(&store, SupportedLevels::THIS_RELEASE, &meta, &data).unwrap();
    // openraft purges the log, and the process ends before the state machine has the snapshot.
    log.purge(id(2, 50)).await.unwrap();
    drop((log, machine, store));

    let (mut log, mut machine, store) = reopen(folder.path());
    let (applied, membership) = machine.applied_state().await.unwrap();
    assert_eq!((applied, membership), (Some(id(2, 50)), meta.last_membership.clone()));
    assert_eq!(machine.shared().read(State::to_snapshot), sent.to_snapshot());
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(id(2, 50)));
    assert!(store.get_raw(store::STAGED_META).unwrap().is_none(), "installed once");
}

#[tokio::test]
async fn an_interrupted_install_drops_a_log_that_differs() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, machine, store) = reopen(folder.path());
    // Entries of an older term that were never committed, some of them beyond the snapshot.
    log.blocking_append((0..60).map(|index| blank(1, index))).await.unwrap();
    let (meta, data, _) = snapshot(id(2, 50), 3);
    state_machine::stage(&store, SupportedLevels::THIS_RELEASE, &meta, &data).unwrap();
    drop((log, machine, store));
    let (mut log, _machine, _store) = reopen(folder.path());
    let state = log.get_log_state().await.unwrap();
    assert_eq!((state.last_purged_log_id, state.last_log_id), (Some(id(2, 50)), Some(id(2, 50))));
    assert!(log.try_get_log_entries(..).await.unwrap().is_empty());
}

#[tokio::test]
async fn a_damaged_snapshot_is_refused_before_openraft_receives_it() {
    let folder = tempfile::tempdir().unwrap();
    let (_, _, store) = reopen(folder.path());
    let (meta, mut data, _) = snapshot(id(2, 50), 3);
    let middle = data.len() / 2;
    data[middle] ^= 1;
    assert!(state_machine::stage(&store, SupportedLevels::THIS_RELEASE, &meta, &data).is_err());
    assert!(store.get_raw(store::STAGED_META).unwrap().is_none());
}

#[tokio::test]
async fn a_member_does_not_start_with_a_log_purged_beyond_the_applied_state() {
    let folder = tempfile::tempdir().unwrap();
    let (mut log, mut machine, store) = reopen(folder.path());
    machine.apply([blank(1, 0), blank(1, 1)]).await.unwrap();
    log.purge(id(2, 50)).await.unwrap();
    drop((log, machine, store));
    let store = open_store(folder.path(), false).unwrap();
    assert!(StateMachine::open(store, SupportedLevels::THIS_RELEASE).is_err());
}

#[tokio::test]
async fn snapshots_carry_everything_and_survive_an_install() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_, mut source, _store) = reopen(from.path());
    source.apply([allocate(1, 1), allocate(1, 2)]).await.unwrap();
    let built = source.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let (_, mut target, store) = reopen(to.path());
    let garbage = Command::PutMeta { key: "_/old".to_owned(), value: "1".to_owned() };
    target.apply([entry(1, 1, garbage)]).await.unwrap();
    target.install_snapshot(&built.meta, built.snapshot).await.unwrap();
    let expected = source.shared().read(State::to_snapshot);
    assert_eq!(target.shared().read(State::to_snapshot), expected);
    assert_eq!(*target.shared().revisions().borrow(), 2);
    drop((target, store));
    let (_, target, _store) = reopen(to.path());
    assert_eq!(target.shared().read(State::to_snapshot), expected, "also after a restart");
}

#[test]
fn an_emptied_database_in_a_known_folder_is_refused() {
    for engine in engines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("consensus");
        let open = |store, had_cluster| {
            Store::open(&path, &options(engine), OWN, StoreId(store), had_cluster)
        };
        drop(open(11, false).unwrap());
        drop(open(11, true).unwrap());
        assert!(matches!(open(12, true), Err(StoreError::Foreign { found: StoreId(11), .. })));
        std::fs::remove_dir_all(&path).unwrap();
        assert!(matches!(open(11, true), Err(StoreError::Lost { .. })));
    }
}

#[test]
fn a_flipped_bit_in_the_btree_file_never_gives_an_older_or_a_wrong_row() {
    let (folder, options) = (tempfile::tempdir().unwrap(), options(Engine::BTree));
    let open = || Store::open(folder.path(), &options, OWN, StoreId(11), false);
    let store = open().unwrap();
    for term in 1..=3 {
        let mut batch = Batch::default();
        batch.put(store::VOTE, &Vote::new(term, OWN));
        store.write(batch).unwrap();
    }
    // As a crash leaves it.
    let file = folder.path().join(Engine::BTree.marker_file());
    let bytes = std::fs::read(&file).unwrap();
    drop(store);
    let mut refused = 0;
    let pages = bytes.chunks(2_000).enumerate().filter(|(_, page)| page.iter().any(|it| *it != 0));
    for at in pages.map(|(page, _)| page * 2_000 + 9).take(40) {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        std::fs::write(&file, damaged).unwrap();
        match open().and_then(|store| store.get::<Vote>(store::VOTE)) {
            Ok(vote) => assert_eq!(vote, Some(Vote::new(3, OWN)), "byte {at}"),
            Err(_) => refused += 1,
        }
    }
    assert!(refused > 0);
}

/// The operations of openraft on a log.
#[derive(Clone, Debug)]
enum Step {
    Append(u8),
    Truncate(u8),
    Purge(u8),
    Vote(u8),
    Restart,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1..6u8).prop_map(Step::Append),
        2 => (1..6u8).prop_map(Step::Truncate),
        2 => (1..6u8).prop_map(Step::Purge),
        1 => any::<u8>().prop_map(Step::Vote),
        1 => Just(Step::Restart),
    ];
    prop::collection::vec(step, 1..25)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn the_log_store_matches_a_model(steps in steps(), engine in prop::sample::select(engines())) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let folder = tempfile::tempdir().unwrap();
            let (mut log, mut machine, mut store) = reopen_with(folder.path(), engine);
            let mut model: BTreeMap<u64, u64> = BTreeMap::new();
            let (mut purged, mut term, mut voted) = (None::<LogId>, 1u64, None);
            for step in steps {
                let next = model.keys().next_back().copied().or(purged.map(|p| p.index));
                let next = next.map_or(0, |last| last + 1);
                match step {
                    Step::Append(count) => {
                        let new = (next..next + u64::from(count)).map(|index| blank(term, index));
                        log.blocking_append(new).await.unwrap();
                        model.extend((next..next + u64::from(count)).map(|index| (index, term)));
                    }
                    Step::Truncate(back) => {
                        let first = purged.map_or(0, |p| p.index + 1);
                        let from = next.saturating_sub(u64::from(back)).max(first);
                        log.truncate(id(term, from)).await.unwrap();
                        model.retain(|index, _| *index < from);
                        term += 1;
                    }
                    Step::Purge(count) => {
                        let upto = model.iter().take(usize::from(count)).next_back();
                        if let Some((index, term)) = upto.map(|(index, term)| (*index, *term)) {
                            purged = Some(id(term, index));
                            log.purge(id(term, index)).await.unwrap();
                            model.retain(|kept, _| *kept > index);
                        }
                    }
                    Step::Vote(by) => {
                        let vote = Vote::new(term, PlacementId(u64::from(by)));
                        log.save_vote(&vote).await.unwrap();
                        voted = Some(vote);
                    }
                    Step::Restart => {
                        drop((log, machine, store));
                        (log, machine, store) = reopen_with(folder.path(), engine);
                    }
                }
                let entries = log.try_get_log_entries(..).await.unwrap();
                let found: BTreeMap<u64, u64> = entries
                    .iter()
                    .map(|entry| (entry.log_id.index, entry.log_id.leader_id.term))
                    .collect();
                assert_eq!(found, model);
                let state = log.get_log_state().await.unwrap();
                assert_eq!(state.last_purged_log_id, purged);
                let last = model.iter().next_back().map(|(index, term)| id(*term, *index));
                assert_eq!(state.last_log_id, last.or(purged));
                assert_eq!(log.read_vote().await.unwrap(), voted);
            }
        });
    }
}
