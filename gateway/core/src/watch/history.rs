//! Reads the changes of a span that may lie in several ranges, in the order of their versions.
//!
//! The span is divided into parts, usually one for each range, which are read page by page and advance independently. A
//! change is held back until no part can have an earlier one. For example, if two parts have reached the versions 7
//! and 9, the changes up to 7 are returned, and a change at 8 waits for the first part. A large version is returned in
//! several pages.
//!
//! A node finds changes cheaply in its Raft log if the request has a [`LogCursor`]. Otherwise it may scan the span.
//!
//! Invariants: the changes that are returned are complete up to [`HistoryReader::reached`], and those beyond it belong to
//! the next version. A page above [`CALL_BYTES`] is requested only with reserved memory. Changes are held back only while
//! memory is spare, and are otherwise read again, so readers cannot wait for each other.

mod part;
#[cfg(test)]
mod tests;

use crate::dispatch::{Dispatcher, Execution, Operation, ReadOptions, ReadPolicy};
use crate::errors::Failure;
use crate::routing::{KeyPosition, Route};
use crate::unordered::unordered;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, TryStreamExt as _};
pub(super) use part::change_bytes;
use part::{LogCursor, Part, join_parts};
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_change::Kind;
use rangedb_proto::internal::v1::{NodeChange, NodeHistory, transaction_step};
use rangedb_service::calls::{CALL_BYTES, CallMemory, CallReservation, SMALL_BYTES_MAX};
use rangedb_types::limits::PAGE_BYTES_MAX;
use rangedb_types::{Span, Timestamp, reaches};
use std::collections::HashMap;
use std::mem::take;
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

/// Reads the history of a span, version by version.
pub struct HistoryReader {
    dispatcher: Arc<Dispatcher>,
    span: Span,
    /// The parts that together cover `span`, in key order.
    parts: Vec<Part>,
    /// The size of one round of reads, which is divided among the ranges. Very many ranges exceed it while memory is
    /// spare, because each gets at least [`PART_BYTES_MIN`].
    page_bytes: u64,
    /// For the changes that the parts hold back.
    memory: CallReservation,
    /// The last change of an incomplete version, if it is a deletion that the next range may continue.
    open_deletion: Option<NodeChange>,
    /// True if the reader keeps following new changes. It then fetches a log index before it scans a part, so that
    /// later reads can use the log.
    follows: bool,
    has_read: bool,
    /// False for the readers of jobs and links, which may read keys that a restore or a rewind has closed.
    is_of_watch: bool,
    accepts_erased: bool,
}

/// Changes in the order of versions and keys, with their memory. The last version may be incomplete.
#[derive(Debug, Default)]
pub struct HistoryPage {
    pub changes: Vec<NodeChange>,
    pub memory: CallReservation,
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
        Self {
            dispatcher,
            parts: vec![Part::new(span.clone(), after)],
            span,
            page_bytes,
            memory: CallReservation::default(),
            open_deletion: None,
            follows,
            has_read: false,
            is_of_watch: false,
            accepts_erased: false,
        }
    }

    /// Makes reads fail with `PrefixClosed` in keys that a restore or a rewind has closed.
    pub(super) fn of_watch(self) -> Self {
        Self { is_of_watch: true, ..self }
    }

    /// If `accepts`, the reader returns the deletion of an erased span in place of the changes that it has missed there.
    /// Otherwise it fails with `VersionTooOld`.
    ///
    /// The caller must pass on deletions of spans, and read only from leaders: the deletion may follow in a later page
    /// than the gap, and a follower that has not applied the erasure would omit it.
    pub fn accepting_erased(self, accepts: bool) -> Self {
        Self { accepts_erased: accepts, ..self }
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

    /// Reads the next pages towards `until`, and returns the next changes. Call it again while [`Self::reached`] is
    /// below `until`, also after a temporary failure such as `Overloaded`.
    pub fn advance<'a>(
        &'a mut self,
        mut until: Timestamp,
        filter: HistoryFilter<'a>,
    ) -> BoxFuture<'a, Result<HistoryPage, Failure>> {
        Box::pin(async move {
            // `skip_unchanged` may contact every range. A reader that catches up omits it on the first call, and reads one
            // range only, so that its first page arrives in time however many ranges there are.
            if std::mem::replace(&mut self.has_read, true) || self.follows {
                self.skip_unchanged(until).await;
            }
            let mut floors = HashMap::new();
            if self.follows && filter.policy == ReadPolicy::Leader {
                floors = self
                    .log_floors(&|part| {
                        part.log.is_none()
                            && part.is_due(until)
                            && !part.spans(filter.spans).is_empty()
                    })
                    .await?;
            }
            let due: Vec<bool> = self.parts.iter().map(|part| part.is_due(until)).collect();
            if !floors.is_empty() {
                // Read up to a new timestamp. It is above every change up to the fetched log indexes (`floors`), so the
                // next read can search the logs from there.
                until = until.max(self.dispatcher.timestamp(Instant::now() + TIMEOUT).await?);
            }
            let (parts, mut memory) = (take(&mut self.parts), take(&mut self.memory));
            let (mut next, mut reads) = (Vec::with_capacity(parts.len()), Vec::new());
            for (at, part) in parts.into_iter().enumerate() {
                if due[at] { reads.push((part, floors.remove(&at))) } else { next.push(part) }
            }
            let read = self.read_round(reads, &mut next, &mut memory, until, filter).await;
            next.sort_by(|a, b| a.span.start.cmp(&b.span.start));
            self.parts = next;
            let read = read
                .and_then(|()| check_coverage(&self.span, self.parts.iter().map(|it| &it.span)));
            let changes = read.map(|()| self.take_complete());
            if memory.bytes() > 0 && !self.dispatcher.memory.has_spare() {
                self.parts.iter_mut().for_each(|part| part.rewind_to(0));
            }
            join_parts(&mut self.parts);
            let mut returned = memory.split_surplus(held_bytes(&self.parts));
            self.memory = memory;
            let changes = changes?;
            returned.shrink_to(changes.iter().map(change_bytes).sum());
            Ok(HistoryPage { changes, memory: returned })
        })
    }

    /// Reads a page of each part in `due` for which there is memory, and adds all of them to `parts`. Only the part that
    /// is furthest behind waits for memory, because no later change can be returned without it.
    async fn read_round(
        &self,
        mut due: Vec<(Part, Option<LogCursor>)>,
        parts: &mut Vec<Part>,
        reserved: &mut CallReservation,
        until: Timestamp,
        filter: HistoryFilter<'_>,
    ) -> Result<(), Failure> {
        due.sort_by(|(a, _), (b, _)| a.unread_from().cmp(&b.unread_from()));
        // Parts that still hold a page count, too. A new reader discovers its ranges one at a time, and each would
        // otherwise get the whole size.
        let holding = parts.iter().filter(|part| !part.changes.is_empty()).count();
        let share = self.page_bytes / due.len().max(holding).max(1) as u64;
        let share = share.clamp(PART_BYTES_MIN, PAGE_BYTES_MAX as u64);
        let (memory, mut used, mut result) = (&self.dispatcher.memory, held_bytes(parts), Ok(()));
        let (mut due, mut reads) = (due.into_iter().enumerate(), FuturesUnordered::new());
        loop {
            while reads.len() < CONCURRENT_MAX
                && let Some((rank, (part, floor))) = due.next()
            {
                let bytes = part.page_bytes(share);
                let counted = if bytes > CALL_BYTES { bytes } else { 0 };
                let has_room = if rank > 0 {
                    (used + counted <= self.page_bytes || memory.has_spare())
                        && try_reserve(memory, reserved, used + counted)
                } else {
                    counted == 0 || reserve(memory, reserved, used + counted).await
                };
                if has_room {
                    used += counted;
                    let read = self.read(part, floor, (until, bytes), filter);
                    reads.push(async move { (read.await, counted) });
                } else {
                    result = if rank > 0 { result } else { Err(Failure::Overloaded) };
                    parts.push(part);
                }
            }
            let Some(((read, done), counted)) = reads.next().await else { return result };
            (used, result) = (used - counted, result.and(done));
            for mut part in read {
                // Short changes take many times the size that the node has counted.
                if !try_reserve(memory, reserved, used + part.held_bytes) {
                    part.keep(counted.max(CALL_BYTES));
                }
                used += part.held_bytes;
                parts.push(part);
            }
        }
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
                self.log_floors(&|part| part.log.is_none() && part.next_log.is_none()).await?;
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

    /// Removes and returns the held changes before which no part can have an unread one, in order.
    fn take_complete(&mut self) -> Vec<NodeChange> {
        let (version, key) = self.parts.iter().map(Part::unread_from).min().unwrap_or_default();
        let (key, mut changes) = (key.to_vec(), Vec::from_iter(self.open_deletion.take()));
        for part in &mut self.parts {
            part.take_below((version, &key[..]), &mut changes);
        }
        order_changes(&mut changes);
        self.open_deletion =
            changes.pop_if(|last| last.version == version && last.kind() == Kind::DeleteRange);
        changes
    }

    /// Asks the leaders for the applied log index of each part of the span that `is_wanted`. The result is keyed by the
    /// part's position in `parts`.
    async fn log_floors(
        &self,
        is_wanted: &(dyn Fn(&Part) -> bool + Sync),
    ) -> Result<HashMap<usize, LogCursor>, Failure> {
        let wanted: Vec<_> =
            (0..self.parts.len()).filter(|at| is_wanted(&self.parts[*at])).collect();
        let floor = |at: usize| async move { Ok((at, self.log_floor(&self.parts[at]).await?)) };
        unordered(wanted.into_iter().map(floor), CONCURRENT_MAX).try_collect().await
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
            refuses_erased: !self.accepts_erased,
            ..ReadOptions::default()
        };
        let mut execution = execution();
        execution.answer_bytes_max = bytes_max;
        let answered = self.dispatcher.execute(&Operation::History(history, at), execution).await;
        match answered.map(|answered| (answered.answer, answered.route)) {
            Ok((Answer::History(result), route)) => {
                (part.advance(result, &route.descriptor, floor, until), Ok(()))
            }
            Ok(_) => (vec![part], Err(Failure::unexpected_answer())),
            Err(failure) => (vec![part], Err(failure)),
        }
    }
}

fn held_bytes(parts: &[Part]) -> u64 {
    parts.iter().map(|part| part.held_bytes).sum()
}

/// Histories use only the budget for large calls: reads that wait for a range must not keep other calls from starting.
fn try_reserve(memory: &CallMemory, reserved: &mut CallReservation, bytes: u64) -> bool {
    bytes <= CALL_BYTES || memory.try_grow(reserved, bytes.max(SMALL_BYTES_MAX + 1)).is_ok()
}

/// As [`try_reserve`], but waits for the memory.
async fn reserve(memory: &CallMemory, reserved: &mut CallReservation, bytes: u64) -> bool {
    if try_reserve(memory, reserved, bytes) {
        return true;
    }
    let (bytes, deadline) = (bytes.max(SMALL_BYTES_MAX + 1), Instant::now() + TIMEOUT);
    memory
        .wait_for(bytes, reserved.bytes(), deadline)
        .await
        .map(|more| reserved.merge(more))
        .is_ok()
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

/// Sorts changes by version and key, with the deletion of a span before a change of its first key. Joins the parts of a
/// deletion of several ranges, unless other changes lie between them.
pub(super) fn order_changes(changes: &mut Vec<NodeChange>) {
    let is_deletion = |change: &NodeChange| change.kind() == Kind::DeleteRange;
    changes.sort_by(|a, b| {
        let by_key = (a.version, &a.key).cmp(&(b.version, &b.key));
        by_key.then_with(|| is_deletion(b).cmp(&is_deletion(a)))
    });
    changes.dedup_by(|next, before| {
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
