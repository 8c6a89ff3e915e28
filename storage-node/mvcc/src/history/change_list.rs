//! The versions and keys of a stretch of a history, in the order of its pages, so that one search serves many pages.
//!
//! A *place* is a version and a key. Invariant: a list names every change of a single key of its spans from the place
//! `start` to before `end`. That stays true, because the history is closed there. It may name others, so a page reads
//! each from its own snapshot, and takes the deletions of spans from there too.

use super::{
    Candidate, HistoryPage, HistoryQuery, OldestChanges, Position, add_deletions, page, scan_spans,
};
use crate::key::{decode_key, split_version};
use crate::{Result, TombstoneSet};
use bytes::Bytes;
use rangedb_engine::{Family, Snapshot};
use rangedb_types::key::is_system_key;
use rangedb_types::{Span, Timestamp};

/// A search may always use this much memory, and never more than the maximum.
const SEARCH_BYTES_MIN: usize = 1 << 20;
const SEARCH_BYTES_MAX: usize = 32 << 20;

type Place<'a> = (Timestamp, &'a [u8]);

/// The first place above a version.
const fn place_after(version: Timestamp) -> Place<'static> {
    (version.next(), &[])
}

fn place_of(position: &Position) -> Place<'_> {
    match &position.from_key {
        Some(key) => (position.after, key.as_slice()),
        None => place_after(position.after),
    }
}

/// A version, and where its key lies in the keys of the list.
#[derive(Clone, Copy, Debug)]
struct ListedChange {
    version: Timestamp,
    key_start: u32,
    key_end: u32,
}

impl ListedChange {
    fn place(self, keys: &[u8]) -> Place<'_> {
        (self.version, &keys[self.key_start as usize..self.key_end as usize])
    }
}

/// The result of a [`ChangeSearch`].
pub struct ChangeList {
    spans: Vec<Span>,
    /// Where the spans of the search's query were cut.
    searched_end: Option<Vec<u8>>,
    start: (Timestamp, Vec<u8>),
    end: (Timestamp, Vec<u8>),
    /// Ordered and distinct once the search has finished.
    changes: Vec<ListedChange>,
    keys: Vec<u8>,
}

impl ChangeList {
    /// The changes among keys of the write family, which may contain other keys and versions.
    pub fn of_keys(written: &[Bytes], query: &HistoryQuery<'_>, bytes_max: usize) -> Result<Self> {
        let mut search = ChangeSearch::new(query, bytes_max);
        for write_key in written {
            let (encoded, version) = split_version(Family::Write, write_key)?;
            if (query.position.after..=query.until).contains(&version) {
                search.add(version, &decode_key(Family::Write, encoded)?);
            }
        }
        Ok(search.finish())
    }

    /// The changes that a scan finds. It may end before the spans do.
    pub fn by_scan(
        snapshot: &dyn Snapshot,
        tombstones: &TombstoneSet,
        query: &HistoryQuery<'_>,
        bytes_max: usize,
    ) -> Result<Self> {
        let mut search = ChangeSearch::new(query, bytes_max);
        if let Some(end) = search.scan(snapshot, tombstones, query.spans, query.records_max)? {
            search.cut_spans(end);
        }
        Ok(search.finish())
    }

    /// The spans of the search's query, unless it [has ended before them](Self::has_cut_spans).
    pub fn spans(&self) -> &[Span] {
        &self.spans
    }

    pub const fn has_cut_spans(&self) -> bool {
        self.searched_end.is_some()
    }

    /// The version at which it begins.
    pub const fn first_version(&self) -> Timestamp {
        self.start.0
    }

    /// True if a page of its spans can begin at this position.
    pub fn contains(&self, position: &Position) -> bool {
        let place = place_of(position);
        place >= (self.start.0, self.start.1.as_slice()) && !self.ends_before(place)
    }

    pub fn size_bytes(&self) -> usize {
        self.changes.len() * size_of::<ListedChange>() + self.keys.len()
    }

    /// Reads a page for the query of the search, or for a later one of [`Self::spans`] whose position the list contains.
    /// If that query goes beyond the list, the last page resumes at its end.
    pub fn page(
        &self,
        snapshot: &dyn Snapshot,
        tombstones: &TombstoneSet,
        query: &HistoryQuery<'_>,
    ) -> Result<HistoryPage> {
        let searched_end = self.searched_end.clone().filter(|_| self.spans != query.spans);
        let query = HistoryQuery { spans: &self.spans, ..*query };
        let candidate =
            |(version, key): Place<'_>| Candidate { version, key: key.to_vec(), end: None };
        let end = (self.end.0, self.end.1.as_slice());
        let left_out = (end < place_after(query.until)).then(|| candidate(end));
        let mut oldest = OldestChanges { left_out, ..OldestChanges::default() };
        add_deletions(tombstones, &query, &mut oldest);
        let OldestChanges { kept, left_out } = oldest;
        let mut deletions = kept.into_iter().peekable();
        let mut versions = self.changes[self.count_before(place_of(query.position))..]
            .iter()
            .map(|change| candidate(change.place(&self.keys)))
            .take_while(|it| it.version <= query.until)
            .take_while(|it| left_out.as_ref().is_none_or(|end| it < end))
            .peekable();
        let candidates = std::iter::from_fn(|| {
            let deletion = deletions.next_if(|it| versions.peek().is_none_or(|next| it < next));
            deletion.or_else(|| versions.next())
        });
        let page = page(snapshot, tombstones, &query, candidates, left_out.as_ref())?;
        Ok(HistoryPage { searched_end, ..page })
    }

    /// If the list exceeds `bytes_max`, drops the changes before a position that it contains, and then the newest.
    pub fn shrink(&mut self, position: &Position, bytes_max: usize) {
        if self.size_bytes() > bytes_max {
            let (version, key) = place_of(position);
            let passed = self.count_before((version, key));
            self.changes.drain(..passed);
            self.start = (version, key.to_vec());
            self.keep_oldest(bytes_max);
        }
    }

    fn ends_before(&self, place: Place<'_>) -> bool {
        place >= (self.end.0, self.end.1.as_slice())
    }

    fn count_before(&self, place: Place<'_>) -> usize {
        self.changes.partition_point(|change| change.place(&self.keys) < place)
    }

    fn push(&mut self, (version, key): Place<'_>) {
        let offset = |keys: &[u8]| u32::try_from(keys.len()).expect("a list has a few megabytes");
        let key_start = offset(&self.keys);
        self.keys.extend_from_slice(key);
        self.changes.push(ListedChange { version, key_start, key_end: offset(&self.keys) });
    }

    /// Orders the changes, and keeps those that fit, but at least one.
    fn keep_oldest(&mut self, bytes_max: usize) {
        let mut changes = std::mem::take(&mut self.changes);
        let keys = std::mem::take(&mut self.keys);
        changes.sort_unstable_by(|a, b| a.place(&keys).cmp(&b.place(&keys)));
        changes.dedup_by(|a, b| a.place(&keys) == b.place(&keys));
        for change in changes {
            let (version, key) = change.place(&keys);
            if self.ends_before((version, key)) {
                break;
            }
            let bytes = self.size_bytes() + size_of::<ListedChange>() + key.len();
            if bytes > bytes_max && !self.changes.is_empty() {
                self.end = (version, key.to_vec());
                break;
            }
            self.push((version, key));
        }
        self.changes.shrink_to_fit();
        self.keys.shrink_to_fit();
    }
}

/// Collects the changes of a query in any order, also repeatedly. If they exceed its memory, the list ends earlier.
pub struct ChangeSearch<'a> {
    query: HistoryQuery<'a>,
    list: ChangeList,
    bytes_max: usize,
}

impl<'a> ChangeSearch<'a> {
    pub fn new(query: &HistoryQuery<'a>, bytes_max: usize) -> Self {
        let owned = |(version, key): Place<'_>| (version, key.to_vec());
        let list = ChangeList {
            spans: query.spans.to_vec(),
            searched_end: None,
            start: owned(place_of(query.position)),
            end: owned(place_after(query.until)),
            changes: Vec::new(),
            keys: Vec::new(),
        };
        Self { query: *query, list, bytes_max: bytes_max.clamp(SEARCH_BYTES_MIN, SEARCH_BYTES_MAX) }
    }

    /// The spans that are searched.
    pub fn spans(&self) -> &[Span] {
        &self.list.spans
    }

    /// Adds a change if it belongs to the list. False if its key lies outside the spans.
    pub fn add(&mut self, version: Timestamp, key: &[u8]) -> bool {
        let query = HistoryQuery { spans: &self.list.spans, ..self.query };
        if !query.asks_for(key) || is_system_key(key) {
            return false;
        }
        if query.includes(version, key) && !self.ends_before(version, key) {
            self.list.push((version, key));
            // A quarter is freed at a time, so that a full list is rarely sorted.
            if self.list.size_bytes() > self.bytes_max {
                self.list.keep_oldest(self.bytes_max / 4 * 3);
            }
        }
        true
    }

    /// Adds the changes of some of the spans. If that takes too many records or too long, returns the first key that was
    /// not scanned.
    pub fn scan(
        &mut self,
        snapshot: &dyn Snapshot,
        tombstones: &TombstoneSet,
        spans: &[Span],
        records_max: usize,
    ) -> Result<Option<Vec<u8>>> {
        let query = HistoryQuery { spans, records_max, ..self.query };
        scan_spans(snapshot, tombstones, &query, |version, key| {
            self.add(version, key);
        })
    }

    /// Leaves the keys from `end` on to another search. None of their changes may have been added.
    pub fn cut_spans(&mut self, end: Vec<u8>) {
        let searched = Span { start: Vec::new(), end };
        self.list.spans = self.list.spans.iter().filter_map(|it| it.intersect(&searched)).collect();
        self.list.searched_end = Some(searched.end);
    }

    /// Leaves this change and all later ones to another search.
    pub fn end_before(&mut self, version: Timestamp, key: &[u8]) {
        if !self.ends_before(version, key) {
            self.list.end = (version, key.to_vec());
        }
    }

    /// True if the list needs neither this change nor later ones.
    pub fn ends_before(&self, version: Timestamp, key: &[u8]) -> bool {
        self.list.ends_before((version, key))
    }

    pub fn finish(mut self) -> ChangeList {
        self.list.keep_oldest(self.bytes_max);
        self.list
    }
}
