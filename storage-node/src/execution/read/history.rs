//! Reads the history of spans: the changes between two versions.
//!
//! A history is a read at its last version: the range is closed there, writes in flight are awaited, and the read fails
//! at an intent that may still become a version. So a history is complete, and no change is added to it later.

#[cfg(test)]
mod counted;
#[cfg(test)]
mod tests;

use super::intent_wait::waiting_for_intents;
use super::reader::{ReadAt, Reader};
use super::view::RangeSnapshot;
use super::{ReadSource, metrics};
use crate::execution::error::RequestError;
use crate::execution::state::RangeMetadata;
use crate::execution::state::{ExecutionStates, ListOwner};
use bytes::Bytes;
use rangedb_mvcc::erasure;
use rangedb_mvcc::history::{
    ChangeList, HistoryPage, HistoryQuery, Position, check_settled, history_of_keys,
};
use rangedb_mvcc::state::{AppliedState, HistoryFloor, RangeRecord as _};
use rangedb_types::{RangeId, Span, Timestamp, planted};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of records that the scan for one page visits. The caller requests the remaining keys with the next
/// page.
const RECORDS_MAX: usize = 256 << 10;
/// If the log names more keys, their list is kept. Otherwise each page searches the log, and so the last one advances the
/// reader's cursor.
const UNLISTED_KEYS_MAX: usize = 4_096;

/// Selects the changes of a history. The history ends at the version of the read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryOptions {
    /// Disjoint, in key order.
    pub spans: Vec<Span>,
    pub position: Position,
    pub previous_values: bool,
    pub bytes_max: usize,
    pub log: Option<LogCursor>,
}

/// Where to search the Raft log for changes: all versions above the reader's position were written after `index`. Only
/// valid for this range with these bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogCursor {
    pub range_id: RangeId,
    pub bounds_version: u64,
    pub index: u64,
}

/// A page of changes, and the Raft log index after which the caller's next request can search for newer changes; zero
/// if no such index is known.
pub type HistoryResult = Result<(HistoryPage, u64), RequestError>;

impl Reader {
    /// Reads a page of the history.
    pub async fn history(
        &self,
        source: &ReadSource,
        states: Arc<ExecutionStates>,
        options: HistoryOptions,
        at: ReadAt,
        deadline: Instant,
    ) -> HistoryResult {
        self.await_version(source, &at, None, deadline).await?;
        if let Some(target) = source.leader().filter(|_| !planted!("read-overtakes-write")) {
            target.state().timestamp_gate.assert_closed(target.term(), at.version);
        }
        waiting_for_intents(at.waits_on(source), deadline, || {
            let (states, options, at) = (Arc::clone(&states), options.clone(), at.clone());
            let (pool, version) = (&self.pool, at.version);
            self.read_closed(pool, source, version, deadline, move |view, source, range| {
                read_history(view, source, &states, range, options, &at, deadline)
            })
        })
        .await
    }
}

/// Reads one page of changes from a snapshot that is complete up to `at.version`. Blocks on the engine and on the log.
fn read_history(
    stored: &RangeSnapshot,
    source: &ReadSource,
    states: &ExecutionStates,
    range: &Span,
    options: HistoryOptions,
    at: &ReadAt,
    deadline: Instant,
) -> HistoryResult {
    let HistoryOptions { spans, position, previous_values, bytes_max, log } = options;
    let (replica, mut view) = (source.replica(), stored);
    let (snapshot, tombstones) = (&*view.snapshot, &view.metadata.tombstones);
    if let Some(HistoryFloor(oldest)) = HistoryFloor::load(snapshot, replica.range_id())?
        && position.after < oldest
    {
        return Err(RequestError::TooOld { oldest });
    }
    let applied = AppliedState::load(snapshot, replica.range_id())?.unwrap_or_default();
    let spans: Vec<Span> = spans.iter().filter_map(|span| range.intersect(span)).collect();
    // If the range has no version above the reader's position, garbage collection cannot have removed a change that the
    // reader needs, however old the position is.
    let has_newer = applied.max_version > position.after || position.from_key.is_some();
    let may_have_gaps = has_newer && !planted!("resumed-watch-misses-delete");
    let safe_points = &view.metadata.safe_points;
    // Garbage collection may have removed a change after the position.
    let with_erased;
    if may_have_gaps && last_complete(&position) < safe_points.newest_discarded(&spans) {
        // A reader that continues at `max_version` is told of no gap, so it must have got the deletions by then.
        let until = at.version.min(applied.max_version);
        with_erased = with_erased_spans(view, &spans, (&position, until), at.accepts_erased)?;
        view = &with_erased;
    }
    let (applied, has_later) = (applied.index, applied.max_version > at.version);
    check_settled(snapshot, tombstones, &spans, &at.context())?;
    if !has_newer {
        return Ok((HistoryPage::default(), applied));
    }
    let query = HistoryQuery {
        spans: &spans,
        position: &position,
        until: at.version,
        previous_values,
        bytes_max,
        records_max: RECORDS_MAX,
        time_left: &|| deadline.saturating_duration_since(Instant::now()),
    };
    let (page, next) = find_changes(view, source, states, &query, log, applied)?;
    // Garbage collection may have removed the previous value of a change at or below the safe point.
    if let Some(oldest) = page.changes.first().filter(|_| may_have_gaps && previous_values) {
        view.check_read(oldest.version.prev(), &[], &spans, at.accepts_erased)?;
    }
    // If the range has no later version yet, all of them will follow in the log. So a scan yields a cursor, too.
    Ok((page, if has_later { next } else { next.max(applied) }))
}

/// For a reader that has missed removed changes: the snapshot with deletions in their place. Fails with `TooOld` unless
/// they all belong to erased spans.
fn with_erased_spans(
    view: &RangeSnapshot,
    spans: &[Span],
    (position, until): (&Position, Timestamp),
    accepts_erased: bool,
) -> Result<RangeSnapshot, RequestError> {
    let RangeMetadata { fences, tombstones, safe_points } = &*view.metadata;
    if !accepts_erased {
        return Err(RequestError::TooOld { oldest: safe_points.of_spans(spans) });
    }
    if last_complete(position) < safe_points.newest_discarded_unerased(spans) {
        return Err(RequestError::TooOld { oldest: safe_points.of_unerased(spans) });
    }
    let all = erasure::with_erased_spans(tombstones, safe_points, spans, (position, until));
    let Some(tombstones) = all else { return Ok(view.clone()) };
    let metadata =
        RangeMetadata { fences: fences.clone(), tombstones, safe_points: safe_points.clone() };
    Ok(RangeSnapshot { snapshot: Arc::clone(&view.snapshot), metadata: Arc::new(metadata) })
}

/// The version up to which the reader has all changes. A position in the middle of a version still needs the rest of it.
fn last_complete(position: &Position) -> Timestamp {
    if position.from_key.is_some() { position.after.prev() } else { position.after }
}

/// Continues in the list of an earlier page. Without one, searches the log up to the `applied` index, from the reader's
/// cursor or else from a place that the replica knows. If neither is possible, searches the engine.
fn find_changes(
    view: &RangeSnapshot,
    source: &ReadSource,
    states: &ExecutionStates,
    query: &HistoryQuery<'_>,
    log: Option<LogCursor>,
    applied: u64,
) -> HistoryResult {
    let (replica, bounds_version) = (source.replica(), source.bounds_version());
    let (range_id, replica_id) = (replica.range_id(), replica.replica_id());
    let pages = Pages { view, states, owner: ListOwner { range_id, replica_id, bounds_version } };
    let log = log.filter(|log| (log.range_id, log.bounds_version) == (range_id, bounds_version));
    if let Some(found) = pages.take_list(query) {
        return Ok((pages.read(found, query)?, log.map_or(0, |log| log.index)));
    }
    let mut written = log.and_then(|log| {
        let written = replica.written_keys(log.index, applied, query.until)?;
        Some((written, Some(log.index)))
    });
    if written.is_none()
        && let Some(search) = replica.log_search(last_complete(query.position), applied)
    {
        // The log has the writes of the whole range, so a span with few records, or with an index, is cheaper to search.
        let records_max = search.cost_records().min(query.records_max);
        let found = pages.search_engine(&HistoryQuery { records_max, ..*query })?;
        if !found.list.has_cut_spans() {
            return Ok((pages.read(found, query)?, 0));
        }
        written = search.run(query.until);
    }
    if let Some((written, after)) = written {
        let page = pages.read_written(&written.keys, query)?;
        // The next request must resume before the first log entry with a version above `query.until`, because this page
        // omits such versions.
        let first_above = written.first_above.filter(|_| !planted!("watch-skips-newer-entries"));
        let next = first_above.map_or(applied, |index| index - 1);
        return Ok((page, after.map_or(0, |after| next.max(after))));
    }
    Ok((pages.read(pages.search_engine(query)?, query)?, 0))
}

/// A list of changes, and the label of [`metrics::HISTORIES`] for its page.
struct FoundList {
    list: ChangeList,
    by: &'static str,
}

/// Makes the pages of one snapshot from lists of changes.
struct Pages<'a> {
    view: &'a RangeSnapshot,
    states: &'a ExecutionStates,
    owner: ListOwner,
}

impl Pages<'_> {
    fn take_list(&self, query: &HistoryQuery<'_>) -> Option<FoundList> {
        let list = self.states.change_lists.take(self.owner, query)?;
        Some(FoundList { list, by: "list" })
    }

    fn search_engine(&self, query: &HistoryQuery<'_>) -> Result<FoundList, RequestError> {
        let (snapshot, tombstones) = (&*self.view.snapshot, &self.view.metadata.tombstones);
        let bytes_max = self.states.change_lists.allowance();
        let (list, is_indexed) =
            self.states.indexes.list_changes(snapshot, tombstones, query, bytes_max)?;
        Ok(FoundList { list, by: if is_indexed { "index" } else { "scan" } })
    }

    /// Reads a page from the keys that the log names.
    fn read_written(
        &self,
        written: &[Bytes],
        query: &HistoryQuery<'_>,
    ) -> Result<HistoryPage, RequestError> {
        if written.len() > UNLISTED_KEYS_MAX {
            let list = ChangeList::of_keys(written, query, self.states.change_lists.allowance())?;
            return self.read(FoundList { list, by: "log" }, query);
        }
        metrics::HISTORIES.with_label_values(&["log"]).inc();
        Ok(history_of_keys(&*self.view.snapshot, &self.view.metadata.tombstones, written, query)?)
    }

    /// Reads a page, and keeps the list for the next one.
    fn read(
        &self,
        FoundList { list, by }: FoundList,
        query: &HistoryQuery<'_>,
    ) -> Result<HistoryPage, RequestError> {
        metrics::HISTORIES.with_label_values(&[by]).inc();
        let page = list.page(&*self.view.snapshot, &self.view.metadata.tombstones, query)?;
        self.states.change_lists.keep(self.owner, list, query, &page);
        Ok(page)
    }
}
