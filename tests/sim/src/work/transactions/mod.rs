//! Transactions of all kinds are atomic, and show no anomaly that their isolation level forbids. The seed chooses the
//! level. Optimistic and pessimistic transactions share their keys with batches and single calls.

mod handle;
mod interactive;
mod ledger;
mod single_calls;
mod table;

use super::callers::{Caller, Callers, Outcome, is_refusal, next_check};
use crate::journal;
use crate::scene::Scene;
use anyhow::Result;
use ledger::{Ledger, Record};
use rangedb_client::{Client, Error, Isolation};
use rangedb_sim_world::random;
use std::time::Duration;
use table::{Kind, ZONES};

const TRANSACTIONS_PER_SECOND: u64 = 10;
const CHECK_PERIOD: Duration = Duration::from_secs(12);

pub async fn run(scene: &'static Scene) -> Result<()> {
    use Isolation::{ReadCommitted, Serializable, Snapshot};
    let ledger = &Ledger::new(*random::pick(&[
        ReadCommitted,
        Snapshot,
        Serializable,
        Serializable,
        Serializable,
    ]));
    journal::announce(format_args!("transactions are {:?}", ledger.table.isolation));
    ledger.table.split_keys().for_each(|key| scene.cluster().offer_split_key(key));
    let (callers, client) = (Callers::new(scene), scene.cluster().client());
    let pessimistic_percent = *random::pick(&[10, 50, 80]);
    let transact = async |caller: &Caller| {
        if random::one_in(20) {
            return race(ledger, &callers, caller).await;
        }
        let record = ledger.begin(caller.number);
        let result = if random::one_in(3) {
            single_calls::run(&record, &callers, &caller.client).await
        } else {
            let is_pessimistic = random::below(100) < pessimistic_percent;
            interactive::run(&record, &callers, &caller.client, is_pessimistic).await
        };
        result.unwrap_or_else(|error| record_failure(&record, &error));
    };
    let checks = async {
        while next_check(scene, CHECK_PERIOD).await {
            ledger.check_isolation();
            if let Err(error) = ledger.check_receipts(&client).await {
                tracing::debug!("the receipts are left to the next check: {error}");
            }
        }
    };
    tokio::join!(callers.run(TRANSACTIONS_PER_SECOND, transact), checks);
    scene.eventually("the last reads", async || read_everything(ledger, &client).await).await?;
    ledger.abort_undecided();
    for anomaly in ledger.check_isolation() {
        journal::reached(&format!("transactions: {:?} allowed {anomaly}", ledger.table.isolation));
    }
    Ok(())
}

async fn race(ledger: &Ledger, callers: &Callers, caller: &Caller) {
    let rival = async || {
        let record = ledger.begin(caller.number);
        let result = interactive::race(&record, callers, &caller.client).await;
        result.unwrap_or_else(|error| record_failure(&record, &error));
    };
    tokio::join!(rival(), rival());
}

fn record_failure(record: &Record<'_>, error: &anyhow::Error) {
    record.note(error);
    match error.downcast_ref() {
        Some(Error::Conflict { .. }) => journal::reached("transactions: a conflict"),
        Some(Error::VersionTooOld { .. }) => {
            journal::reached("transactions: a version was too old")
        }
        Some(error) if is_refusal(error) => {}
        _ => record.fail(format_args!("{error:#}")),
    }
    record.end(Outcome::Refused);
}

/// The first check of receipts finds commits that the reads must see, the second those that they may have seen.
async fn read_everything(ledger: &Ledger, client: &Client) -> Result<()> {
    ledger.check_receipts(client).await?;
    let record = ledger.begin(0);
    single_calls::get_many(&record, client, &ledger.table.lists_and_registers().collect()).await?;
    record.end(single_calls::READ);
    for zone in 0..ZONES {
        let record = ledger.begin(0);
        single_calls::scan(&record, client, Kind::Slot.span(zone)).await?;
        record.end(single_calls::READ);
    }
    ledger.check_receipts(client).await
}
