//! The log of slow calls, and the count of the rows that a call examines.
//!
//! Invariant: a line has no key, prefix or value, and no text of a query.

use super::CallerNames;
use futures::FutureExt as _;
use parking_lot::Mutex;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

/// A call is slow from this duration on, or from so many examined rows.
const SLOW_TIME: Duration = Duration::from_millis(500);
const SLOW_ROWS: u64 = 100_000;
/// In a period, each operation of a caller gets one line, so that one caller cannot hide the others.
const PERIOD: Duration = Duration::from_secs(60);
pub(super) const PERIOD_LINES_MAX: usize = 10;

tokio::task_local! {
    /// The rows of the present poll of a call.
    static EXAMINED: Cell<u64>;
}

/// Adds rows to the call that this task is running, if that counts them.
pub fn count_examined(rows: u64) {
    let _outside_a_call = EXAMINED.try_with(|count| count.set(count.get() + rows));
}

/// Runs work, and adds the rows that it examines to `rows` after each poll, so that a cancelled call has them too.
pub fn counting_examined<F: Future + Unpin>(
    rows: &mut u64,
    mut work: F,
) -> impl Future<Output = F::Output> {
    std::future::poll_fn(move |context| {
        EXAMINED.sync_scope(Cell::new(0), || {
            let polled = work.poll_unpin(context);
            *rows += EXAMINED.with(Cell::get);
            polled
        })
    })
}

#[derive(Clone, Copy, Debug)]
pub struct FinishedCall {
    /// The number of the requester.
    pub caller: u64,
    pub operation: &'static str,
    /// The name of its status code.
    pub result: &'static str,
    pub took: Duration,
    pub rows_examined: u64,
}

impl FinishedCall {
    pub(super) fn is_slow(&self) -> bool {
        self.took >= SLOW_TIME || self.rows_examined >= SLOW_ROWS
    }
}

#[derive(Default)]
pub(super) struct SlowCallLog(Mutex<Period>);

#[derive(Default)]
struct Period {
    end: Option<Instant>,
    /// The callers and operations that have had their line.
    logged: Vec<(u64, &'static str)>,
    /// The slow calls since the last line.
    skipped: u64,
}

impl SlowCallLog {
    pub(super) fn write(&self, call: &FinishedCall, names: &CallerNames) {
        let Some(skipped) = self.admit(call) else { return };
        tracing::info!(
            caller = %names.label(call.caller),
            operation = call.operation,
            duration_ms = u64::try_from(call.took.as_millis()).unwrap_or(u64::MAX),
            rows_examined = call.rows_examined,
            result = call.result,
            skipped,
            "a call was slow"
        );
    }

    /// `None` if the call gets no line, and otherwise the number of those that got none since the last one.
    pub(super) fn admit(&self, call: &FinishedCall) -> Option<u64> {
        let (mut period, now) = (self.0.lock(), Instant::now());
        if period.end.is_none_or(|end| now >= end) {
            period.end = Some(now + PERIOD);
            period.logged.clear();
        }
        let source = (call.caller, call.operation);
        if period.logged.len() >= PERIOD_LINES_MAX || period.logged.contains(&source) {
            period.skipped += 1;
            return None;
        }
        period.logged.push(source);
        Some(std::mem::take(&mut period.skipped))
    }
}
