//! Bursts of pipelined calls on many keys, under the checker of keys. The calls of a burst share requests, log entries
//! and syncs, so they test the paths that batch, and a fault meets hundreds of them in flight.

use super::history::{Key, Write};
use super::reads::Request;
use super::recorder::Recorder;
use super::writes;
use crate::context::RunContext;
use crate::workloads::callers::{Caller, Callers};
use crate::{pace, triggers};
use anyhow::Result;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use rangedb_sim_world::random;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use tokio::time::{sleep, timeout};

const KEYS: usize = 400;
const BURST_CALLS: RangeInclusive<u64> = 20..=200;
const CALM_BURST_CALLS: RangeInclusive<u64> = 1..=4;
const OPEN_BURSTS_MAX: usize = 8;
const BURST_PAUSE_MS: RangeInclusive<u64> = 0..=18_000;

pub async fn run(context: &'static RunContext) -> Result<()> {
    let recorder = &Recorder::new("pipelines", KEYS);
    for _ in 0..random::number(1..=3) {
        context.cluster().offer_split_key(recorder.name(any_key()));
    }
    let (callers, write_percent) = (&Callers::pipelined(context), random::number(40..=75));
    let call = &async |caller: &Caller| {
        if random::number(1..=100) <= write_percent {
            writes::send(recorder, callers, caller, choose_write(recorder)).await;
        } else {
            Request::latest(choose_keys()).run(recorder, caller).await;
        }
    };
    // A burst whose calls wait for a range, or ask for their outcomes, does not hold up the next one.
    let bursts = callers.all.iter().map(|caller| {
        let starts = stream::repeat(()).then(async |()| {
            let _elapsed = timeout(pace::pause(BURST_PAUSE_MS), triggers::next_fault()).await;
        });
        let starts = starts.take_until(context.workloads_end.cancelled());
        starts.for_each_concurrent(OPEN_BURSTS_MAX, async move |()| {
            join_all((0..random::number(BURST_CALLS)).map(|_| call(caller))).await;
        })
    });
    tokio::join!(join_all(bursts), scan_stale(context, recorder));
    let burst = async |caller: &Caller| {
        join_all((0..random::number(CALM_BURST_CALLS)).map(|_| call(caller))).await;
    };
    callers.run_calmly(burst).await;
    super::conclude(context, recorder, callers).await
}

fn any_key() -> Key {
    random::below(KEYS)
}

fn choose_keys() -> Vec<Key> {
    let count = if random::one_in(8) { random::number(2..=4) } else { 1 };
    (0..count).map(|_| any_key()).collect::<BTreeSet<_>>().into_iter().collect()
}

/// A pipeline has no conditional delete.
fn choose_write(recorder: &Recorder) -> Write {
    let (key, is_delete) = (any_key(), random::one_in(8));
    let condition = (!is_delete && random::one_in(5)).then(|| recorder.choose_condition(key));
    Write { keys: key..key + 1, is_delete, condition }
}

/// A scan reports its version, so it shows any write that is applied at a closed timestamp.
async fn scan_stale(context: &RunContext, recorder: &Recorder) {
    let caller = Caller::new(usize::MAX, context.cluster().client());
    while context.is_working() {
        let scan = Request::scan_of(0..KEYS).stale(random::millis(1500..=3000));
        scan.run_on_followers(recorder, &caller).await;
        sleep(random::millis(0..=1000)).await;
    }
}
