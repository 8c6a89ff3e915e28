//! The entries of builds: their bytes, and which ones a write needs.
//!
//! An entry is `ff`, the id of its build, the encoded fields and the encoded key. Its value is the length of the fields.
//! It has no version, so the versions of a key share an entry as long as their fields are the same. An entry of the
//! index by version has its version in place of the fields.
//!
//! Invariant: no write fails because of an index. A version whose value cannot be read gets an [`UNPARSED`] entry.

use crate::build::{Build, Index, UNPARSED, encode_fields};
use crate::table::{IndexBuilds, Table};
use bytes::Bytes;
use rangedb_engine::{BatchOp, Engine, Family, VERSION_BYTES, WriteBatch};
use rangedb_mvcc::key::{encode_version, split_version};
use rangedb_mvcc::record::{WriteKind, WriteRecord, decode_value};
use rangedb_mvcc::state::BuildId;
use rangedb_mvcc::{MvccError, Result, SpanBounds};
use rangedb_types::Timestamp;
use std::collections::HashMap;
use std::sync::Arc;

/// The family of the entries, in which all other keys begin with a timestamp.
pub(crate) const FAMILY: Family = Family::Expiry;
const MARK: u8 = 0xff;
/// The mark and the id of a build.
pub(crate) const HEAD_BYTES: usize = 9;
/// The value of an entry of the index by version.
pub(crate) const VERSION_VALUE: [u8; 2] = (VERSION_BYTES as u16).to_be_bytes();
/// Parsing a longer value would delay the other writes of its apply thread.
const PARSED_BYTES_MAX: usize = 256 << 10;

/// The first bytes of all entries of a build.
pub(crate) fn head(id: BuildId) -> [u8; HEAD_BYTES] {
    let mut head = [MARK; HEAD_BYTES];
    head[1..].copy_from_slice(&id.0.to_be_bytes());
    head
}

/// The entries of all builds.
pub(crate) fn all_bounds() -> SpanBounds {
    SpanBounds { lower: head(BuildId(0)).to_vec(), upper: head(BuildId(u64::MAX)).to_vec() }
}

/// The build of an entry.
pub(crate) fn build_of(entry: &[u8]) -> Result<BuildId> {
    let id = entry.get(1..).and_then(<[u8]>::first_chunk::<8>).ok_or_else(damaged)?;
    Ok(BuildId(u64::from_be_bytes(*id)))
}

/// Splits an entry into everything up to its key, and the encoded key.
pub(crate) fn split<'a>(entry: &'a [u8], value: &[u8]) -> Result<(&'a [u8], &'a [u8])> {
    let length = <[u8; 2]>::try_from(value).map_err(|_| damaged())?;
    entry.split_at_checked(HEAD_BYTES + usize::from(u16::from_be_bytes(length))).ok_or_else(damaged)
}

/// An entry of the index by version, or a bound among them.
pub(crate) fn of_version(id: BuildId, version: Timestamp, encoded_key: &[u8]) -> Vec<u8> {
    [&head(id)[..], &version.0.to_be_bytes()[..], encoded_key].concat()
}

/// The entry of a record of the write family in the index by version; `None` if the record is no version. An unreadable
/// record gets one, so that its reader finds the damage.
pub(crate) fn of_record(id: BuildId, write_key: &[u8], record: &[u8]) -> Option<Vec<u8>> {
    if WriteRecord::decode(record).is_ok_and(|record| !record.kind.is_version()) {
        return None;
    }
    let (encoded_key, version) = split_version(Family::Write, write_key).ok()?;
    Some(of_version(id, version, encoded_key))
}

/// Splits an entry of the index by version into the version and the encoded key.
pub(crate) fn split_version_entry(entry: &[u8]) -> Result<(Timestamp, &[u8])> {
    let rest = entry.get(HEAD_BYTES..).ok_or_else(damaged)?;
    let (version, key) = rest.split_first_chunk::<VERSION_BYTES>().ok_or_else(damaged)?;
    Ok((Timestamp(u64::from_be_bytes(*version)), key))
}

const fn damaged() -> MvccError {
    MvccError::Damaged { family: FAMILY, detail: "an entry of an index has the wrong length" }
}

/// A version that needs an entry.
pub(crate) struct PutVersion<'a> {
    /// Encoded, without the version.
    key: &'a [u8],
    /// `None` if the value is not to be parsed.
    value: Option<Bytes>,
    short_value: Option<&'a [u8]>,
    /// False for a primary that is written again when it is resolved.
    pub is_final: bool,
}

impl<'a> PutVersion<'a> {
    /// `None` if the record of the write family is no put. `data` reads a record of the data family.
    pub fn of_record(
        write_key: &'a [u8],
        record: &'a [u8],
        data: impl FnOnce(&[u8]) -> Option<Bytes>,
    ) -> Option<Self> {
        let key = &write_key[..write_key.len().saturating_sub(VERSION_BYTES)];
        let Ok(record) = WriteRecord::decode(record) else {
            return Some(Self { key, value: None, short_value: None, is_final: true });
        };
        if record.kind != WriteKind::Put {
            return None;
        }
        let value = match record.short_value {
            Some(_) => None,
            None => data(&[key, &encode_version(record.start_ts)[..]].concat()),
        };
        let value = value.and_then(|record| decode_value(record).ok());
        Some(Self { key, value, short_value: record.short_value, is_final: !record.unresolved })
    }

    /// The size of what was read for it.
    pub fn size_bytes(&self) -> usize {
        self.key.len() + self.bytes().map_or(0, <[u8]>::len)
    }

    fn bytes(&self) -> Option<&[u8]> {
        self.short_value.or(self.value.as_deref())
    }

    /// Makes `entry` its entry in an index, with the head of build 0. Returns the entry's value.
    pub fn encode(&self, index: &Index, entry: &mut Vec<u8>) -> [u8; 2] {
        entry.clear();
        entry.extend_from_slice(&head(BuildId(0)));
        match self.bytes().filter(|bytes| bytes.len() <= PARSED_BYTES_MAX) {
            Some(bytes) => encode_fields(&index.fields, bytes, entry),
            None => entry.push(UNPARSED),
        }
        let length =
            u16::try_from(entry.len() - HEAD_BYTES).expect("few fields, and strings are cut");
        entry.extend_from_slice(self.key);
        length.to_be_bytes()
    }
}

/// Adds the entries that the versions of one batch need.
struct Extension<'a> {
    table: &'a Table,
    engine: &'a dyn Engine,
    batch: &'a WriteBatch,
    /// The batch with the entries so far; `None` before the first one.
    extended: Option<WriteBatch>,
    /// The puts of the batch into the data family, from their first use on.
    long_values: Option<HashMap<&'a [u8], &'a [u8]>>,
    entry: Vec<u8>,
}

/// The batch with the entries of its versions; `None` if it needs none. Also counts what it removes from builds.
pub(crate) fn extend(table: &Table, engine: &dyn Engine, batch: &WriteBatch) -> Option<WriteBatch> {
    let mut extension =
        Extension { table, engine, batch, extended: None, long_values: None, entry: Vec::new() };
    for op in batch.iter() {
        match op {
            BatchOp::Put { family: Family::Write, key, value } => {
                extension.add_by_version(key, value);
                if indexes_of(table, key).next().is_some() {
                    extension.add(key, value);
                }
            }
            BatchOp::Delete { family: Family::Write, key } => count_removal(table, key),
            BatchOp::DeleteSpan { family: Family::Write, start, end } => {
                let bounds = SpanBounds { lower: start.to_vec(), upper: end.to_vec() };
                for build in table.indexes.iter().flat_map(|own| own.overlapping(&bounds)) {
                    build.wear_out();
                }
            }
            _ => {}
        }
    }
    extension.extended
}

/// The secondary indexes of a key.
fn indexes_of<'a>(table: &'a Table, key: &'a [u8]) -> impl Iterator<Item = &'a IndexBuilds> {
    table
        .indexes
        .iter()
        .filter(move |own| !own.index.is_by_version() && key.starts_with(&own.index.encoded_prefix))
}

fn builds_of<'a>(table: &'a Table, key: &'a [u8]) -> impl Iterator<Item = &'a Arc<Build>> {
    indexes_of(table, key).chain(table.by_version()).flat_map(move |own| own.containing(key))
}

fn count_removal(table: &Table, key: &[u8]) {
    for build in builds_of(table, key) {
        build.count_removal();
    }
}

impl Extension<'_> {
    fn add_by_version(&mut self, key: &[u8], record: &[u8]) {
        let (table, batch) = (self.table, self.batch);
        for build in table.by_version().into_iter().flat_map(|own| own.containing(key)) {
            let Some(entry) = of_record(build.id, key, record) else { return };
            self.extended.get_or_insert_with(|| batch.clone()).put(FAMILY, &entry, &VERSION_VALUE);
            // The primary of a transaction is written again when it is resolved.
            let is_final = !WriteRecord::decode(record).is_ok_and(|record| record.unresolved);
            build.count_entries(u64::from(is_final));
        }
    }

    fn add(&mut self, key: &[u8], record: &[u8]) {
        let (table, batch) = (self.table, self.batch);
        let Some(version) = PutVersion::of_record(key, record, |key| self.long_value(key)) else {
            // Garbage collection replaces the version of an unresolved primary by such a record.
            if WriteRecord::decode(record)
                .is_ok_and(|it| it.kind == WriteKind::CommitOnly && it.unresolved)
            {
                count_removal(table, key);
            }
            return;
        };
        let commit_ts = split_version(Family::Write, key).map(|it| it.1).unwrap_or_default();
        for own in indexes_of(table, key) {
            let value = version.encode(&own.index, &mut self.entry);
            for build in own.containing(key) {
                self.entry[..HEAD_BYTES].copy_from_slice(&head(build.id));
                build.runs.stage(&self.entry, commit_ts);
                self.extended.get_or_insert_with(|| batch.clone()).put(FAMILY, &self.entry, &value);
                build.count_entries(u64::from(version.is_final));
            }
        }
    }

    /// A long value is in the batch of its write record, or was written before by a prewrite.
    fn long_value(&mut self, key: &[u8]) -> Option<Bytes> {
        let batch = self.batch;
        let long_values = self.long_values.get_or_insert_with(|| {
            let puts = batch.iter().filter_map(|op| match op {
                BatchOp::Put { family: Family::Data, key, value } => Some((key, value)),
                _ => None,
            });
            puts.collect()
        });
        match long_values.get(key) {
            // The record has one byte more than its value.
            Some(record) if record.len() > PARSED_BYTES_MAX + 1 => None,
            Some(record) => Some(Bytes::copy_from_slice(record)),
            None => self.engine.get(Family::Data, key).ok().flatten(),
        }
    }
}
