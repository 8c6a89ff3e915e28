//! Which replicas need a damaged table file, and its removal at the start of the node.

use super::journal::DamageJournal;
use rangedb_engine::{
    DamagedFile, Durability, Engine, EngineError, EngineKind, EngineSettings, Family, WriteBatch,
};
use rangedb_mvcc::MvccError;
use rangedb_mvcc::key::bounds;
use rangedb_mvcc::state::{BuildRecord, DamageMark, RangeRecord as _, RangeState};
use rangedb_service::data_dir::FolderFiles;
use rangedb_types::{RangeDescriptor, ReplicaId, ReplicaRole, Span};
use std::path::Path;
use std::sync::Arc;

/// True if the file may hold records of a range with this span.
pub(super) fn affects(file: &DamagedFile, span: &Span) -> bool {
    let range = bounds(span);
    !file.family.is_range_data() || (range.lower < file.end && file.start < range.upper)
}

/// False for the meta family: which replicas this node has, and had, is stored nowhere else.
pub(super) fn is_replaceable(file: &DamagedFile) -> bool {
    file.family != Family::Meta
}

/// False if no other replica could lead the range and fill this one.
pub(super) fn has_other_voter(range: &RangeDescriptor, own: ReplicaId) -> bool {
    range.replicas.iter().any(|it| it.replica_id != own && it.role != ReplicaRole::Learner)
}

/// Opens the engine in `path`, without the damaged files that the node has decided to remove. After a crash at any
/// step, the next start repeats what is missing.
pub fn open_engine(
    folder: &FolderFiles,
    kind: EngineKind,
    path: &Path,
    settings: &EngineSettings,
) -> Result<Arc<dyn Engine>, EngineError> {
    let engine = rangedb_engine::open(kind, path, settings)?;
    let journal = DamageJournal::load(folder);
    let mut files = engine.damage().files;
    files.retain(|file| journal.files_to_remove.contains(&file.number) && is_replaceable(file));
    if !files.is_empty() || !journal.outvoted.is_empty() {
        files = mark_replicas(&*engine, files, &journal.outvoted)?;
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

/// Returns the files that may be removed: a range may have lost its other voters since the decision.
fn mark_replicas(
    engine: &dyn Engine,
    mut files: Vec<DamagedFile>,
    outvoted: &[Span],
) -> Result<Vec<DamagedFile>, EngineError> {
    let states = RangeState::load_all(&*engine.snapshot()).map_err(|error| match error {
        MvccError::Engine(error) => error,
        error => EngineError::Corruption { detail: error.to_string() },
    })?;
    let (replicated, last): (Vec<_>, Vec<_>) =
        states.into_iter().partition(|(_, it)| has_other_voter(&it.descriptor, it.replica_id));
    files.retain(|file| !last.iter().any(|(_, it)| affects(file, &it.descriptor.span)));
    let mut batch = WriteBatch::new();
    for (range_id, RangeState { replica_id, descriptor }) in replicated {
        let is_outvoted = outvoted.iter().any(|span| span.intersect(&descriptor.span).is_some());
        if is_outvoted || files.iter().any(|file| affects(file, &descriptor.span)) {
            DamageMark { replica_id }.put(&mut batch, range_id);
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
    use super::*;
    use rangedb_mvcc::key::encode_key;
    use rangedb_types::{Epoch, NodeId, RangeId, Replica};

    #[test]
    fn a_file_affects_the_ranges_of_its_first_and_last_key_and_those_between() {
        let (start, end) = (encode_key(b"c"), [encode_key(b"g"), vec![0]].concat());
        let file = DamagedFile { number: 1, family: Family::Lock, start, end };
        let spans = [("", "c"), ("c", "e"), ("e", "g"), ("g", "g\0"), ("g\0", "")]
            .map(|(start, end)| Span { start: start.into(), end: end.into() });
        let affected = |file| spans.each_ref().map(|span| affects(&file, span));
        assert_eq!(affected(file.clone()), [false, true, true, true, false]);
        assert_eq!(affected(DamagedFile { family: Family::Expiry, ..file }), [true; 5]);
    }

    #[test]
    fn both_halves_of_an_outvoted_range_are_marked_and_a_last_replica_keeps_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let engine =
            rangedb_engine::open(EngineKind::RocksDb, folder.path(), &EngineSettings::default())
                .unwrap();
        let span = |start: &str, end: &str| Span { start: start.into(), end: end.into() };
        let voter = |id| Replica {
            replica_id: ReplicaId(id),
            node_id: NodeId(id),
            role: ReplicaRole::Voter,
        };
        let mut batch = WriteBatch::new();
        for (id, span, voters) in [
            (1, span("", "c"), 3),
            (2, span("c", "e"), 3),
            (3, span("e", "g"), 3),
            (4, span("g", ""), 1),
        ] {
            let (range_id, epoch) = (RangeId(id), Epoch { version: 1, conf_version: 1 });
            let descriptor = RangeDescriptor {
                range_id,
                span,
                epoch,
                replicas: (1..=voters).map(voter).collect(),
            };
            RangeState { replica_id: ReplicaId(1), descriptor }.put(&mut batch, range_id);
        }
        engine.write(&batch, Durability::Buffered).unwrap();
        let file = DamagedFile {
            number: 1,
            family: Family::Write,
            start: encode_key(b"f"),
            end: encode_key(b"h"),
        };
        assert!(mark_replicas(&*engine, vec![file], &[span("", "e")]).unwrap().is_empty());
        let marks = DamageMark::load_all(&*engine.snapshot()).unwrap();
        assert_eq!(marks.iter().map(|(id, _)| id.get()).collect::<Vec<_>>(), [1, 2]);
    }
}
