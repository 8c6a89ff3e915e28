//! Reads the changes of a span that may lie in several ranges, in the order of their versions.
//!
//! The span is divided into parts, usually one for each range, which are read page by page and advance independently. A
//! change is buffered until every part has reached its version. For example, if two parts have reached the versions 7
//! and 9, the changes up to 7 are returned, and a change at 8 waits for the first part.
//!
//! A node finds changes cheaply in its Raft log if the request has a [`LogCursor`]. Otherwise the node scans the span.
//!
//! Invariant: the changes that are returned are complete up to the returned version.

#[cfg(test)]
mod tests;

use crate::dispatch::{Dispatcher, Execution, Operation, ReadOptions, ReadPolicy};
use crate::errors::Failure;
use crate::routing::{KeyPosition, Route};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_change::Kind;
use rangedb_proto::internal::v1::{NodeChange, NodeHistory, NodeHistoryResult, transaction_step};
use rangedb_types::{RangeDescriptor, RangeId, Span, Timestamp, planted, reaches};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Ranges that are asked at the same time.
const CONCURRENT_MAX: usize = 16;
/// Up to this many parts are read directly. With more parts, one extra round trip first asks the nodes which ranges
/// have changed.
const FEW_PARTS: usize = 3;
/// Time limit for each request of a history reader to a range or to the oracle. After a timeout, the reader's caller
/// tries again.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The parts share the page size of the reader, but each may return at least this many bytes.
const PART_BYTES_MIN: u64 = 64 << 10;

/// The index from which a node searches a range's Raft log instead of scanning the keys. All changes that the part has
/// not read yet were written after this index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LogCursor {
    range_id: RangeId,
    /// The range's `epoch.version`. A split or merge invalidates the cursor, because it brings changes that are not in
    /// this log.
    bounds_version: u64,
    index: u64,
}

impl LogCursor {
    fn new(range: &RangeDescriptor, index: u64) -> Self {
        Self { range_id: range.range_id, bounds_version: range.epoch.version, index }
    }

    /// True if both cursors belong to the same range with the same bounds, so that their indexes are comparable.
    fn continues(&self, other: &Self) -> bool {
        (self.range_id, self.bounds_version) == (other.range_id, other.bounds_version)
    }
}

/// Where the next page of a part's history begins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct HistoryPosition {
    /// The changes above this version are still to be read.
    after: Timestamp,
    /// Set if a page ended within the version `after`: its changes from this key on are still to be read, too.
    from_key: Option<Bytes>,
}

/// The part of the span that lies in one range. A range with very many versions has several parts at first.
#[derive(Debug)]
struct Part {
    span: Span,
    position: HistoryPosition,
    /// The version up to which this part of the span was read completely. Each change up to there was either returned
    /// to the caller or is buffered in `changes`.
    reached: Timestamp,
    log: Option<LogCursor>,
    /// A position in the range's Raft log, and a timestamp that was fetched after that position was applied. All
    /// changes above the timestamp lie after the position, so the position can become `log` once `reached` gets to the
    /// timestamp.
    next_log: Option<(LogCursor, Timestamp)>,
    /// Changes that are held back until all other parts have reached their versions.
    changes: VecDeque<NodeChange>,
}

/// Reads the history of a span, version by version.
pub struct HistoryReader {
    dispatcher: Arc<Dispatcher>,
    span: Span,
    /// The parts that together cover `span`, in key order.
    parts: Vec<Part>,
    /// The budget in bytes for one round of reads, which is divided among the ranges. Very many ranges exceed the
    /// budget, because each gets at least [`PART_BYTES_MIN`].
    page_bytes: u64,
    /// True if the reader keeps following new changes. It then fetches a log index before it scans a part, so that
    /// later reads can use the log.
    follows: bool,
    has_read: bool,
    /// False for the readers of jobs and links, which may read keys that a restore or a rewind has closed.
    is_of_watch: bool,
}

/// Which changes a read of the history returns, and which replicas may answer it.
#[derive(Clone, Copy)]
pub struct HistoryFilter<'a> {
    /// The spans whose changes are wanted: disjoint, and in key order.
    pub spans: &'a [Span],
    pub previous_values: bool,
    pub policy: ReadPolicy,
}

impl HistoryReader {
    /// A reader of the changes above `after`. `follows`: the reader will be used repeatedly, for ever newer versions.
    pub fn new(
        dispatcher: Arc<Dispatcher>,
        span: Span,
        after: Timestamp,
        page_bytes: u64,
        follows: bool,
    ) -> Self {
        let position = HistoryPosition { after, from_key: None };
        let part = Part {
            span: span.clone(),
            position,
            reached: after,
            log: None,
            next_log: None,
            changes: VecDeque::new(),
        };
        Self {
            dispatcher,
            span,
            parts: vec![part],
            page_bytes,
            follows,
            has_read: false,
            is_of_watch: false,
        }
    }

    /// Makes reads fail with `PrefixClosed` in keys that a restore or a rewind has closed.
    pub(super) fn of_watch(self) -> Self {
        Self { is_of_watch: true, ..self }
    }

    /// The version up to which all changes were returned.
    pub fn reached(&self) -> Timestamp {
        self.parts.iter().map(|part| part.reached).min().unwrap_or_default()
    }

    /// The highest version up to which any part of the span was read. If the caller starts asking for further keys now,
    /// it gets all of their changes only above this version.
    pub(super) fn read_until(&self) -> Timestamp {
        self.parts.iter().map(|part| part.position.after).max().unwrap_or_default()
    }

    /// The number of parts, which is about that of the ranges.
    pub(super) const fn parts(&self) -> usize {
        self.parts.len()
    }

    /// Reads the next pages towards `until`, and returns the changes up to [`Self::reached`]. Call it again while that
    /// version is below `until`. After a failure, the pages that were read stay buffered.
    pub fn advance<'a>(
        &'a mut self,
        mut until: Timestamp,
        filter: HistoryFilter<'a>,
    ) -> BoxFuture<'a, Result<Vec<NodeChange>, Failure>> {
        Box::pin(async move {
            // `skip_unchanged` may contact every range. A reader that catches up omits it on the first call, and reads one
            // range only, so that its first page arrives in time however many ranges there are.
            if std::mem::replace(&mut self.has_read, true) || self.follows {
                self.skip_unchanged(until).await;
            }
            let (mut floors, slowest) = (HashMap::new(), self.reached());
            if self.follows && filter.policy == ReadPolicy::Leader {
                floors = self
                    .log_floors(|part| {
                        part.log.is_none()
                            && part.is_due(slowest, until)
                            && !part.spans(filter.spans).is_empty()
                    })
                    .await?;
            }
            let due: Vec<bool> =
                self.parts.iter().map(|part| part.is_due(slowest, until)).collect();
            if !floors.is_empty() {
                // Read up to a new timestamp. It is above every change up to the fetched log indexes (`floors`), so the
                // next read can search the logs from there.
                until = until.max(self.dispatcher.timestamp(Instant::now() + TIMEOUT).await?);
            }
            let due_count = due.iter().filter(|is_due| **is_due).count().max(1) as u64;
            // Parts of the span that still buffer a page count when the byte budget is divided. A new reader discovers its
            // ranges one at a time, and each would otherwise get the whole budget.
            let waiting = self.parts.iter().filter(|part| !part.changes.is_empty()).count() as u64;
            let bytes_max = (self.page_bytes / due_count.max(waiting)).max(PART_BYTES_MIN);
            let (parts, reader) = (std::mem::take(&mut self.parts), &*self);
            let (mut next, mut reads) = (Vec::with_capacity(parts.len()), Vec::new());
            for (at, part) in parts.into_iter().enumerate() {
                if due[at] { reads.push((part, floors.remove(&at))) } else { next.push(part) }
            }
            let reads = stream::iter(reads)
                .map(|(part, floor)| reader.read(part, floor, (until, bytes_max), filter));
            let read: Vec<_> = reads.buffer_unordered(CONCURRENT_MAX).collect().await;
            let mut failure = Ok(());
            for (parts, done) in read {
                next.extend(parts);
                failure = failure.and(done);
            }
            next.sort_by(|a, b| a.span.start.cmp(&b.span.start));
            self.parts = next;
            failure?;
            check_coverage(&self.span, self.parts.iter().map(|part| &part.span))?;
            let changes = self.take_complete();
            join_parts(&mut self.parts);
            Ok(changes)
        })
    }

    /// Divides the parts at the bounds of the known ranges, and advances those whose ranges have no change up to `until`.
    async fn skip_unchanged(&mut self, until: Timestamp) {
        let routes = self.dispatcher.routes.cached_in(&self.span);
        let starts: Vec<_> = routes.iter().map(|route| &*route.descriptor.span.start).collect();
        let mut parts = Vec::with_capacity(self.parts.len());
        self.parts.drain(..).for_each(|part| part.divide_at(&starts, &mut parts));
        self.parts = parts;
        let (mut asked, mut ranges) = (Vec::new(), Vec::<(&Route, _)>::new());
        for (at, part) in self.parts.iter().enumerate() {
            let Some(first) =
                starts.partition_point(|start| **start <= *part.span.start).checked_sub(1)
            else {
                continue;
            };
            let is_behind = part.reached < until && part.position.from_key.is_none();
            if is_behind && routes[first].descriptor.span.covers(&part.span) {
                asked.push(at);
                ranges.push((&*routes[first], part.position.after));
            }
        }
        if asked.len() <= FEW_PARTS {
            return;
        }
        let indexes = self.dispatcher.close_ranges(&ranges, until).await;
        for ((at, (route, _)), index) in asked.into_iter().zip(ranges).zip(indexes) {
            if index > 0 {
                self.parts[at].skip_to(until, Some(LogCursor::new(&route.descriptor, index)));
            }
        }
    }

    /// Fetches log cursors from the leaders of the parts that have none, so that later reads need not scan those parts.
    /// For a reader that stays behind the present. After a failure, the parts are simply scanned again.
    pub fn find_log_cursors(&mut self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let floors =
                self.log_floors(|part| part.log.is_none() && part.next_log.is_none()).await?;
            let now = self.dispatcher.timestamp(Instant::now() + TIMEOUT).await?;
            for (at, floor) in floors {
                self.parts[at].next_log = Some((floor, now));
            }
            for part in &mut self.parts {
                let usable = part.next_log.take_if(|(_, from)| *from <= part.reached);
                part.log = part.log.or(usable.map(|(floor, _)| floor));
            }
            Ok(())
        })
    }

    /// Removes and returns the buffered changes up to the version that every part has reached, in order.
    fn take_complete(&mut self) -> Vec<NodeChange> {
        let reached = self.reached();
        let mut changes = Vec::new();
        for part in &mut self.parts {
            let complete = part.changes.partition_point(|change| change.version <= reached.0);
            changes.extend(part.changes.drain(..complete));
        }
        order_changes(&mut changes);
        changes
    }

    /// Asks the leaders for the applied log index of each part of the span that `is_wanted`. The result is keyed by the
    /// part's position in `parts`.
    async fn log_floors(
        &self,
        is_wanted: impl Fn(&Part) -> bool,
    ) -> Result<HashMap<usize, LogCursor>, Failure> {
        let wanted: Vec<_> =
            (0..self.parts.len()).filter(|at| is_wanted(&self.parts[*at])).collect();
        let floor = |at: usize| async move { Ok((at, self.log_floor(&self.parts[at]).await?)) };
        stream::iter(wanted).map(floor).buffer_unordered(CONCURRENT_MAX).try_collect().await
    }

    /// Asks the leader of a part's range for its applied index. Changes above any timestamp that is fetched afterwards
    /// lie after this index.
    async fn log_floor(&self, part: &Part) -> Result<LogCursor, Failure> {
        let position = KeyPosition::At(Bytes::copy_from_slice(&part.span.start));
        let close = Operation::CloseTimestamp { position, version: part.reached };
        let answered = self.dispatcher.execute(&close, execution()).await?;
        match answered.answer {
            Answer::CloseTimestamp(closed) => {
                Ok(LogCursor::new(&answered.route.descriptor, closed.index))
            }
            _ => Err(Failure::unexpected_answer()),
        }
    }

    /// Reads one page of a part. If the part lies in several ranges, it is divided.
    async fn read(
        &self,
        mut part: Part,
        floor: Option<LogCursor>,
        (until, bytes_max): (Timestamp, u64),
        filter: HistoryFilter<'_>,
    ) -> (Vec<Part>, Result<(), Failure>) {
        let spans = part.spans(filter.spans);
        if spans.is_empty() {
            part.skip_to(until, None);
            return (vec![part], Ok(()));
        }
        let history = NodeHistory {
            spans: spans.into_iter().map(transaction_step::Span::from).collect(),
            after_version: part.position.after.0,
            from_key: part.position.from_key.clone(),
            previous_values: filter.previous_values,
            log_index: part.log.map_or(0, |log| log.index),
            log_range_id: part.log.map_or(0, |log| log.range_id.get()),
            log_epoch_version: part.log.map_or(0, |log| log.bounds_version),
            bytes_max,
            ..NodeHistory::default()
        };
        let at = ReadOptions {
            version: until,
            policy: filter.policy,
            background: !self.is_of_watch,
            ..ReadOptions::default()
        };
        let answered = self.dispatcher.execute(&Operation::History(history, at), execution()).await;
        match answered.map(|answered| (answered.answer, answered.route)) {
            Ok((Answer::History(result), route)) => {
                (part.advance(result, &route.descriptor, floor, until), Ok(()))
            }
            Ok(_) => (vec![part], Err(Failure::unexpected_answer())),
            Err(failure) => (vec![part], Err(failure)),
        }
    }
}

/// Checks that the parts, in key order, cover the span exactly; otherwise changes could be missed. The bounds come from
/// storage nodes, so a violation fails the read instead of panicking.
fn check_coverage<'a>(
    span: &'a Span,
    mut parts: impl Iterator<Item = &'a Span>,
) -> Result<(), Failure> {
    let end = parts.try_fold(None, |end: Option<&Vec<u8>>, part| {
        (part.start == *end.unwrap_or(&span.start)).then_some(Some(&part.end))
    });
    if end.flatten() == Some(&span.end) {
        return Ok(());
    }
    Err(Failure::Internal { message: "the parts of a history do not cover its span".to_owned() })
}

fn execution() -> Execution {
    let now = Instant::now();
    Execution::new(now, now + TIMEOUT, true)
}

impl Part {
    /// True if this part of the span needs another page to reach `until`. A part that is ahead of the `slowest` one and
    /// still buffers changes waits, which limits its memory.
    fn is_due(&self, slowest: Timestamp, until: Timestamp) -> bool {
        self.reached < until && (self.changes.is_empty() || self.reached <= slowest)
    }

    /// A new part that reads the history of `span` from where this part has stopped. It inherits neither the log cursor
    /// nor the buffered changes.
    fn with_span(&self, span: Span) -> Self {
        Self {
            span,
            position: self.position.clone(),
            reached: self.reached,
            log: None,
            next_log: None,
            changes: VecDeque::new(),
        }
    }

    /// Divides the part at the sorted range bounds `starts`, and appends the pieces to `parts`. A part with a log
    /// cursor or buffered changes is appended whole.
    fn divide_at(mut self, starts: &[&[u8]], parts: &mut Vec<Self>) {
        if self.log.is_none() && self.changes.is_empty() {
            let first = starts.partition_point(|start| **start <= *self.span.start);
            for start in &starts[first..] {
                if !self.span.contains(start) {
                    break;
                }
                let before = std::mem::replace(&mut self.span.start, start.to_vec());
                parts.push(self.with_span(Span { start: before, end: start.to_vec() }));
            }
        }
        parts.push(self);
    }

    /// Clips the spans of `filter` to the keys of this part, and drops those that lie outside.
    fn spans(&self, filter: &[Span]) -> Vec<Span> {
        filter.iter().filter_map(|span| span.intersect(&self.span)).collect()
    }

    /// Advances the part to `until` without reading, when no wanted change lies in between.
    fn skip_to(&mut self, until: Timestamp, log: Option<LogCursor>) {
        self.position = HistoryPosition { after: until, from_key: None };
        self.reached = until;
        self.log = log;
    }

    /// Adds a page that `range` has returned. Returns this part, cut to the keys that the node has searched, and new
    /// parts for its other keys.
    fn advance(
        mut self,
        page: NodeHistoryResult,
        range: &RangeDescriptor,
        floor: Option<LogCursor>,
        until: Timestamp,
    ) -> Vec<Self> {
        let mut parts = Vec::new();
        let mut searched = range.span.clone();
        if planted!("watch-misses-split") {
            searched.end.clear();
        }
        if let Some(end) = &page.searched_end {
            searched.end = end.to_vec();
        }
        if let Some(inside) = self.span.intersect(&searched).filter(|inside| *inside != self.span) {
            let outside = self.span.clone().without(std::slice::from_ref(&inside));
            parts.extend(outside.into_iter().map(|span| self.with_span(span)));
            self.span = inside;
        }
        self.changes.extend(page.changes);
        match page.resume {
            Some(resume) => {
                let after = Timestamp(resume.after_version);
                self.reached = self.reached.max(after.prev());
                self.position = HistoryPosition { after, from_key: resume.from_key };
            }
            None => {
                self.reached = until;
                self.position = HistoryPosition { after: until, from_key: None };
                let returned = LogCursor::new(range, page.log_index);
                // `floor` is a log index that was applied before `until` was fetched. All changes up to that index have
                // now been read, so the next search of the Raft log can start there.
                let floor = floor.filter(|floor| floor.continues(&returned));
                let index = returned.index.max(floor.map_or(0, |floor| floor.index));
                self.log = (index > 0).then_some(LogCursor { index, ..returned });
            }
        }
        parts.push(self);
        parts
    }
}

/// Joins neighbouring parts of one range that have reached the same version.
fn join_parts(parts: &mut Vec<Part>) {
    parts.sort_by(|a, b| a.span.start.cmp(&b.span.start));
    parts.dedup_by(|next, before| {
        let (Some(log), Some(next_log)) = (before.log, next.log) else { return false };
        let is_same = before.span.end == next.span.start
            && before.position == next.position
            && before.reached == next.reached
            && log.continues(&next_log)
            && before.changes.is_empty()
            && next.changes.is_empty();
        if is_same {
            before.span.end = std::mem::take(&mut next.span.end);
            before.log = Some(LogCursor { index: log.index.min(next_log.index), ..log });
        }
        is_same
    });
}

/// Sorts changes by version and key, and joins the parts of a deletion of several ranges.
pub(super) fn order_changes(changes: &mut Vec<NodeChange>) {
    changes.sort_by(|a, b| (a.version, &a.key).cmp(&(b.version, &b.key)));
    changes.dedup_by(|next, before| {
        let is_deletion = |change: &NodeChange| change.kind() == Kind::DeleteRange;
        let continues = next.version == before.version
            && is_deletion(next)
            && is_deletion(before)
            && (before.end.is_empty() || next.key <= before.end);
        if continues && !reaches(&before.end, &next.end) {
            before.end = next.end.clone();
        }
        continues
    });
}
