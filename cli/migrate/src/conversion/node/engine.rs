//! Converts the engine: its intents, its pending installations of snapshots, and its column families.
//!
//! Invariant: once the family of expiring versions exists, everything is converted. Until then, the intents up to the
//! key at [`PROGRESS_KEY`] are, which is written in the same batch as they.

use super::{intent, staged};
use crate::conversion::{ConvertError, Database, Pass};
use rangedb_engine::Family;
use rangedb_mvcc::state::{PendingInstall, RangeRecord as _};
use rangedb_types::RangeId;
use rocksdb::{Direction, IteratorMode, WriteBatch};
use std::path::Path;

/// A key of RocksDB's default family that exists only during the conversion.
pub(super) const PROGRESS_KEY: &[u8] = b"rangedb-migrated-intents";
const BATCH_BYTES: usize = 1 << 20;
/// Ends the name of a staged snapshot that is converted.
const CONVERTED: &str = "-migrated";

pub(super) fn convert(path: &Path, snapshots: &Path, pass: Pass) -> Result<(), ConvertError> {
    let mut database = Database::open(path, pass)?;
    if database.family(Family::Expiry.name()).is_err() {
        convert_intents(&database)?;
        convert_pending_installs(&database, snapshots, pass)?;
        // It stays empty: the old release had no keys that expire.
        database.create_family(Family::Expiry.name())?;
    }
    let mut batch = WriteBatch::default();
    batch.delete(PROGRESS_KEY);
    database.write(batch)
}

fn convert_intents(database: &Database) -> Result<(), ConvertError> {
    let locks = database.family(Family::Lock.name())?;
    let done = database.db.get(PROGRESS_KEY)?.unwrap_or_default();
    let mut batch = WriteBatch::default();
    // The iterator does not see the writes below.
    let after = [done.as_slice(), &[0]].concat();
    let mut rows =
        database.db.iterator_cf(locks, IteratorMode::From(&after, Direction::Forward)).peekable();
    while let Some(row) = rows.next() {
        let (key, old) = row?;
        let record = intent::convert(&old).map_err(|why| ConvertError::record("an intent", why))?;
        batch.put_cf(locks, &key, record);
        if batch.size_in_bytes() >= BATCH_BYTES || rows.peek().is_none() {
            batch.put(PROGRESS_KEY, &key);
            database.write(std::mem::take(&mut batch))?;
        }
    }
    Ok(())
}

/// The node repeats an interrupted installation from the staged snapshot, and deletes all other staged snapshots.
fn convert_pending_installs(
    database: &Database,
    snapshots: &Path,
    pass: Pass,
) -> Result<(), ConvertError> {
    let meta = database.family(Family::Meta.name())?;
    let first = PendingInstall::key(RangeId(0));
    for row in database.db.iterator_cf(meta, IteratorMode::From(&first, Direction::Forward)) {
        let (key, record) = row?;
        if key.first() != first.first() {
            break;
        }
        let pending = PendingInstall::decode(&record)
            .map_err(|why| ConvertError::record("a pending installation", why))?;
        let name = format!("{}{CONVERTED}", pending.staged);
        if !pending.staged.ends_with(CONVERTED)
            && staged::convert(snapshots, &pending.staged, &name, pass)?
        {
            let mut batch = WriteBatch::default();
            batch.put_cf(meta, key, PendingInstall { staged: name, ..pending }.encode());
            database.write(batch)?;
        }
    }
    Ok(())
}
