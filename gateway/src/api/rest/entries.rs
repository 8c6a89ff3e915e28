//! Writes the pages of a range read as JSON.
//!
//! A list is one page with a cursor, a stream of lines, or only a number.
//!
//! Invariants: memory for the text of a page is reserved before it is made; a stream that does not end with `end` or
//! `error` was cut off.

use super::answer;
use super::decode::BASE64_URL;
use super::json::entry_json;
use super::problem::{Document, Problem};
use crate::api::cursors::Cursors;
use axum::response::Response;
use base64::Engine as _;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_gateway_core::errors::Failure;
use rangedb_json::{CountJson, ENTRY_BYTES, EntryJson, VersionNumber, string_bytes_max};
use rangedb_proto::v1::{KeyValueEntry, RangeRequest, RangeResponse};
use rangedb_service::calls::{CallMemory, ResponseReservation};
use rangedb_types::key::next_key;
use serde::Serialize;
use tonic::Status;
use utoipa::ToSchema;

/// The type of a stream of lines.
pub const LINES_TYPE: &str = "application/x-ndjson";
/// A page ends after this many bytes of keys and values, if it has not enough entries before.
const PAGE_BYTES: usize = 1 << 20;

/// The pages that the service returns.
pub struct Pages {
    /// What was asked for.
    pub range: RangeRequest,
    pub pages: BoxStream<'static, Result<RangeResponse, Status>>,
    /// The memory of the pages that have arrived.
    pub received: ResponseReservation,
    pub memory: CallMemory,
}

/// Where the next page continues: after this key, at the version of the first page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    pub version: u64,
    pub last_key: Bytes,
}

impl Cursor {
    pub fn encode(&self) -> String {
        BASE64_URL.encode([&self.version.to_be_bytes()[..], &self.last_key[..]].concat())
    }

    pub fn decode(text: &str) -> Result<Self, Failure> {
        let bytes = BASE64_URL.decode(text).ok().map(Bytes::from);
        let cursor = bytes.and_then(|bytes| {
            let version = u64::from_be_bytes(*bytes.first_chunk()?);
            Some(Self { version, last_key: bytes.slice(size_of::<u64>()..) })
        });
        cursor
            .filter(|cursor| cursor.version > 0 && !cursor.last_key.is_empty())
            .ok_or_else(|| Failure::invalid("cursor", "send the cursor of the last page, or none"))
    }
}

/// Entries in the order of their keys. All pages of a list show the snapshot of `version`.
#[derive(Serialize, ToSchema)]
#[schema(as = Page)]
pub struct PageJson<'a> {
    entries: Vec<EntryJson<'a>>,
    version: VersionNumber,
    /// For the next page; missing on the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    cursor: Option<String>,
}

/// A page, or with `count` the number of keys.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = ListResult)]
pub enum ListJson<'a> {
    Page(PageJson<'a>),
    Count(CountJson),
}

/// A line of a stream. The last one has `end` or `error`; a stream without either was cut off.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = Line)]
pub enum LineJson<'a> {
    Entry(EntryJson<'a>),
    End { end: bool },
    Error { error: &'a Document },
}

impl Pages {
    /// One page with at most `entries_max` entries. The service must have been asked for one more, which shows whether
    /// there is another page.
    pub async fn into_page(
        mut self,
        entries_max: usize,
        cursors: &Cursors,
    ) -> Result<Response, Problem> {
        let (mut entries, mut version, mut bytes) = (Vec::new(), 0, 0);
        // The service ends after the entry that shows whether there is another page. A call whose end is not read counts
        // as cancelled.
        while bytes < PAGE_BYTES {
            let Some(page) = self.pages.next().await.transpose()? else { break };
            version = page.version;
            bytes += page.entries.iter().map(|it| it.key.len() + it.value.len()).sum::<usize>();
            entries.extend(page.entries);
        }
        let is_cut = entries.len() > entries_max || bytes >= PAGE_BYTES;
        entries.truncate(entries_max);
        let last = entries.last().filter(|last| is_cut && !self.is_last(&last.key));
        let cursor = match last.map(|last| Cursor { version, last_key: last.key.clone() }) {
            Some(cursor) => Some(cursors.seal(cursor.encode()).await?),
            None => None,
        };
        let length =
            ENTRY_BYTES + cursor.as_ref().map_or(0, String::len) + text_bytes_max(&entries);
        let page = PageJson {
            entries: entries.iter().map(|entry| entry_json(entry, self.range.keys_only)).collect(),
            version: VersionNumber(version),
            cursor,
        };
        answer::document(&ListJson::Page(page), length, &self.memory).await
    }

    /// The number of entries. The service must have been asked for nothing else.
    pub async fn into_count(mut self) -> Result<Response, Problem> {
        let mut counted = CountJson { count: 0, version: None };
        while let Some(page) = self.pages.next().await.transpose()? {
            counted = CountJson { count: page.count, version: Some(VersionNumber(page.version)) };
        }
        Ok(answer::short(&ListJson::Count(counted)))
    }

    /// All entries, one a line.
    pub fn into_lines(self) -> Response {
        let sent = ResponseReservation::of_stream();
        let state = Some((self, sent.clone()));
        let lines = stream::unfold(state, |state| async move {
            let (mut pages, sent) = state?;
            let mut last = Vec::new();
            match pages.next_lines(&sent).await {
                Ok(Some(lines)) => return Some((lines, Some((pages, sent)))),
                Ok(None) => answer::write_line(&mut last, &LineJson::End { end: true }),
                Err(problem) => {
                    answer::write_line(&mut last, &LineJson::Error { error: problem.document() })
                }
            }
            Some((last, None))
        });
        answer::stream(LINES_TYPE, lines, sent)
    }

    /// The lines of the next page; `None` after the last one.
    async fn next_lines(&mut self, sent: &ResponseReservation) -> Result<Option<Vec<u8>>, Problem> {
        let Some(page) = self.pages.next().await.transpose()? else { return Ok(None) };
        let length = text_bytes_max(&page.entries);
        let reservation = answer::reserve(&self.memory, length).await?;
        let mut text = Vec::with_capacity(length);
        for entry in &page.entries {
            answer::write_line(
                &mut text,
                &LineJson::Entry(entry_json(entry, self.range.keys_only)),
            );
        }
        drop((page, self.received.take()));
        sent.add(reservation);
        Ok(Some(text))
    }

    /// True if no key can follow this one.
    fn is_last(&self, key: &Bytes) -> bool {
        let RangeRequest { start, end, reverse, .. } = &self.range;
        if *reverse { key == start } else { next_key(key) == *end }
    }
}

/// The maximum length of the entries as JSON.
pub fn text_bytes_max(entries: &[KeyValueEntry]) -> usize {
    let entry = |entry: &KeyValueEntry| {
        ENTRY_BYTES + string_bytes_max(&entry.key) + string_bytes_max(&entry.value)
    };
    entries.iter().map(entry).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_survives_its_text() {
        let cursor = Cursor { version: 1 << 60, last_key: Bytes::from_static(b"a\xff") };
        assert_eq!(Cursor::decode(&cursor.encode()).unwrap(), cursor);
        for text in ["", "abc", "%", &BASE64_URL.encode([0; 9]), &BASE64_URL.encode([1; 8])] {
            assert!(Cursor::decode(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_length_of_a_text_is_not_underestimated() {
        let entry = KeyValueEntry {
            key: Bytes::from_static(b"\xff"),
            value: Bytes::from_static(b"\xff"),
            version: u64::MAX,
            ttl_ms: u64::MAX,
            is_prefix: false,
        };
        let mut line = Vec::new();
        answer::write_line(&mut line, &LineJson::Entry(entry_json(&entry, false)));
        assert!(line.len() <= text_bytes_max(std::slice::from_ref(&entry)));
    }
}
