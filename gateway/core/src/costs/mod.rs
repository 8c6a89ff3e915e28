//! What the callers of this gateway cost, for `admin top`, and the log of slow calls (`docs/internals/monitoring.md`).
//!
//! The dispatcher records every request to a storage node in a shard. Once a second the shards are emptied into the
//! tallies of the last minute, whose costliest entries go to placement.
//!
//! Invariants: memory does not depend on the number of callers or prefixes; once the shards have their size, recording
//! allocates nothing, and it waits for a lock only if all shards are in use.

mod names;
mod slow_calls;
mod summary;
#[cfg(test)]
mod tests;

pub use names::CallerNames;
pub use slow_calls::{FinishedCall, count_examined, counting_examined};
pub use summary::{Prefix, Subject, Usage};

use parking_lot::{Mutex, MutexGuard};
use rangedb_proto::internal::v1::GatewayCosts;
use rangedb_proto::v1::CallCost;
use slow_calls::SlowCallLog;
use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;
use summary::Summary;
use tokio::time::Instant;

const SHARDS: usize = 16;
/// A tally collects the costs of one period, and is dropped a minute after that began.
const PERIOD: Duration = Duration::from_secs(10);
const KEPT_FOR: Duration = Duration::from_secs(60);
/// The entries of a report.
const REPORTED_CALLERS_MAX: usize = 10;
const REPORTED_PREFIXES_MAX: usize = 20;

thread_local! {
    /// The shard that this thread last found free. Threads that meet in a shard move apart.
    static SHARD: Cell<usize> = const { Cell::new(0) };
}

#[derive(Default)]
pub struct CallCosts {
    pub names: CallerNames,
    shards: [Shard; SHARDS],
    /// With their starts, the oldest first.
    periods: Mutex<VecDeque<(Instant, Tally)>>,
    slow_calls: SlowCallLog,
}

/// Aligned, so that the locks of two shards share no cache line.
#[derive(Default)]
#[repr(align(128))]
struct Shard(Mutex<Tally>);

#[derive(Default)]
struct Tally {
    /// Apart from the prefixes, because a caller may spread its cost over any number of them.
    callers: Summary,
    prefixes: Summary,
    /// Includes what the summaries have dropped.
    total: Usage,
}

impl Tally {
    fn take_from(&mut self, other: &mut Self) {
        self.callers.take_from(&mut other.callers);
        self.prefixes.take_from(&mut other.prefixes);
        self.total += std::mem::take(&mut other.total);
    }
}

impl CallCosts {
    /// Records a request to a storage node.
    pub fn record(&self, subject: &Subject, usage: Usage) {
        let mut tally = self.free_shard();
        tally.callers.add(&Subject::of_caller(subject.caller), usage);
        tally.prefixes.add(subject, usage);
        tally.total += usage;
    }

    fn free_shard(&self) -> MutexGuard<'_, Tally> {
        let first = SHARD.get();
        for index in (first..SHARDS).chain(0..first) {
            if let Some(tally) = self.shards[index].0.try_lock() {
                SHARD.set(index);
                return tally;
            }
        }
        self.shards[first].0.lock()
    }

    /// The greatest costs of the last minute. What was recorded since the previous report counts as of now.
    pub fn take_report(&self) -> GatewayCosts {
        let (mut periods, now) = (self.periods.lock(), Instant::now());
        periods.retain(|(start, _)| now < *start + KEPT_FOR);
        if periods.back().is_none_or(|(start, _)| now >= *start + PERIOD) {
            periods.push_back((now, Tally::default()));
        }
        let (_, present) = periods.back_mut().expect("the present period was added");
        for shard in &self.shards {
            present.take_from(&mut shard.0.lock());
        }
        let tallies = || periods.iter().map(|(_, tally)| tally);
        let callers = summary::costliest(tallies().map(|it| &it.callers), REPORTED_CALLERS_MAX);
        let prefixes = summary::costliest(tallies().map(|it| &it.prefixes), REPORTED_PREFIXES_MAX);
        let mut total = Usage::default();
        for tally in tallies() {
            total += tally.total;
        }
        GatewayCosts {
            callers: callers.iter().map(|(subject, usage)| self.named(subject, *usage)).collect(),
            prefixes: prefixes.iter().map(|(subject, usage)| self.named(subject, *usage)).collect(),
            total_cost: total.cost(),
        }
    }

    fn named(&self, subject: &Subject, usage: Usage) -> CallCost {
        CallCost {
            caller: self.names.label(subject.caller),
            operation: subject.operation.to_owned(),
            prefix: subject.prefix.as_slice().to_vec().into(),
            requests: usage.requests,
            rows_examined: usage.rows,
            size_bytes: usage.bytes,
            cost: usage.cost(),
        }
    }

    /// Writes a line to the log if the call was slow, and the rate of such lines allows it.
    pub fn log_if_slow(&self, call: &FinishedCall) {
        if call.is_slow() {
            self.slow_calls.write(call, &self.names);
        }
    }
}
