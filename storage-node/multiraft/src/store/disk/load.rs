//! Loads the replicas at start, and checks their logs against their applied state.
//!
//! The data engine stores which replicas exist and their applied indexes; the log store holds their entries. An entry
//! is normally durable in the log before it is applied, so a log that ends before the applied index is damaged. In
//! three cases a crash explains the mismatch, and the log is reset to the applied index instead:
//!
//! 1. The creation of the replica was interrupted. Its log is missing, or has a term and no entries.
//! 2. The installation of a snapshot was interrupted before the log was truncated. The old log may end before the
//!    snapshot's index, or extend beyond it with entries that another leader has replaced.
//! 3. The replica is rejoining. A node that syncs on an interval applies entries before they are durable, so the log
//!    may be in any state between its last sync and the power failure (docs/internals/durability.md).

use super::range_state;
use crate::store::{Result, StoreError};
use raft::eraftpb::HardState;
use rangedb_engine::Engine;
use rangedb_mvcc::state::{RangeRecord as _, RejoiningReplica};
use rangedb_raft_log::{LogChange, LogError, LogPosition, LogState, LogWrite, RaftLog};
use rangedb_replica::INITIAL_POSITION;
use rangedb_replica::apply::Applier;
use rangedb_types::{RangeId, ReplicaId, SupportedLevels};
use std::collections::{HashMap, HashSet};

/// The size of the entries that are in memory at a time while a log is checked.
const CHECK_PAGE_BYTES: u64 = 4 << 20;

/// A replica as it was found on disk.
pub struct LoadedReplica {
    pub applier: Applier,
    pub state: LogState,
    /// Set if a power failure may have cost the replica log entries, so that it must catch up before it votes. The
    /// leader echoes this random number in its answer to the replica's request to rejoin.
    pub rejoining_nonce: Option<u64>,
}

/// Loads all replicas. Logs without a replica are removed, except for the votes of uninitialised replicas. `installed`
/// contains the ranges whose snapshot installation was finished during this start.
///
/// After an error, the node must not start.
pub fn load_all(
    engine: &dyn Engine,
    log: &dyn RaftLog,
    supported: SupportedLevels,
    installed: &HashMap<RangeId, LogPosition>,
) -> Result<Vec<LoadedReplica>> {
    // The log is synced first: a process that was killed between a write and its sync leaves entries and votes that are
    // only in the page cache, and replicas treat everything that they load as durable.
    log.write(LogWrite::default(), true)?;
    let appliers = range_state::load_all(engine.snapshot().as_ref())?;
    for applier in &appliers {
        let range_id = applier.descriptor.range_id;
        supported.check(applier.level).map_err(|error| StoreError::Unsupported(range_id, error))?;
    }
    let known: HashSet<ReplicaId> = appliers.iter().map(|applier| applier.replica_id).collect();
    remove_unknown_logs(log, &known)?;
    let rejoining = RejoiningReplica::load_all(&*engine.snapshot())?.into_iter();
    let nonces: HashMap<_, _> = rejoining.map(|(_, it)| (it.replica_id, it.nonce)).collect();
    let mut loaded = Vec::with_capacity(appliers.len());
    for applier in appliers {
        let stored = log.load(applier.replica_id)?;
        let snapshot = installed.get(&applier.descriptor.range_id).copied();
        let rejoining_nonce = nonces.get(&applier.replica_id).copied();
        let state = match (snapshot, stored) {
            (Some(snapshot), stored) if !starts_at_snapshot(stored.as_ref(), snapshot) => {
                reset(log, &applier, stored)?
            }
            (_, None) if applier.applied == INITIAL_POSITION => reset(log, &applier, None)?,
            (_, None) => return Err(ends_early(&applier, 0)),
            // A Raft message created this replica before its split was applied, and the process ended before the log
            // was initialised. The log has a term and no entries.
            (_, Some(state)) if applier.applied == INITIAL_POSITION && state.last_index == 0 => {
                reset(log, &applier, Some(state))?
            }
            (_, Some(state)) if rejoining_nonce.is_some() && is_behind(log, &applier, &state) => {
                reset(log, &applier, Some(state))?
            }
            (_, Some(state)) => {
                let mut state = repair_commit_index(&applier, state)?;
                if rejoining_nonce.is_some() {
                    state = cut_torn_entries(log, &applier, state)?;
                }
                check_entries(log, &applier, state)?
            }
        };
        loaded.push(LoadedReplica { applier, state, rejoining_nonce });
    }
    Ok(loaded)
}

/// Whether the log was truncated to the snapshot before the crash; it may have grown, and been compacted, since. The
/// last index does not show this: the old log may be longer than the snapshot. The first index does: entries are only
/// compacted after they are applied, and a snapshot is only installed beyond the applied index.
fn starts_at_snapshot(log: Option<&LogState>, snapshot: LogPosition) -> bool {
    log.is_some_and(|log| log.truncated.index >= snapshot.index)
}

/// True if the log lacks the last applied entry: it ends before it, or has an entry there that a leader had replaced.
/// Applied entries are committed, so such a log has nothing of use. `check_entries` handles entries that are damaged.
fn is_behind(log: &dyn RaftLog, applier: &Applier, state: &LogState) -> bool {
    let LogPosition { index, term } = applier.applied;
    let has_other_term = || {
        let entries = log.entries(applier.replica_id, index, index + 1, CHECK_PAGE_BYTES);
        entries.is_ok_and(|entries| entries.first().is_some_and(|entry| entry.term != term))
    };
    state.last_index < index || (state.truncated.index < index && has_other_term())
}

/// Ends the log of a rejoining replica before its first unapplied entry that is damaged. The disk may have stored the
/// pages of unsynced writes in any order, and raft-engine checks the entries of the last write only.
fn cut_torn_entries(log: &dyn RaftLog, applier: &Applier, mut state: LogState) -> Result<LogState> {
    let (replica_id, mut next) = (applier.replica_id, applier.applied.index + 1);
    let (mut last_sound, mut page_bytes) = (None, CHECK_PAGE_BYTES);
    loop {
        if next > state.last_index {
            return Ok(state);
        }
        match log.entries(replica_id, next, state.last_index + 1, page_bytes) {
            Ok(mut page) => {
                next += page.len().max(1) as u64;
                last_sound = page.pop();
            }
            // The page has a damaged entry. Reading one entry at a time finds out which.
            Err(LogError::Damaged { .. }) if page_bytes > 0 => page_bytes = 0,
            Err(LogError::Damaged { .. }) => break,
            Err(error) => return Err(error.into()),
        }
    }
    let Some(last) = last_sound else { return reset(log, applier, Some(state)) };
    state.last_index = last.index;
    state.hard_state.commit = state.hard_state.commit.min(last.index);
    // Appending the last sound entry again makes the log store discard all entries after it.
    let changes = vec![
        LogChange::Append { replica_id, entries: vec![last] },
        LogChange::SetHardState { replica_id, hard_state: state.hard_state.clone() },
    ];
    log.write(LogWrite { changes }, true)?;
    Ok(state)
}

fn remove_unknown_logs(log: &dyn RaftLog, known: &HashSet<ReplicaId>) -> Result<()> {
    let unknown = log.replicas().into_iter().filter(|replica_id| !known.contains(replica_id));
    // The log of an uninitialised replica is kept if it has a term or a vote. The replica must not vote twice in that
    // term, and a leader that it has answered may rely on it for a lease.
    let leftover = unknown.filter(|replica_id| match log.load(*replica_id) {
        Ok(state) => {
            !state.is_some_and(|state| state.last_index == 0 && has_voted_or_answered(&state))
        }
        Err(error) => {
            tracing::warn!(%replica_id, %error, "removing a damaged raft log without a replica");
            true
        }
    });
    let changes: Vec<_> = leftover.map(|replica_id| LogChange::Remove { replica_id }).collect();
    if changes.is_empty() {
        return Ok(());
    }
    Ok(log.write(LogWrite { changes }, true)?)
}

fn has_voted_or_answered(state: &LogState) -> bool {
    state.hard_state.vote != raft::INVALID_ID || state.hard_state.term > 0
}

/// Resets the log to the applied index. Term and vote are kept.
fn reset(log: &dyn RaftLog, applier: &Applier, stored: Option<LogState>) -> Result<LogState> {
    let (change, state) = log_reset(applier.replica_id, stored, applier.applied);
    log.write(LogWrite { changes: vec![change] }, true)?;
    Ok(state)
}

/// The change that makes a log begin after `position`, and the log's state afterwards. Term and vote are kept.
pub fn log_reset(
    replica_id: ReplicaId,
    stored: Option<LogState>,
    position: LogPosition,
) -> (LogChange, LogState) {
    let mut hard_state = stored.unwrap_or_default().hard_state;
    hard_state.term = hard_state.term.max(position.term);
    hard_state.commit = position.index;
    let change = LogChange::ResetTo { replica_id, position, hard_state: hard_state.clone() };
    (change, LogState { hard_state, truncated: position, last_index: position.index })
}

/// Raises the stored commit index to the applied index, because the commit index is not always synced and may be older.
/// Fails if the log has lost entries or begins after the applied index.
fn repair_commit_index(applier: &Applier, mut state: LogState) -> Result<LogState> {
    let applied = applier.applied.index;
    if state.last_index < applied {
        return Err(ends_early(applier, state.last_index));
    }
    if state.truncated.index > applied {
        return Err(StoreError::LogMismatch(format!(
            "the data of replica {} ends at its applied index {applied}, and the raft log begins after {}: data on \
             disk was lost",
            applier.replica_id, state.truncated.index
        )));
    }
    let HardState { commit, .. } = state.hard_state;
    if commit > state.last_index {
        return Err(StoreError::LogMismatch(format!(
            "the raft log of replica {} ends at {} although its commit index is {commit}",
            applier.replica_id, state.last_index
        )));
    }
    state.hard_state.commit = commit.max(applied);
    Ok(state)
}

/// Reads the entries that the replica cannot do without, because raft-rs panics if one of them is damaged. The last
/// applied entry is only needed for its term, which the applied state has too: if it is damaged, it is truncated.
fn check_entries(log: &dyn RaftLog, applier: &Applier, mut state: LogState) -> Result<LogState> {
    let (replica_id, position) = (applier.replica_id, applier.applied);
    let mut next = position.index + 1;
    if position.index > state.truncated.index
        && let Err(LogError::Damaged { .. }) =
            log.entries(replica_id, position.index, next, CHECK_PAGE_BYTES)
    {
        // Truncating up to the applied index is safe: what the data engine has recovered at its start is durable.
        let changes = vec![LogChange::Truncate { replica_id, position }];
        log.write(LogWrite { changes }, true)?;
        state.truncated = position;
    }
    while next <= state.last_index {
        let page = log.entries(replica_id, next, state.last_index + 1, CHECK_PAGE_BYTES)?;
        next += page.len().max(1) as u64;
    }
    Ok(state)
}

fn ends_early(applier: &Applier, last: u64) -> StoreError {
    StoreError::LogMismatch(format!(
        "the raft log of replica {} ends at {last}, before its applied index {}: it is damaged",
        applier.replica_id, applier.applied.index
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_raft_log::{EngineLog, RaftLogSettings};
    use rangedb_types::{Epoch, FeatureLevel, RangeDescriptor, Span, Timestamp};
    use std::sync::Arc;

    fn applier(index: u64) -> Applier {
        Applier {
            replica_id: ReplicaId(4),
            descriptor: Arc::new(RangeDescriptor {
                range_id: RangeId(1),
                span: Span::all(),
                epoch: Epoch::default(),
                replicas: Vec::new(),
            }),
            applied: LogPosition { index, term: 2 },
            largest_commit: Timestamp::ZERO,
            frozen: None,
            level: FeatureLevel::FIRST,
            freed_bytes: 0,
        }
    }

    fn state(last_index: u64, commit: u64) -> LogState {
        let mut state = LogState { last_index, ..LogState::default() };
        state.hard_state.commit = commit;
        state
    }

    #[test]
    fn the_commit_index_is_repaired_from_the_applied_state() {
        let repaired = repair_commit_index(&applier(20), state(25, 11)).unwrap();
        assert_eq!(repaired.hard_state.commit, 20);
    }

    #[test]
    fn a_log_that_ends_before_the_applied_index_is_damage() {
        let error = repair_commit_index(&applier(20), state(19, 11)).unwrap_err();
        assert!(error.to_string().contains("damaged"));
        assert!(repair_commit_index(&applier(20), state(30, 31)).is_err());
    }

    /// Entries 21 to 24 in one write each. The page of one of them has not reached the disk.
    #[test]
    fn the_log_of_a_rejoining_replica_ends_before_a_torn_entry() {
        for torn in [21, 23] {
            let (folder, applier) = (tempfile::tempdir().unwrap(), applier(20));
            let open = || EngineLog::open(folder.path(), &RaftLogSettings::default()).unwrap();
            let (log, replica_id) = (open(), applier.replica_id);
            reset(&log, &applier, None).unwrap();
            for index in 21..=24_u8 {
                let mut entry = raft::eraftpb::Entry::default();
                (entry.index, entry.term, entry.data) = (index.into(), 2, vec![index; 64].into());
                let changes = vec![LogChange::Append { replica_id, entries: vec![entry] }];
                log.write(LogWrite { changes }, false).unwrap();
            }
            drop(log);
            for file in std::fs::read_dir(folder.path()).unwrap() {
                let path = file.unwrap().path();
                let mut bytes = std::fs::read(&path).unwrap();
                if let Some(at) = bytes.windows(64).position(|it| it == [torn; 64]) {
                    bytes[at..at + 64].fill(0);
                    std::fs::write(path, bytes).unwrap();
                }
            }
            let log = open();
            let mut stored = log.load(replica_id).unwrap().unwrap();
            assert!(check_entries(&log, &applier, stored.clone()).is_err());
            stored.hard_state.commit = 24;
            let cut = cut_torn_entries(&log, &applier, stored).unwrap();
            let last = u64::from(torn) - 1;
            assert_eq!((cut.last_index, cut.hard_state.commit), (last, last));
            drop(log);
            let log = open();
            assert_eq!(log.load(replica_id).unwrap().as_ref(), Some(&cut));
            assert!(check_entries(&log, &applier, cut).is_ok());
        }
    }

    #[test]
    fn data_that_ends_before_the_log_begins_is_damage() {
        let mut state = state(30, 25);
        state.truncated = LogPosition { index: 20, term: 2 };
        assert!(repair_commit_index(&applier(20), state.clone()).is_ok());
        assert!(repair_commit_index(&applier(19), state).unwrap_err().to_string().contains("lost"));
    }
}
