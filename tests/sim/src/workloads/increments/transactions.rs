//! Transactions that increment several counters, and read some of them.

use super::{Counter, Series};
use crate::journal;
use crate::workloads::callers::{Caller, Callers, Outcome};
use anyhow::{Result, ensure};
use bytes::Bytes;
use rangedb_client::{
    Client, Error, IncrementOptions, Isolation, RangeQuery, TransactionOptions, Version,
};
use rangedb_sim_world::random;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The counters that transactions create expire, though not during the run. Their intents have another form.
const TTL: Duration = Duration::from_secs(365 * 86_400);
/// Its value is no number.
const TEXT_KEY: &str = "increments/text";

/// What a transaction does to one counter.
struct Part {
    counter: Rc<Counter>,
    delta: i64,
    /// The sum that the transaction has read. It must be the one that it commits.
    read: Option<Bytes>,
}

pub(super) async fn increment(callers: &Callers, caller: &Caller, series: &[Series]) -> Result<()> {
    let counters = series[random::below(series.len())..].iter().map(Series::current);
    let mut parts: Vec<_> =
        counters.map(|counter| Part { delta: counter.next_delta(), counter, read: None }).collect();
    let must_fail = random::one_in(10) && caller.client.put(TEXT_KEY, "seven").await.is_ok();
    let outcome = match commit(&caller.client, &mut parts, must_fail).await {
        Ok(version) => Outcome::Applied(version),
        Err(error) if must_fail && error.increment_refusal().is_some() => {
            journal::reached("increments: a refusal aborted a transaction");
            Outcome::Refused
        }
        Err(error) => callers.outcome_after(&parts[0].counter.key, error).await?,
    };
    ensure!(!must_fail || !matches!(outcome, Outcome::Applied(_)), "text was incremented");
    parts.iter().for_each(|part| part.counter.or_fail(part.settle(outcome)));
    Ok(())
}

async fn commit(client: &Client, parts: &mut [Part], must_fail: bool) -> Result<Version, Error> {
    let isolation =
        *random::pick(&[Isolation::ReadCommitted, Isolation::Snapshot, Isolation::Serializable]);
    let txn = client.begin(TransactionOptions { isolation, ..Default::default() }).await?;
    let id = txn.id();
    for Part { counter, delta, read } in &mut *parts {
        let key = counter.key.clone();
        journal::record(&key, format_args!("{isolation:?} transaction {id} adds {delta:#x}"));
        txn.increment_with(key.clone(), *delta, IncrementOptions::new().ttl(TTL))?;
        *read = match random::below(8) {
            _ if isolation == Isolation::ReadCommitted => None,
            0 => txn.get(key).await?,
            1 => txn.range(RangeQuery::prefix(key)).await?.pop().map(|entry| entry.value),
            _ => None,
        };
    }
    if must_fail {
        txn.increment(TEXT_KEY, 1)?;
    }
    sleep(random::millis(0..=*random::pick(&[0, 50]))).await;
    let is_overtaken = parts[0].counter.sums.borrow().iter().any(|(_, at)| *at > Some(id));
    let version = txn.commit().await?;
    if is_overtaken && isolation == Isolation::Serializable {
        journal::reached("increments: a transaction passed a newer version");
    }
    Ok(version)
}

impl Part {
    fn settle(&self, outcome: Outcome) -> Result<()> {
        let Self { counter, delta, read } = self;
        counter.settle(*delta, outcome)?;
        let Outcome::Applied(version) = outcome else { return Ok(()) };
        journal::checked(1);
        counter.committed.borrow_mut().push((*delta, version));
        let Some(sum) = read else { return counter.check_committed() };
        journal::reached("increments: a transaction read its sum");
        counter.observe(str::from_utf8(sum)?.parse()?, Some(version), *delta)
    }
}
