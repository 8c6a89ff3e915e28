//! Looks for old records in the RocksDB of a member, the only engine of that release.

use rocksdb::{DB, IteratorMode, Options};
use serde_json::Value;
use std::path::Path;

const NODES: &[u8] = b"_/cluster/nodes/";

/// False also if the database cannot be read. Changes no file.
pub(crate) fn has_old_records(folder: &Path) -> bool {
    find_old_records(&folder.join("consensus")) == Some(true)
}

/// The body of a snapshot whose header has no feature level: magic, format, CRC-32 of the body.
pub(super) fn old_snapshot_body(snapshot: &[u8]) -> Option<&[u8]> {
    let (checksum, body) = snapshot.strip_prefix(b"RDPS\0\0\0\x01")?.split_first_chunk()?;
    (crc32fast::hash(body) == u32::from_be_bytes(*checksum)).then_some(body)
}

fn find_old_records(path: &Path) -> Option<bool> {
    // RocksDB creates a missing folder even if it only reads, and the data folder would no longer be empty.
    if !path.join("CURRENT").exists() {
        return Some(false);
    }
    let tables = ["log", "raft", "metadata"];
    let db = DB::open_cf_for_read_only(&Options::default(), path, tables, false).ok()?;
    let rows = |table| {
        Some(db.iterator_cf(db.cf_handle(table)?, IteratorMode::Start).map_while(Result::ok))
    };
    let staged = db.get_cf(db.cf_handle("raft")?, "staged_data").ok()?;
    Some(
        staged.is_some_and(|snapshot| old_snapshot_body(&snapshot).is_some())
            || rows("metadata")?.any(|(key, row)| key.starts_with(NODES) && is_old_node(&row))
            || rows("log")?.any(|(_, entry)| is_old_entry(&entry)),
    )
}

/// True for the record of a node without feature levels. The row begins with its revision.
fn is_old_node(row: &[u8]) -> bool {
    let node: Value = serde_json::from_slice(row.get(8..).unwrap_or_default()).unwrap_or_default();
    node.get("node_id").is_some() && node.get("levels").is_none()
}

/// True for a log entry that holds a command without a feature level.
fn is_old_entry(entry: &[u8]) -> bool {
    let entry: Value = serde_json::from_slice(entry).unwrap_or_default();
    entry.pointer("/payload/Normal").is_some_and(|command| command.get("level").is_none())
}
