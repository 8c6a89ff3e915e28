//! Transactions that want the same keys make progress over long links, through all gateways and with the client's default
//! options. The keys that begin with `a` and with `z` lie in two ranges.

use super::table::move_leaders;
use crate::cluster::Cluster;
use crate::distances::{self, Distances};
use crate::scenarios::{conclude, setup};
use anyhow::{Context as _, Result, ensure};
use futures::future::{join, try_join_all};
use rangedb_client::{Client, Error, RangeQuery, TransactionOptions};
use rangedb_sim_world::{Machine, now};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

const CONTENDERS: usize = 6;
const LOST_PER_COMMIT_MAX: usize = 4;

pub async fn run(distances: &Distances) -> Result<()> {
    let plan = super::plan(distances.or(Distances { rtt_ms: vec![400], mbit: None }));
    let cluster = Cluster::start_all(&plan).await?.remove(0);
    setup::split(&cluster.client(), "m").await?;
    // A new leader does not know the order of the waiters. Leaders that an administrator has moved stay.
    move_leaders(&cluster, 1).await?;
    move_leaders(&cluster, 2).await?;
    distances::place(Machine::current(), 1);
    let clients: Vec<_> = (0..CONTENDERS).map(|it| cluster.client_of(it % 3)).collect();
    let round_trip = plan.distances.longest_round_trip();
    let writes = clients.iter().flat_map(|it| [it.put("a", ""), it.put("z", "")]);
    try_join_all(writes).await.context("the first writes")?;
    let (turns, locks, deadlock, reservation, timeout) = futures::join!(
        Box::pin(take_turns(&clients)),
        Box::pin(lock_in_order(&clients[..4], round_trip)),
        Box::pin(end_a_deadlock(&clients[1], &clients[2])),
        Box::pin(outlast_a_writer(&clients[0], &clients[1])),
        Box::pin(wait_in_vain(&clients[..3])),
    );
    let (mut summary, mut findings) = (plan.distances.to_string(), Vec::new());
    let names = ["turns", "locks", "deadlock", "reservation", "timeout"];
    for (name, result) in names.into_iter().zip([turns, locks, deadlock, reservation, timeout]) {
        match result {
            Ok(text) => summary += &format!("; {text}"),
            Err(error) => findings.push(format!("{name}: {error:#}")),
        }
    }
    conclude(&findings, summary)
}

/// Each client appends a byte to two values.
async fn take_turns(clients: &[Client]) -> Result<String> {
    let (began, attempts, keys) = (now(), &Cell::new(0_usize), ["a/hot", "z/hot"]);
    let appends = clients.iter().map(|client| {
        client.transact(TransactionOptions::default(), move |txn| async move {
            attempts.update(|count| count + 1);
            for (key, value) in keys.into_iter().zip(txn.get_many(keys).await?) {
                txn.put(key, "x".repeat(value.map_or(0, |it| it.len()) + 1));
            }
            Ok::<_, Error>(())
        })
    });
    try_join_all(appends).await?;
    let (took, lost) = (now().saturating_sub(began), attempts.get() - clients.len());
    let summary = format!("{} commits with {lost} lost attempts in {took:.1?}", clients.len());
    let value = clients[0].get(keys[1]).await?.context("the value")?.value;
    ensure!(value.len() == clients.len(), "{summary} have written {value:?}");
    ensure!(lost <= LOST_PER_COMMIT_MAX * clients.len(), "{summary}");
    Ok(summary)
}

/// The first client holds the lock until all others have waited for longer than one call lasts.
async fn lock_in_order(clients: &[Client], round_trip: Duration) -> Result<String> {
    let (gap, next) = (5 * round_trip, &Cell::new(0));
    let hold = clients.len() as u32 * gap + clients[0].options().timeout;
    let waits = clients.iter().zip(0_u32..).map(|(client, number)| async move {
        sleep(number * gap).await;
        let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
        txn.get_for_update("a/lock").await.with_context(|| format!("waiter {number}"))?;
        ensure!(next.replace(number + 1) == number, "waiter {number} is out of order");
        sleep(if number == 0 { hold } else { Duration::ZERO }).await;
        txn.commit().await.with_context(|| format!("holder {number}"))
    });
    Ok(format!("{} locks in order", try_join_all(waits).await?.len()))
}

/// A wait that ends with its transaction names the lock, however far the gateway is.
async fn wait_in_vain(clients: &[Client]) -> Result<String> {
    let holder = clients[0].begin_pessimistic(TransactionOptions::default()).await?;
    holder.get_for_update("a/held").await?;
    let waits = clients.iter().map(|client| async move {
        let options = TransactionOptions { timeout: Duration::from_secs(5), ..Default::default() };
        let end = client.begin_pessimistic(options).await?.get_for_update("a/held").await;
        ensure!(matches!(end, Err(Error::Conflict { .. })), "{end:?}");
        Ok(())
    });
    Ok(format!("{} waits end as conflicts", try_join_all(waits).await?.len()))
}

async fn end_a_deadlock(one: &Client, other: &Client) -> Result<String> {
    let older = one.begin_pessimistic(TransactionOptions::default()).await?;
    let younger = other.begin_pessimistic(TransactionOptions::default()).await?;
    older.get_for_update("a/cycle").await?;
    younger.get_for_update("z/cycle").await?;
    let began = now();
    let ends = join(older.get_for_update("z/cycle"), younger.get_for_update("a/cycle")).await;
    ensure!(matches!(ends, (Ok(_), Err(Error::Conflict { .. }))), "{ends:?}");
    let summary = format!("a deadlock ends in {:.1?}", now().saturating_sub(began));
    older.commit().await?;
    Ok(summary)
}

/// A transaction reads a prefix that is written all the time, and writes to the other range. Only a reservation helps it.
async fn outlast_a_writer(reader: &Client, writer: &Client) -> Result<String> {
    let attempts = &Cell::new(0_usize);
    let reading = reader.transact(TransactionOptions::default(), move |txn| async move {
        attempts.update(|count| count + 1);
        let count = txn.range(RangeQuery::prefix("z/log/")).await?.len();
        txn.put("a/count", count.to_string());
        Ok::<_, Error>(())
    });
    // A reservation lasts up to four seconds, so the writer needs the timeout that the manual advises for long links.
    let writer = writer.with_timeout(Duration::from_secs(15));
    let writing = async {
        loop {
            if let Err(error) = writer.put("z/log/entry", "value").await {
                return error;
            }
        }
    };
    tokio::select! {
        biased;
        error = writing => return Err(error).context("the writer"),
        result = reading => result.context("the reader")?,
    }
    Ok(format!("a reader of busy keys commits in attempt {}", attempts.get()))
}
