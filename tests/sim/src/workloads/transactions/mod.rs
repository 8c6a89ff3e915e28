//! Transactions of all kinds are atomic, and show no anomaly that their isolation level forbids. The seed chooses the
//! level. Optimistic and pessimistic transactions share their keys with batches and single calls.

mod deleted_spans;
mod first_reads;
mod handle;
mod history;
mod interactive;
mod single_calls;
mod table;
mod watched_copy;
mod without_conflict;

use super::callers::{Caller, Callers, Outcome};
use crate::context::RunContext;
use crate::excuses::{has_outlasted_retention, is_refusal};
use crate::{journal, pace};
use anyhow::Result;
use deleted_spans::SpanHistory;
use history::{History, Recorder};
use rangedb_client::{Client, Error, Isolation};
use rangedb_sim_world::random;
use table::{Kind, ZONES};
use watched_copy::WatchedCopy;

const TRANSACTIONS_PER_SECOND: u64 = 6;

pub async fn run(context: &'static RunContext) -> Result<()> {
    use Isolation::{ReadCommitted, Serializable, Snapshot};
    let history = &History::new(*random::pick(&[
        ReadCommitted,
        Snapshot,
        Serializable,
        Serializable,
        Serializable,
    ]));
    journal::announce(format_args!("transactions are {:?}", history.table.isolation));
    let split_keys = history.table.split_keys().chain(deleted_spans::split_keys());
    split_keys.for_each(|key| context.cluster().offer_split_key(key));
    let spans = SpanHistory::default();
    let (callers, client) = (Callers::new(context), context.cluster().client());
    let pessimistic_percent = *random::pick(&[10, 50, 80]);
    let transact = async |caller: &Caller| {
        if random::one_in(20) {
            return race(history, &callers, caller).await;
        }
        if pace::is_stress() && random::one_in(20) {
            return Box::pin(race_for_locks(history, &callers, caller)).await;
        }
        if random::one_in(12) {
            let rival = || Box::pin(spans.run(callers.any_client()));
            tokio::join!(rival(), rival());
            return;
        }
        if random::one_in(8) {
            return Box::pin(first_reads::run(history, &callers, caller)).await;
        }
        let recorder = history.begin(caller.number);
        let result = if random::one_in(3) {
            single_calls::run(&recorder, &callers, &caller.client).await
        } else if random::one_in(20) {
            let rivals = Box::pin(race(history, &callers, caller));
            without_conflict::run(&recorder, &caller.client, rivals).await
        } else {
            let is_pessimistic = random::below(100) < pessimistic_percent;
            interactive::run(&recorder, &callers, &caller.client, is_pessimistic).await
        };
        result.unwrap_or_else(|error| record_failure(&recorder, &error));
    };
    let mut copy = WatchedCopy::new(&spans);
    tokio::select! {
        biased;
        () = callers.run(TRANSACTIONS_PER_SECOND, transact) => {}
        never = Box::pin(copy.keep_following(context)) => match never {},
    }
    context.eventually("the last reads", async || read_everything(history, &client).await).await?;
    context.eventually("the watched copy", async || copy.compare_with_scan(&client).await).await?;
    context.eventually("the deleted spans", async || spans.check(&client).await).await?;
    history.abort_undecided();
    for anomaly in history.check_isolation() {
        journal::reached(&format!("transactions: {:?} allowed {anomaly}", history.table.isolation));
    }
    Ok(())
}

async fn race(history: &History, callers: &Callers, caller: &Caller) {
    let rival = async || {
        let recorder = history.begin(caller.number);
        let result = interactive::race(&recorder, callers, &caller.client).await;
        result.unwrap_or_else(|error| record_failure(&recorder, &error));
    };
    if pace::is_stress() {
        tokio::join!(rival(), rival());
    } else {
        rival().await;
    }
}

async fn race_for_locks(history: &History, callers: &Callers, caller: &Caller) {
    let rival = async || {
        let recorder = history.begin(caller.number);
        let result = interactive::race_for_locks(&recorder, callers, &caller.client).await;
        result.unwrap_or_else(|error| record_failure(&recorder, &error));
    };
    tokio::join!(rival(), rival(), rival());
}

fn record_failure(recorder: &Recorder<'_>, error: &anyhow::Error) {
    recorder.note(error);
    match error.downcast_ref() {
        Some(error @ Error::Conflict { .. }) if is_refusal(error) => {
            journal::reached("transactions: a conflict")
        }
        Some(error) if has_outlasted_retention(error, recorder.began()) => {}
        Some(error) if is_refusal(error) => {}
        _ => recorder.fail(format_args!("{error:#}")),
    }
    recorder.end(Outcome::Refused);
}

/// The first check of receipts finds commits that the reads must see, the second those that they may have seen.
async fn read_everything(history: &History, client: &Client) -> Result<()> {
    history.check_receipts(client).await?;
    let recorder = history.begin(0);
    single_calls::get_many(&recorder, client, &history.table.lists_and_registers().collect())
        .await?;
    recorder.end(single_calls::READ);
    for zone in 0..ZONES {
        let recorder = history.begin(0);
        single_calls::scan(&recorder, client, Kind::Slot.span(zone)).await?;
        recorder.end(single_calls::READ);
    }
    history.check_receipts(client).await
}
