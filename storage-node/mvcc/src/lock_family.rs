//! Lists the intents of a span. RocksDB's iterator steps over every intent that was removed since the last compaction,
//! so the keys come from the version cache whenever that knows them.

use crate::MvccError;
use crate::key::SpanBounds;
use crate::record::LockRecord;
use rangedb_engine::{Family, Snapshot};

/// Calls `visit` with the encoded key and the record of each intent, in key order or its reverse, until it returns a result.
pub(crate) fn find_intent<T, E: From<MvccError> + From<rangedb_engine::EngineError>>(
    snapshot: &dyn Snapshot,
    bounds: &SpanBounds,
    reverse: bool,
    mut visit: impl FnMut(&[u8], LockRecord) -> Result<Option<T>, E>,
) -> Result<Option<T>, E> {
    if let Some(mut keys) = snapshot.lock_candidates(&bounds.lower, &bounds.upper) {
        if reverse {
            keys.reverse();
        }
        for key in keys {
            let Some(record) = snapshot.get(Family::Lock, &key)? else { continue };
            if let Some(found) = visit(&key, LockRecord::decode(&record)?)? {
                return Ok(Some(found));
            }
        }
        return Ok(None);
    }
    let (skipped_before, mut found) = (snapshot.skipped_deletions(), None);
    let mut iter = snapshot.iterator(Family::Lock, &bounds.lower, &bounds.upper)?;
    let mut valid = if reverse { iter.seek_to_last()? } else { iter.seek_to_first()? };
    while valid {
        found = visit(iter.key(), LockRecord::decode(iter.value())?)?;
        valid = found.is_none() && if reverse { iter.prev()? } else { iter.next()? };
    }
    snapshot.report_removed_locks(snapshot.skipped_deletions() - skipped_before);
    Ok(found)
}
