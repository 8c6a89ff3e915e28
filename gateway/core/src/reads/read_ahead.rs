//! Requests the first pages of the next ranges of a scan early, so that small ranges do not cost a round trip each.
//!
//! The scan may never reach these ranges, and their bounds may change before it does. So it still advances range by
//! range, and an early page only replaces the request that it is about to send.
//!
//! Invariants:
//! 1. A page is used only if it begins exactly where the scan continues.
//! 2. An early read resolves no intent and reports no error. The scan repeats it, if it gets that far.
//! 3. An early read takes only spare memory of small calls, so the scan never waits for its own later pages.
//!
//! Example: the scan is at `c`, and has requested the pages at `f` and `k`. If the range of `c` ends at `f`, the next
//! page is there already. If a merge has moved its end to `k`, both pages are dropped, and the scan reads on from `k`.

use super::range_window::{RangeWindow, bound_after};
use crate::admission::Requester;
use crate::dispatch::{
    AttemptResult, Dispatcher, Execution, Operation, OperationAnswer, ReadOptions, Retry,
    RetryReason,
};
use crate::routing::KeyPosition;
use bytes::{Bytes, BytesMut};
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::{NodeScan, NodeScanResult};
use rangedb_service::calls::SMALL_BYTES_MAX;
use rangedb_service::traces;
use rangedb_types::planted;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// The size of an early page. A range is small if all that the scan needs of it fits into one.
pub(super) const EARLY_PAGE_BYTES: u64 = SMALL_BYTES_MAX;

/// The outcome of an early read.
pub(super) enum EarlyRead {
    Answered(Box<OperationAnswer>),
    /// The early read timed out. It counts as the scan's first attempt for the page, because it may have used up the
    /// page's time.
    TimedOut(Retry),
    Missing,
}

pub(super) struct ReadAhead {
    dispatcher: Arc<Dispatcher>,
    requester: Requester,
    window: RangeWindow,
    /// The number of entries in the last small range. Used to estimate how many more ranges the scan needs to reach its
    /// limit.
    range_entries: u64,
    /// The early reads in the order of the scan, each with the bound at which it begins.
    reads: VecDeque<(Bytes, AbortOnDropHandle<EarlyRead>)>,
}

impl ReadAhead {
    pub(super) fn new(dispatcher: Arc<Dispatcher>, requester: Requester) -> Self {
        let window = RangeWindow::new(Arc::clone(&dispatcher));
        Self { dispatcher, requester, window, range_entries: 0, reads: VecDeque::new() }
    }

    pub(super) fn widest(mut self) -> Self {
        self.window.resize(RangeWindow::WIDTH_MAX);
        self
    }

    /// Widens the window after the scan has passed a small range, which returned `entries` entries.
    pub(super) fn widen(&mut self, entries: usize) {
        self.range_entries = entries as u64;
        self.window.grow();
    }

    /// Stops starting early reads. Returns true if some were started and not taken yet.
    pub(super) fn narrow(&mut self) -> bool {
        self.window.resize(1);
        !self.reads.is_empty()
    }

    /// Starts early reads of the following ranges, and then waits for the early read that replaces `operation`, if
    /// there is one. The scan needs at most `ranges_max` ranges.
    pub(super) async fn take(
        &mut self,
        operation: &Operation,
        ranges_max: usize,
        deadline: Instant,
    ) -> EarlyRead {
        let Operation::Scan(scan, at) = operation else { return EarlyRead::Missing };
        let here = if scan.reverse { &scan.end } else { &scan.start };
        let is_requested = self.reads.front().is_some_and(|(bound, _)| bound == here);
        let read = if is_requested { self.reads.pop_front() } else { None };
        let next = self.next_bound(scan, here);
        if self.reads.front().map(|(bound, _)| bound) != next.as_ref() {
            self.reads.clear();
        }
        let width = self.window.width().min(ranges_max).min(self.ranges_until(scan.limit));
        for _ in self.reads.len() + 1..width {
            let last = self.reads.back().map_or(here, |(bound, _)| bound);
            let Some(bound) = self.next_bound(scan, last) else { break };
            let Some(task) = self.start(scan, at, bound.clone(), deadline) else { break };
            self.reads.push_back((bound, task));
        }
        let read = if planted!("scan-takes-later-page") { self.reads.pop_front() } else { read };
        let Some((_, task)) = read else { return EarlyRead::Missing };
        let mut read = task.await.unwrap_or(EarlyRead::Missing);
        if let EarlyRead::Answered(answered) = &mut read
            && let Answer::Scan(page) = &mut answered.answer
            && let Ok(limit @ 1..) = usize::try_from(scan.limit)
        {
            // The page was requested when more of the limit was left. A truncated page reaches the limit, and so ends
            // the scan.
            page.entries.truncate(limit);
        }
        read
    }

    /// The number of ranges that probably have `limit` entries together.
    fn ranges_until(&self, limit: u64) -> usize {
        if limit == 0 || self.range_entries == 0 {
            return usize::MAX;
        }
        usize::try_from(limit.div_ceil(self.range_entries)).unwrap_or(usize::MAX)
    }

    /// The bound at which the scan leaves the range that it enters at `bound`. `None` if the scan ends in that range,
    /// or if the range's route is not cached: only the scan's regular reads look routes up.
    fn next_bound(&self, scan: &NodeScan, bound: &Bytes) -> Option<Bytes> {
        let bound = bound.clone();
        let position =
            if scan.reverse { KeyPosition::Below(bound) } else { KeyPosition::At(bound) };
        let route = self.dispatcher.routes.cached(&position)?;
        bound_after(&route.descriptor.span, &scan.start, &scan.end, scan.reverse)
    }

    /// Requests the page at `bound`, if there is spare memory for it.
    fn start(
        &self,
        scan: &NodeScan,
        at: &ReadOptions,
        bound: Bytes,
        deadline: Instant,
    ) -> Option<AbortOnDropHandle<EarlyRead>> {
        let bytes_max = scan.bytes_max.min(EARLY_PAGE_BYTES);
        let mut execution = Execution::new(Instant::now(), deadline, false).of(self.requester);
        if !self.dispatcher.memory.try_grow_spare(&mut execution.reservation, bytes_max) {
            return None;
        }
        execution.answer_bytes_max = bytes_max;
        let mut scan = NodeScan { bytes_max, ..scan.clone() };
        *(if scan.reverse { &mut scan.end } else { &mut scan.start }) = bound;
        let read =
            read_early(Arc::clone(&self.dispatcher), Operation::Scan(scan, at.clone()), execution);
        let task = self.dispatcher.tasks.spawn(self.requester.scope(traces::follow(read)));
        Some(AbortOnDropHandle::new(task))
    }
}

/// Makes one attempt, and a second one if a node names a better route.
async fn read_early(
    dispatcher: Arc<Dispatcher>,
    scan: Operation,
    mut execution: Execution,
) -> EarlyRead {
    let mut attempt = match dispatcher.read_from_replica(&scan, &mut execution).await {
        Some((answer, route)) => (AttemptResult::Done(answer), Some(route)),
        None => dispatcher.attempt(&scan, &execution).await,
    };
    if matches!(&attempt.0, AttemptResult::Retry(retry) if retry.redirected) {
        attempt = dispatcher.attempt(&scan, &execution).await;
    }
    let mut reservation = execution.reservation;
    // A read from a follower may have reserved more memory for a large value. Such a page is dropped, so that it does
    // not hold that memory while it waits for the scan.
    let is_small = reservation.bytes() <= EARLY_PAGE_BYTES;
    match attempt {
        (AttemptResult::Done(Answer::Scan(mut page)), Some(route)) if is_small => {
            detach(&mut page);
            reservation.shrink_to(size_bytes(&page) as u64);
            EarlyRead::Answered(Box::new(OperationAnswer {
                answer: Answer::Scan(page),
                route,
                reservation,
                was_interrupted: false,
            }))
        }
        (AttemptResult::Retry(retry), _) if retry.reason == RetryReason::TimedOut => {
            EarlyRead::TimedOut(retry)
        }
        _ => EarlyRead::Missing,
    }
}

pub(super) fn size_bytes(page: &NodeScanResult) -> usize {
    page.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum()
}

/// Copies a page, so that it does not keep the whole message of its node in memory while it waits.
fn detach(page: &mut NodeScanResult) {
    let mut copy = BytesMut::with_capacity(size_bytes(page));
    for bytes in page.entries.iter_mut().flat_map(|entry| [&mut entry.key, &mut entry.value]) {
        copy.extend_from_slice(bytes);
        *bytes = copy.split().freeze();
    }
    page.resume = page.resume.as_deref().map(Bytes::copy_from_slice);
}
