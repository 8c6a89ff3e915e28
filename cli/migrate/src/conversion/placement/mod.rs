//! Converts the folder of a placement member: its log, its metadata and a received snapshot, in one batch.

mod old_records;
mod records;

pub(crate) use old_records::has_old_records;

use crate::conversion::{ConvertError, Database, Pass};
use rangedb_placement::state::{MetaEntry, State};
use rocksdb::{IteratorMode, WriteBatch};
use std::path::Path;

const STAGED_SNAPSHOT: &str = "staged_data";

pub(crate) fn convert(folder: &Path, pass: Pass) -> Result<(), ConvertError> {
    let database = Database::open(&folder.join("consensus"), pass)?;
    let mut batch = WriteBatch::default();
    convert_log(&database, &mut batch)?;
    convert_metadata(&database, &mut batch)?;
    let raft = database.family("raft")?;
    if let Some(snapshot) = database.db.get_cf(raft, STAGED_SNAPSHOT)? {
        let snapshot = records::convert_snapshot(snapshot)
            .map_err(|why| ConvertError::record("a received snapshot", why))?;
        batch.put_cf(raft, STAGED_SNAPSHOT, snapshot);
    }
    database.write(batch)
}

fn convert_log(database: &Database, batch: &mut WriteBatch) -> Result<(), ConvertError> {
    let log = database.family("log")?;
    for row in database.db.iterator_cf(log, IteratorMode::Start) {
        let (key, entry) = row?;
        let entry = records::convert_entry(&entry).map_err(|why| {
            let index = key.first_chunk().copied().map_or(0, u64::from_be_bytes);
            ConvertError::record(format!("log entry {index}"), why)
        })?;
        batch.put_cf(log, key, entry);
    }
    Ok(())
}

fn convert_metadata(database: &Database, batch: &mut WriteBatch) -> Result<(), ConvertError> {
    let metadata = database.family("metadata")?;
    let mut entries = Vec::new();
    for row in database.db.iterator_cf(metadata, IteratorMode::Start) {
        let (key, row) = row?;
        let entry = decode_row(&key, &row).and_then(records::convert_metadata).map_err(|why| {
            ConvertError::record(format!("the metadata `{}`", key.escape_ascii()), why)
        })?;
        batch.delete_cf(metadata, key);
        let row = [&entry.revision.to_be_bytes(), entry.value.as_bytes()].concat();
        batch.put_cf(metadata, &entry.key, row);
        entries.push(entry);
    }
    // The member will read them in the same way.
    State::restore(0, entries).map_err(|it| ConvertError::record(it.key, it.why))?;
    Ok(())
}

fn decode_row(key: &[u8], row: &[u8]) -> Result<MetaEntry, records::Unreadable> {
    let (revision, value) = row.split_first_chunk().ok_or("it is cut short")?;
    let (key, value) = (str::from_utf8(key)?.to_owned(), str::from_utf8(value)?.to_owned());
    Ok(MetaEntry { key, value, revision: u64::from_be_bytes(*revision) })
}
