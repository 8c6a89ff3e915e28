//! The Raft log of a replica whose snapshot was being installed when its node crashed.

use super::*;
use crate::store::sim_store::load_replicas;
use raft::eraftpb::{Entry, HardState};
use rangedb_raft_log::{EngineLog, LogChange, LogState, LogWrite, RaftLog, RaftLogSettings};
use rangedb_types::SupportedLevels;

const TERM: u64 = 6;
const VOTE: u64 = 9;

fn open_log(home: &Path) -> EngineLog {
    let settings = RaftLogSettings {
        file_bytes: Bytes(64 << 10),
        purge_threshold: Bytes(256 << 10),
        ..RaftLogSettings::default()
    };
    EngineLog::open(&home.join("raft"), &settings).expect("opens")
}

fn hard_state(commit: u64) -> HardState {
    let mut state = HardState::default();
    (state.term, state.vote, state.commit) = (TERM, VOTE, commit);
    state
}

fn append(log: &dyn RaftLog, indexes: std::ops::RangeInclusive<u64>, term: u64) {
    let entries = indexes.map(|index| {
        let mut entry = Entry::default();
        (entry.index, entry.term) = (index, term);
        entry
    });
    let change = LogChange::Append { replica_id: TO, entries: entries.collect() };
    log.write(LogWrite { changes: vec![change] }, true).expect("written");
}

/// The log of a deposed leader: uncommitted entries extend beyond the snapshot.
fn divergent_log(home: &Path) {
    let log = open_log(home);
    let position = LogPosition { index: 10, term: 1 };
    let change = LogChange::ResetTo { replica_id: TO, position, hard_state: hard_state(12) };
    log.write(LogWrite { changes: vec![change] }, true).expect("written");
    append(&log, 11..=POSITION.index + 20, 1);
}

/// Regression: the uncommitted entries were treated as entries after the snapshot, and no leader could append to the
/// log.
#[test]
fn a_longer_old_log_is_cut_to_the_snapshot_after_a_crash_at_any_step() {
    let dir = tempfile::tempdir().expect("a folder");
    let source = engine(&dir.path().join("source"));
    fill(source.as_ref());
    for step in [Step::RecordWritten, Step::Cleared, Step::Loaded, Step::StateWritten] {
        let home = dir.path().join(format!("{step:?}"));
        let staged_dir = home.join("snapshots");
        std::fs::create_dir_all(&staged_dir).expect("a folder");
        divergent_log(&home);
        let target = engine(&home.join("data"));
        old_state(target.as_ref());
        let staged = stage(source.as_ref(), staged_dir.join("22-70-1"));
        let pending = super::super::worker::pending_install(&staged).expect("a name");
        let crash = install::install(target.as_ref(), &staged.path, &pending, None, &mut |done| {
            if done == step { Err(SnapshotError::Stopping) } else { Ok(()) }
        });
        crash.expect_err("it crashes");

        // Several starts, each of which crashes before the pending-install record is removed.
        let start = || {
            let log = open_log(&home);
            let installed = recover(target.as_ref(), &staged_dir).expect("recovers");
            assert_eq!(installed, HashMap::from([(RANGE, POSITION)]), "{step:?}");
            let mut loaded =
                load_replicas(target.as_ref(), &log, SupportedLevels::THIS_RELEASE, &installed)
                    .expect("the log is valid");
            let replica = loaded.pop().expect("one replica");
            assert_eq!(replica.applier.applied, POSITION);
            (log, replica.state)
        };
        let cut = LogState {
            hard_state: hard_state(POSITION.index),
            truncated: POSITION,
            last_index: POSITION.index,
        };
        assert_eq!(start().1, cut, "{step:?}");
        let (log, again) = start();
        assert_eq!(again, cut, "{step:?}");
        append(&log, POSITION.index + 1..=POSITION.index + 3, TERM);
        drop(log);
        let grown = LogState { last_index: POSITION.index + 3, ..cut };
        assert_eq!(start().1, grown, "{step:?}: what came after the snapshot stays");
    }
}

#[test]
fn an_installation_returns_its_data_bytes() {
    let dir = tempfile::tempdir().expect("a folder");
    let source = engine(&dir.path().join("source"));
    fill(source.as_ref());
    let target = engine(&dir.path().join("target"));
    let staged = stage(source.as_ref(), dir.path().join("snapshots/22-70-1"));
    let data_bytes = super::super::worker::install_one(target.as_ref(), &staged).expect("installs");
    let data = source.snapshot();
    let mut expected = 0;
    for span in rangedb_mvcc::replicated_spans(&descriptor()) {
        let mut iter = data.iterator(span.family, &span.lower, &span.upper).expect("readable");
        let mut valid = span.family != Family::Meta && iter.seek_to_first().expect("readable");
        while valid {
            expected += (iter.key().len() + iter.value().len()) as u64;
            valid = iter.next().expect("readable");
        }
    }
    assert!(expected > 4 << 20, "{expected}");
    assert_eq!(data_bytes, expected);
}
