//! Reads the history of spans: the changes between two versions.
//!
//! A history is a read at its last version: the range is closed there, writes in flight are awaited, and the read fails
//! at an intent that may still become a version. So a history is complete, and no change is added to it later.

use super::intent_wait::waiting_for_intents;
use super::reader::{ReadAt, Reader};
use super::view::RangeSnapshot;
use super::{ReadSource, metrics};
use crate::execution::error::RequestError;
use rangedb_mvcc::history::{
    HistoryPage, HistoryQuery, Position, check_settled, history_by_scan, history_of_keys,
};
use rangedb_mvcc::state::{AppliedState, HistoryFloor, RangeRecord as _};
use rangedb_types::{RangeId, Span, Timestamp, planted};
use tokio::time::Instant;

/// Maximum number of records that the scan for one page visits. The caller requests the remaining keys with the next
/// page.
const RECORDS_MAX: usize = 256 << 10;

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
        options: HistoryOptions,
        at: ReadAt,
        deadline: Instant,
    ) -> HistoryResult {
        self.await_version(source, &at, None, deadline).await?;
        if let Some(target) = source.leader().filter(|_| !planted!("read-overtakes-write")) {
            target.state().timestamp_gate.assert_closed(target.term(), at.version);
        }
        waiting_for_intents(at.waits_on(source), deadline, || {
            let (options, at) = (options.clone(), at.clone());
            let (pool, version) = (&self.pool, at.version);
            self.read_closed(pool, source, version, deadline, move |view, source, range| {
                read_history(view, source, range, options, &at, deadline)
            })
        })
        .await
    }
}

/// Reads one page of changes from a snapshot that is complete up to `at.version`. Blocks on the engine and on the log.
fn read_history(
    view: &RangeSnapshot,
    source: &ReadSource,
    range: &Span,
    options: HistoryOptions,
    at: &ReadAt,
    deadline: Instant,
) -> HistoryResult {
    let HistoryOptions { spans, position, previous_values, bytes_max, log } = options;
    let replica = source.replica();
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
    if may_have_gaps && last_complete(&position) < safe_points.newest_discarded(&spans) {
        return Err(RequestError::TooOld { oldest: safe_points.of_spans(&spans) });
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
    let (page, next) = find_changes(view, source, &query, log, applied)?;
    // Garbage collection may have removed the previous value of a change at or below the safe point.
    if let Some(oldest) = page.changes.first().filter(|_| may_have_gaps && previous_values) {
        view.check_version(oldest.version.prev(), &[], &spans)?;
    }
    // If the range has no later version yet, all of them will follow in the log. So a scan yields a cursor, too.
    Ok((page, if has_later { next } else { next.max(applied) }))
}

/// The version up to which the reader has all changes. A position in the middle of a version still needs the rest of it.
fn last_complete(position: &Position) -> Timestamp {
    if position.from_key.is_some() { position.after.prev() } else { position.after }
}

/// Searches the log up to the `applied` index, from the reader's cursor or else from a place that the replica knows. If
/// neither is possible, scans the spans.
fn find_changes(
    view: &RangeSnapshot,
    source: &ReadSource,
    query: &HistoryQuery<'_>,
    log: Option<LogCursor>,
    applied: u64,
) -> HistoryResult {
    let (replica, bounds_version) = (source.replica(), source.bounds_version());
    let (snapshot, tombstones) = (&*view.snapshot, &view.metadata.tombstones);
    let is_valid = |log: &LogCursor| {
        (log.range_id, log.bounds_version) == (replica.range_id(), bounds_version)
    };
    let mut written = log.filter(is_valid).and_then(|log| {
        let written = replica.written_keys(log.index, applied, query.until)?;
        Some((written, Some(log.index)))
    });
    if written.is_none()
        && let Some(search) = replica.log_search(last_complete(query.position), applied)
    {
        // The log has the writes of the whole range, so a span with few records is cheaper to scan.
        let records_max = search.cost_records().min(query.records_max);
        let page = history_by_scan(snapshot, tombstones, &HistoryQuery { records_max, ..*query })?;
        if page.searched_end.is_none() {
            metrics::HISTORIES.with_label_values(&["scan"]).inc();
            return Ok((page, 0));
        }
        written = search.run(query.until);
    }
    if let Some((written, after)) = written {
        metrics::HISTORIES.with_label_values(&["log"]).inc();
        let page = history_of_keys(snapshot, tombstones, &written.keys, query)?;
        // The next request must resume before the first log entry with a version above `query.until`, because this page
        // omits such versions.
        let first_above = written.first_above.filter(|_| !planted!("watch-skips-newer-entries"));
        let next = first_above.map_or(applied, |index| index - 1);
        return Ok((page, after.map_or(0, |after| next.max(after))));
    }
    metrics::HISTORIES.with_label_values(&["scan"]).inc();
    Ok((history_by_scan(snapshot, tombstones, query)?, 0))
}
