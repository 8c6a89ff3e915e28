//! Increments are linearizable, and count exactly once.
//!
//! The n-th increment of a counter adds 4^n. So a sum is the set of the increments that it contains, also of those with
//! an unknown outcome, and one that counted twice sets a bit that belongs to none. A full counter is replaced.

mod transactions;

use super::callers::{Caller, Callers, Outcome};
use crate::context::RunContext;
use crate::excuses::is_refusal;
use crate::journal;
use anyhow::{Result, bail, ensure};
use rangedb_client::proto::IncrementRequest;
use rangedb_client::{Client, Error, IncrementOptions, Version, WriteId};
use rangedb_sim_world::random;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const CALLS_PER_SECOND: u64 = 40;
const INCREMENTS_PER_COUNTER: u32 = 31;

pub async fn run(context: &'static RunContext) -> Result<()> {
    let series: Vec<_> = (0..random::number(1..=3)).map(Series::new).collect();
    series.iter().for_each(|it| context.cluster().offer_split_key(it.prefix.clone()));
    let callers = Callers::new(context);
    let call = async |caller: &Caller| {
        let counter = random::pick(&series).current();
        if random::one_in(4) {
            counter.read(&caller.client).await;
        } else if random::one_in(3) {
            counter.or_fail(transactions::increment(&callers, caller, &series).await);
        } else {
            counter.or_fail(counter.increment(&callers, caller).await);
        }
    };
    callers.run(CALLS_PER_SECOND, call).await;
    for counter in series.iter().flat_map(|it| it.counters.take()) {
        let read = async || {
            ensure!(counter.read(callers.any_client()).await, "{} is unavailable", counter.key);
            Ok(())
        };
        context.eventually("the last read", read).await?;
    }
    Ok(())
}

/// Counters that replace each other.
struct Series {
    prefix: String,
    counters: RefCell<Vec<Rc<Counter>>>,
}

impl Series {
    fn new(number: u64) -> Self {
        Self { prefix: format!("increments/{number}/"), counters: RefCell::default() }
    }

    fn current(&self) -> Rc<Counter> {
        let mut counters = self.counters.borrow_mut();
        if counters.last().is_none_or(|last| last.begun.get() == INCREMENTS_PER_COUNTER) {
            let key = format!("{}{:04}", self.prefix, counters.len());
            counters.push(Rc::new(Counter { key, ..Counter::default() }));
        }
        Rc::clone(&counters[counters.len() - 1])
    }
}

#[derive(Default)]
struct Counter {
    key: String,
    begun: Cell<u32>,
    /// The increments that have begun, and were not refused.
    possible: Cell<i64>,
    /// The increments that are known to have counted.
    counted: Cell<i64>,
    /// Every sum that the counter is known to have had, with its version if that is known.
    sums: RefCell<Vec<(i64, Option<Version>)>>,
    /// The increments of committed transactions, with their versions.
    committed: RefCell<Vec<(i64, Version)>>,
}

impl Counter {
    fn next_delta(&self) -> i64 {
        let delta = 4_i64.pow(self.begun.replace(self.begun.get() + 1));
        self.possible.set(self.possible.get() | delta);
        delta
    }

    async fn increment(&self, callers: &Callers, caller: &Caller) -> Result<()> {
        let delta = self.next_delta();
        let (counted, id) = (self.counted.get(), WriteId::new(caller.client.seen_version()));
        journal::record(&self.key, format_args!("client {} adds {delta:#x}", caller.number));
        let answer = if !id.seen.is_zero() && random::one_in(20) {
            let Some(answer) = self.send_twice(callers, id, delta).await? else {
                let unknown = Error::OutcomeUnknown { id };
                return self.settle(delta, callers.ask_outcome(&self.key, &unknown).await?);
            };
            Ok(answer)
        } else {
            self.send(caller, delta).await
        };
        journal::record(&self.key, format_args!("adding {delta:#x} returned {answer:x?}"));
        match answer {
            Ok((sum, version)) => {
                journal::checked(1);
                ensure!(version > id.seen, "the version {version} is not above {}", id.seen);
                self.observe(sum, Some(version), counted | delta)?;
                self.observe(sum - delta, None, counted)
            }
            Err(error) => self.settle(delta, callers.outcome_after(&self.key, error).await?),
        }
    }

    async fn send(&self, caller: &Caller, delta: i64) -> Result<(i64, Version), Error> {
        let (key, options) = (self.key.clone(), IncrementOptions::new());
        let sum = match caller.maybe_pipeline() {
            Some(pipeline) => pipeline.increment_with(key, delta, options).await?,
            None => caller.client.increment_with(key, delta, options).await?,
        };
        Ok((sum.value, sum.version))
    }

    async fn send_twice(
        &self,
        callers: &Callers,
        id: WriteId,
        delta: i64,
    ) -> Result<Option<(i64, Version)>> {
        let send = async |client: &Client, context| {
            let (key, delta, context) = (self.key.clone().into(), Some(delta), Some(context));
            client.key_value().increment(IncrementRequest { key, delta, context, ttl_ms: 0 }).await
        };
        Ok(callers.write_twice(id, send).await?.map(|sum| (sum.value, Version(sum.version))))
    }

    /// Returns false if a fault prevented the answer.
    async fn read(&self, client: &Client) -> bool {
        let counted = self.counted.get();
        let read = async {
            let (sum, version) = match client.get(self.key.clone()).await {
                Ok(Some(found)) => (str::from_utf8(&found.value)?.parse()?, Some(found.version)),
                Ok(None) => (0_i64, None),
                Err(error) if is_refusal(&error) => return Ok(false),
                Err(error) => bail!("a read failed with {error:?}"),
            };
            journal::record(&self.key, format_args!("read {sum:#x}"));
            journal::checked(1);
            self.observe(sum, version, counted).map(|()| true)
        };
        self.or_fail(read.await)
    }

    fn observe(&self, sum: i64, version: Option<Version>, required: i64) -> Result<()> {
        let (surplus, missing) = (sum & !self.possible.get(), required & !sum);
        ensure!(surplus == 0, "{sum:#x} has {surplus:#x} of a repeated or refused increment");
        ensure!(missing == 0, "{sum:#x} lacks {missing:#x}, which had counted");
        let mut sums = self.sums.borrow_mut();
        for other in sums.iter().copied() {
            let ((low, earlier), (high, later)) =
                (other.min((sum, version)), other.max((sum, version)));
            ensure!(low & !high == 0, "no order of increments gives both {low:#x} and {high:#x}");
            let Some((earlier, later)) = earlier.zip(later) else { continue };
            let is_ordered = earlier == later || (earlier < later && low < high);
            ensure!(is_ordered, "{low:#x} has the version {earlier}, and {high:#x} has {later}");
            if earlier == later && low < high {
                journal::reached("increments: two sums shared a version");
            }
        }
        sums.push((sum, version));
        self.counted.set(self.counted.get() | sum);
        drop(sums);
        self.check_committed()
    }

    /// The increment of a transaction is in exactly the sums from its version on. So all its counters change at once.
    fn check_committed(&self) -> Result<()> {
        for &(delta, committed) in self.committed.borrow().iter() {
            for &(sum, version) in self.sums.borrow().iter() {
                let is_right = version.is_none_or(|it| (it >= committed) == (sum & delta != 0));
                ensure!(
                    is_right,
                    "{delta:#x} was committed at {committed}, but {version:?} has {sum:#x}"
                );
            }
        }
        Ok(())
    }

    fn settle(&self, delta: i64, outcome: Outcome) -> Result<()> {
        journal::record(&self.key, format_args!("adding {delta:#x} is {outcome:?}"));
        match outcome {
            Outcome::Applied(_) => self.counted.set(self.counted.get() | delta),
            Outcome::Refused => {
                ensure!(self.counted.get() & delta == 0, "{delta:#x} was refused, but has counted");
                self.possible.set(self.possible.get() & !delta);
            }
            Outcome::Unknown => {}
        }
        Ok(())
    }

    fn or_fail<T>(&self, result: Result<T>) -> T {
        result.unwrap_or_else(|error| journal::fail("increments", &[self.key.as_bytes()], error))
    }
}
