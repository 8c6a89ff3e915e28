//! Cursors, by which a query continues its result after its `LIMIT`.
//!
//! A cursor is base64url of a format number, the version, a [`Position`], and a checksum of these and of the query.
//! It needs no signature: it selects only a version and rows that its caller could also ask for.

use crate::framing::take_array;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rangedb_types::Timestamp;
use rangedb_types::key::next_key;

/// The checksum covers the whole query. Storage nodes get this format.
pub(crate) const SAME_LIMIT: u8 = 1;
/// The checksum omits `LIMIT` and `OFFSET`. Callers get this format.
pub(crate) const ANY_LIMIT: u8 = 2;
/// A row with a longer sort key is passed by counting, so that a cursor stays small.
const SORT_KEY_BYTES_MAX: usize = 32 << 10;
const CURSOR_BYTES_MAX: usize = 48 << 10;

/// Why a cursor is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cursor is damaged or belongs to another query; pass it unchanged, with the same text and parameters"
)]
pub struct CursorError;

/// A place in a result: after `skip` of the rows that begin at `from`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Position {
    /// A key for a result in key order, and otherwise a sort key.
    pub from: Vec<u8>,
    pub skip: u64,
}

impl Position {
    /// Moves past the next sorted row.
    pub fn pass(&mut self, sort_key: &[u8]) {
        if sort_key.len() <= SORT_KEY_BYTES_MAX {
            *self = Self { from: next_key(sort_key), skip: 0 };
        } else {
            self.skip += 1;
        }
    }
}

/// Which part of its result a query returns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Paging {
    /// Of the text and the parameters.
    query_checksum: u32,
    /// Of the text before `LIMIT` and `OFFSET`, and of the parameters that it uses.
    selection_checksum: u32,
    /// Both are empty for the first part.
    pub cursor: String,
    pub from: Vec<u8>,
}

pub(crate) fn checksum_of<'a>(sql: &'a str, parameters: impl Iterator<Item = &'a String>) -> u32 {
    let mut checksum = crc32fast::Hasher::new();
    for text in parameters.map(String::as_str).chain([sql]) {
        checksum.update(text.as_bytes());
        checksum.update(&[0]);
    }
    checksum.finalize()
}

impl Paging {
    pub fn new(sql: &str, parameters: &[String], selection_checksum: u32) -> Self {
        let query_checksum = checksum_of(sql, parameters.iter());
        Self { query_checksum, selection_checksum, ..Self::default() }
    }

    /// True if a row with this sort key lies before the cursor.
    pub fn has_passed(&self, sort_key: &[u8]) -> bool {
        sort_key < &self.from[..]
    }

    pub fn encode(&self, format: u8, version: Timestamp, position: &Position) -> String {
        let (version, skip) = (version.0.to_be_bytes(), position.skip.to_be_bytes());
        let mut bytes = [&[format][..], &version, &skip, &position.from].concat();
        bytes.extend(self.checksum(format, &bytes));
        URL_SAFE_NO_PAD.encode(bytes)
    }

    pub fn decode(&self, cursor: &str) -> Option<(Timestamp, Position)> {
        let cursor = Some(cursor).filter(|it| it.len() <= CURSOR_BYTES_MAX)?;
        let bytes = URL_SAFE_NO_PAD.decode(cursor).ok()?;
        let (content, checksum) = bytes.split_last_chunk::<4>()?;
        let (&format, mut rest) =
            content.split_first().filter(|it| [SAME_LIMIT, ANY_LIMIT].contains(it.0))?;
        let version = Timestamp(u64::from_be_bytes(take_array(&mut rest)?));
        let skip = u64::from_be_bytes(take_array(&mut rest)?);
        (*checksum == self.checksum(format, content) && !version.is_zero())
            .then(|| (version, Position { from: rest.to_vec(), skip }))
    }

    fn checksum(&self, format: u8, content: &[u8]) -> [u8; 4] {
        let initial =
            if format == ANY_LIMIT { self.selection_checksum } else { self.query_checksum };
        let mut checksum = crc32fast::Hasher::new_with_initial(initial);
        checksum.update(content);
        checksum.finalize().to_be_bytes()
    }
}
