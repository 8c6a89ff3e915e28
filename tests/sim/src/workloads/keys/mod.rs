//! Many clients read and write a few keys. All operations must be linearizable together, each write must be applied
//! at most once, and weaker reads must keep the promises of `docs/develop/consistency.md`.

mod history;
pub mod pipelines;
pub mod plain;
mod reads;
mod recorder;
mod unknown_deletes;
mod writes;

use super::callers::{Caller, Callers};
use crate::context::RunContext;
use crate::pace;
use anyhow::{Result, ensure};
use futures::future::join_all;
use rangedb_sim_world::random;
use reads::Request;
use recorder::{COLD_KEYS, Recorder};
use tokio::time::sleep;

const CALLS_PER_SECOND: u64 = 22;

pub async fn run(context: &'static RunContext) -> Result<()> {
    let hot_keys = 3 + random::below(4);
    let recorder = &Recorder::new("keys", hot_keys + COLD_KEYS);
    // A range of cold keys may have no write for a while after its split or merge.
    (1..=hot_keys)
        .chain(recorder.keys - 4..recorder.keys)
        .for_each(|key| context.cluster().offer_split_key(recorder.name(key)));
    let (callers, write_percent) = (Callers::new(context), random::number(40..=75));
    let calls = callers.run(CALLS_PER_SECOND, async |caller| {
        if random::number(1..=100) <= write_percent {
            writes::write(recorder, &callers, caller).await;
        } else {
            Request::choose(recorder).run(recorder, caller).await;
        }
    });
    let readers = (0..context.cluster().endpoints().len()).map(|gateway| {
        let client = context.cluster().client_of(gateway).with_timeout(pace::timeout(200..=1000));
        only_read(context, recorder, Caller::new(callers.all.len() + gateway, client))
    });
    let stale = Caller::new(usize::MAX, context.cluster().client());
    tokio::join!(calls, join_all(readers), read_stale(context, recorder, stale));
    conclude(context, recorder, &callers).await
}

/// Reads all keys a last time, and checks the whole history.
async fn conclude(context: &RunContext, recorder: &Recorder, callers: &Callers) -> Result<()> {
    let last_read = async || {
        let all = Request::latest((0..recorder.keys).collect());
        ensure!(all.run(recorder, callers.any()).await, "the keys are unavailable");
        Ok(())
    };
    context.eventually("the last read", last_read).await?;
    recorder.check();
    Ok(())
}

/// Never waits for a write, and so goes on reading from a replaced leader for as long as that answers.
async fn only_read(context: &RunContext, recorder: &Recorder, caller: Caller) {
    while context.is_working() {
        // One get for each hot key, so that any range with a stale leader is asked.
        let gets = (0..recorder.keys - COLD_KEYS).map(|key| Request::latest(vec![key]));
        let requests = gets.chain(random::one_in(5).then(|| Request::choose(recorder)));
        join_all(requests.map(|request| request.run(recorder, &caller))).await;
        sleep(pace::pause(0..=1600)).await;
    }
}

/// Without fresh reads its session stays old, so followers answer from their closed timestamps.
async fn read_stale(context: &RunContext, recorder: &Recorder, caller: Caller) {
    let max_age = random::millis(1200..=*random::pick(&[2200, 2200, 6000]));
    while context.is_working() {
        Request::choose(recorder).stale(max_age).run_on_followers(recorder, &caller).await;
        sleep(pace::pause(0..=400)).await;
    }
}
