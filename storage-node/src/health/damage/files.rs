//! Marks replicas and removes damaged table files, at the start of the node.

use super::journal::DamageJournal;
use super::removal::{affects, has_other_voter, is_replaceable};
use rangedb_engine::{
    DamagedFile, Durability, Engine, EngineError, EngineKind, EngineSettings, WriteBatch,
};
use rangedb_mvcc::state::{BuildRecord, DamageMark, RangeRecord as _, RangeState};
use rangedb_mvcc::{MvccError, Remainder};
use rangedb_raft_log::RaftLog;
use rangedb_service::data_dir::FolderFiles;
use rangedb_types::ReplicaId;
use std::path::Path;
use std::sync::Arc;

/// Opens the engine in `path`, without the damaged files that the node has decided to remove. After a crash at any
/// step, the next start repeats what is missing.
pub fn open_engine(
    folder: &FolderFiles,
    log: &dyn RaftLog,
    kind: EngineKind,
    path: &Path,
    settings: &EngineSettings,
) -> Result<Arc<dyn Engine>, EngineError> {
    let engine = rangedb_engine::open(kind, path, settings)?;
    let journal = DamageJournal::load(folder);
    let mut files = engine.damage().files;
    files.retain(|file| journal.files_to_remove.contains(&file.number) && is_replaceable(file));
    if !files.is_empty() || !journal.outvoted.is_empty() {
        files = mark_replicas(&*engine, files, &journal, |replica_id| campaigned(log, replica_id))?;
    }
    if files.is_empty() {
        return Ok(engine);
    }
    engine.close()?;
    drop(engine);
    let numbers: Vec<_> = files.iter().map(|file| file.number).collect();
    rangedb_engine::remove_damaged_files(kind, path, settings, &numbers)?;
    tracing::info!(?numbers, "removed damaged table files");
    rangedb_engine::open(kind, path, settings)
}

/// The last term of a replica, if it has voted for itself in that.
fn campaigned(log: &dyn RaftLog, replica_id: ReplicaId) -> Option<u64> {
    // The store reports the error when it loads the replica. Until then the worst is assumed.
    let Ok(state) = log.load(replica_id) else { return Some(u64::MAX) };
    state.filter(|it| it.hard_state.vote == replica_id.get()).map(|it| it.hard_state.term)
}

/// Returns the files that may be removed. Since the decision, a range may have lost its other voters or changed its
/// bounds, or this node may have become its last leader.
fn mark_replicas(
    engine: &dyn Engine,
    mut files: Vec<DamagedFile>,
    journal: &DamageJournal,
    campaigned: impl Fn(ReplicaId) -> Option<u64>,
) -> Result<Vec<DamagedFile>, EngineError> {
    let unreadable = |error| match error {
        MvccError::Engine(error) => error,
        error => EngineError::Corruption { detail: error.to_string() },
    };
    let states = RangeState::load_all(&*engine.snapshot()).map_err(unreadable)?;
    let may_mark = |RangeState { replica_id, descriptor: range }: &RangeState| {
        has_other_voter(range, *replica_id)
            && journal.other_leaders.as_ref().is_none_or(|leaders| {
                let leader = leaders.get(&range.range_id.get());
                leader.is_some_and(|leader| leader.allows_mark(range, campaigned(*replica_id)))
            })
    };
    files.retain(|file| {
        states.iter().all(|(_, it)| !affects(file, &it.descriptor.span) || may_mark(it))
    });
    let mut batch = WriteBatch::new();
    for (range_id, RangeState { replica_id, descriptor }) in states {
        let is_outvoted = has_other_voter(&descriptor, replica_id)
            && journal.outvoted.iter().any(|span| span.overlaps(&descriptor.span));
        if is_outvoted || files.iter().any(|file| affects(file, &descriptor.span)) {
            DamageMark { replica_id }.put(&mut batch, range_id);
        }
    }
    for remainder in Remainder::load_all(&*engine.snapshot()).map_err(unreadable)? {
        let span = &remainder.range.span;
        let is_outvoted = journal.outvoted.iter().any(|it| it.overlaps(span));
        if is_outvoted || files.iter().any(|file| affects(file, span)) {
            remainder.discard(&mut batch);
        }
    }
    for file in &files {
        // Otherwise the data of removed replicas, which the file may have deleted, would return and stay.
        batch.delete_span(file.family, &file.start, &file.end);
    }
    if !files.is_empty() {
        // Entries of indexes may be lost with the files, and versions may return without theirs.
        BuildRecord::remove_all(&mut batch);
    }
    engine.write(&batch, Durability::Synced)?;
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::super::removal::OtherLeader;
    use super::super::removal::tests::{file, range};
    use super::*;
    use rangedb_mvcc::state::AppliedState;
    use rangedb_types::{RangeDescriptor, Span, Timestamp};

    /// Starts a node with these ranges. Returns whether the file is removed, and the ids of the marked ranges.
    fn start(
        ranges: &[RangeDescriptor],
        journal: &DamageJournal,
        campaigned: Option<u64>,
    ) -> (bool, Vec<u64>) {
        let folder = tempfile::tempdir().unwrap();
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, folder.path(), &EngineSettings::default())
                .unwrap();
        let mut batch = WriteBatch::new();
        for range in ranges {
            let state = RangeState { replica_id: ReplicaId(1), descriptor: range.clone() };
            state.put(&mut batch, range.range_id);
        }
        engine.write(&batch, Durability::Buffered).unwrap();
        let removed = mark_replicas(&*engine, vec![file()], journal, |_| campaigned).unwrap();
        let marks = DamageMark::load_all(&*engine.snapshot()).unwrap();
        (!removed.is_empty(), marks.iter().map(|(id, _)| id.get()).collect())
    }

    #[test]
    fn both_halves_of_an_outvoted_range_are_marked_and_a_last_replica_keeps_its_file() {
        let ranges = [
            range(1, ("", "c"), 3),
            range(2, ("c", "e"), 3),
            range(3, ("e", "g"), 3),
            range(4, ("g", ""), 1),
        ];
        let outvoted = vec![Span { start: Vec::new(), end: "e".into() }];
        let journal = DamageJournal { outvoted, ..DamageJournal::default() };
        assert_eq!(start(&ranges, &journal, None), (false, vec![1, 2]));
    }

    #[test]
    fn a_remainder_is_deleted_with_a_file_that_has_its_keys() {
        let folder = tempfile::tempdir().unwrap();
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, folder.path(), &EngineSettings::default())
                .unwrap();
        let (outdated, mut batch) = (range(1, ("", ""), 3), WriteBatch::new());
        let (range_id, arrived) = (outdated.range_id, Span { start: "c".into(), end: "e".into() });
        RangeState { replica_id: ReplicaId(1), descriptor: outdated }.put(&mut batch, range_id);
        AppliedState::default().put(&mut batch, range_id);
        engine.write(&batch, Durability::Buffered).unwrap();
        Remainder::set_aside(&*engine.snapshot(), &mut batch, range_id, &[arrived], Timestamp(1))
            .unwrap();
        RangeState::remove(&mut batch, range_id);
        engine.write(&batch, Durability::Buffered).unwrap();
        mark_replicas(&*engine, vec![file()], &DamageJournal::default(), |_| None).unwrap();
        let kept = Remainder::load_all(&*engine.snapshot()).unwrap();
        assert_eq!(kept.iter().map(|it| &it.range.span.end[..]).collect::<Vec<_>>(), [b"c"]);
    }

    #[test]
    fn a_replica_that_has_campaigned_or_merged_since_the_decision_keeps_its_file() {
        let other_leaders = Some([(2, OtherLeader { version: 1, term: 7 })].into());
        let journal = DamageJournal { other_leaders, ..DamageJournal::default() };
        let apart = [range(1, ("", "f"), 3), range(2, ("f", "h\0"), 3), range(3, ("h\0", ""), 3)];
        assert_eq!(start(&apart, &journal, None), (true, vec![2]));
        assert_eq!(start(&apart, &journal, Some(7)), (true, vec![2]), "it has lost that term");
        assert_eq!(start(&apart, &journal, Some(8)), (false, vec![]));
        for mut merged in [range(1, ("", "h\0"), 3), range(2, ("f", ""), 3)] {
            merged.epoch.version += 1;
            assert_eq!(start(&[merged], &journal, None), (false, vec![]));
        }
    }
}
