//! Which replicas need a damaged table file, and its removal at the start of the node.

use super::journal::DamageJournal;
use rangedb_engine::{
    DamagedFile, Durability, Engine, EngineError, EngineKind, EngineSettings, Family, WriteBatch,
};
use rangedb_mvcc::MvccError;
use rangedb_mvcc::key::bounds;
use rangedb_mvcc::state::{DamageMark, RangeRecord as _, RangeState};
use rangedb_types::Span;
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

/// Opens the engine in `path`, without the damaged files that the node has decided to remove. After a crash at any
/// step, the next start repeats what is missing.
///
/// # Errors
/// As [`rangedb_engine::open`].
pub fn open_engine(
    data_dir: &Path,
    kind: EngineKind,
    path: &Path,
    settings: &EngineSettings,
) -> Result<Arc<dyn Engine>, EngineError> {
    let engine = rangedb_engine::open(kind, path, settings)?;
    let decided = DamageJournal::load(data_dir).files_to_remove;
    let mut files = engine.damage().files;
    files.retain(|file| decided.contains(&file.number) && is_replaceable(file));
    if files.is_empty() {
        return Ok(engine);
    }
    mark_replicas(&*engine, &files)?;
    engine.close()?;
    drop(engine);
    let numbers: Vec<_> = files.iter().map(|file| file.number).collect();
    rangedb_engine::remove_damaged_files(kind, path, settings, &numbers)?;
    tracing::info!(?numbers, "removed damaged table files");
    rangedb_engine::open(kind, path, settings)
}

fn mark_replicas(engine: &dyn Engine, files: &[DamagedFile]) -> Result<(), EngineError> {
    let states = RangeState::load_all(&*engine.snapshot()).map_err(|error| match error {
        MvccError::Engine(error) => error,
        error => EngineError::Corruption { detail: error.to_string() },
    })?;
    let mut batch = WriteBatch::new();
    for (range_id, RangeState { replica_id, descriptor }) in states {
        if files.iter().any(|file| affects(file, &descriptor.span)) {
            DamageMark { replica_id }.put(&mut batch, range_id);
        }
    }
    for file in files {
        // Otherwise the data of removed replicas, which the file may have deleted, would return and stay.
        batch.delete_span(file.family, &file.start, &file.end);
    }
    engine.write(&batch, Durability::Synced)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_mvcc::key::encode_key;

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
}
