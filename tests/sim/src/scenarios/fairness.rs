//! No call is overtaken until its deadline: every kind of write succeeds beside every kind of rivals, who keep its keys
//! busy without a pause. The rivals succeed too.

use super::{conclude, setup};
use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use rangedb_client::proto::conditional_operation::Operation;
use rangedb_client::proto::key_condition::{Absent, Predicate};
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{
    BatchRequest, ConditionalOperation, ConditionalRequest, KeyCondition, TransactionWrite,
};
use rangedb_client::{Client, Error, Isolation, TransactionOptions, TransactionScope};
use rangedb_sim_world::{now, random};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

/// The first two lie in one range.
const KEYS: [&str; 3] = ["k/a", "k/b", "k/z"];
const NEAR: &[&str] = &[KEYS[0], KEYS[1]];
const APART: &[&str] = &[KEYS[0], KEYS[2]];
const ROUNDS: usize = 3;
const WARM_UP: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, Debug)]
enum Call {
    /// So many at the same time.
    Puts(usize),
    Increment,
    Batch(&'static [&'static str]),
    ClientBatch(&'static [&'static str]),
    Conditional(&'static [&'static str]),
    /// From the first key up to this one.
    DeleteRange(&'static str),
    /// The number is the time between the reads and the commit, in milliseconds.
    Optimistic(&'static [&'static str], u64),
    Pessimistic(&'static [&'static str], u64),
    /// Locks one or two keys, in separate calls.
    SomeLocks(u64),
}

const CALLS: [Call; 14] = [
    Call::Puts(1),
    Call::Puts(20),
    Call::Increment,
    Call::Batch(NEAR),
    Call::Batch(APART),
    Call::ClientBatch(NEAR),
    Call::ClientBatch(APART),
    Call::Conditional(NEAR),
    Call::Conditional(APART),
    Call::DeleteRange("k/c"),
    Call::DeleteRange("k0"),
    Call::Optimistic(NEAR, 100),
    Call::Optimistic(APART, 100),
    Call::Pessimistic(APART, 0),
];

/// Each with the number of its callers.
const RIVALS: [(Call, usize); 6] = [
    (Call::Pessimistic(NEAR, 20), 8),
    (Call::Pessimistic(APART, 400), 3),
    (Call::SomeLocks(50), 8),
    (Call::Batch(APART), 16),
    (Call::Optimistic(APART, 50), 16),
    (Call::Puts(1), 4),
];

pub async fn run(only_locks: bool) -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let client = &cluster.client();
    setup::split(client, "k/m").await?;
    setup::delay_links(|_, _| Duration::from_millis(1));
    let (mut findings, mut longest) = (Vec::new(), Duration::ZERO);
    let locks = |rival: &Call| matches!(rival, Call::Pessimistic(..) | Call::SomeLocks(_));
    for (rival, count) in RIVALS.into_iter().filter(|(rival, _)| !only_locks || locks(rival)) {
        for call in CALLS {
            match beside(client, call, rival, count).await {
                Ok(time) => {
                    println!("{call:?} beside {count} of {rival:?}: {time:.1?}");
                    longest = longest.max(time);
                }
                Err(error) => findings.push(format!("{call:?} beside {rival:?}: {error:#}")),
            }
        }
    }
    conclude(&findings, format!("the longest call took {longest:.1?}"))
}

/// The longest of several calls.
async fn beside(client: &Client, call: Call, rival: Call, count: usize) -> Result<Duration> {
    let is_done = &Cell::new(false);
    let rivals = try_join_all((0..count).map(async |_| {
        while !is_done.get() {
            rival.make(client).await.context("a rival")?;
        }
        anyhow::Ok(())
    }));
    let calls = async {
        let mut longest = Duration::ZERO;
        for _ in 0..ROUNDS {
            sleep(WARM_UP).await;
            longest = longest.max(setup::timed(call.make(client)).await?);
        }
        anyhow::Ok(longest)
    };
    let (rivals, longest) = tokio::join!(rivals, async {
        let longest = calls.await;
        is_done.set(true);
        longest
    });
    longest.and_then(|longest| rivals.map(|_| longest))
}

impl Call {
    async fn make(self, client: &Client) -> Result<()> {
        match self {
            Self::Puts(count) => {
                drop(try_join_all((0..count).map(|_| client.put(KEYS[0], "0"))).await?)
            }
            Self::Increment => drop(client.increment(KEYS[0], 1).await?),
            Self::Batch(keys) => {
                drop(
                    client.key_value().batch(BatchRequest { writes: puts(keys).collect() }).await?,
                );
            }
            Self::ClientBatch(keys) => {
                client.batch(keys.iter().map(|key| ((*key).into(), Some("0".into())))).await?;
            }
            Self::Conditional(keys) => {
                let write = |it| ConditionalOperation { operation: Some(Operation::Write(it)) };
                let (key, predicate) = ("k/absent".into(), Some(Predicate::Absent(Absent {})));
                let (conditions, then) =
                    (vec![KeyCondition { key, predicate }], puts(keys).map(write).collect());
                let request = ConditionalRequest { conditions, then, otherwise: Vec::new() };
                client.key_value().conditional(request).await?;
            }
            Self::DeleteRange(end) => drop(client.delete_range(KEYS[0], end).await?),
            Self::Optimistic(keys, millis) => {
                let attempt = |txn: TransactionScope| async move {
                    txn.get_many(keys.iter().copied()).await?;
                    sleep(Duration::from_millis(millis)).await;
                    keys.iter().for_each(|key| txn.put(*key, "0"));
                    Ok::<_, Error>(())
                };
                client.transact(TransactionOptions::default(), attempt).await?;
            }
            Self::Pessimistic(keys, millis) => lock_and_write(client, &[keys], millis).await?,
            Self::SomeLocks(millis) => {
                let first = random::below(KEYS.len());
                let calls: Vec<_> = KEYS[first..].chunks(1).take(1 + random::below(2)).collect();
                lock_and_write(client, &calls, millis).await?;
            }
        }
        Ok(())
    }
}

fn puts(keys: &[&'static str]) -> impl Iterator<Item = TransactionWrite> {
    let write_op = || Some(WriteOp::Put("0".into()));
    keys.iter().map(move |key| TransactionWrite {
        key: (*key).into(),
        write_op: write_op(),
        ttl_ms: 0,
    })
}

/// Runs the transaction again if it is the victim of a deadlock with a commit, for as long as one call may take.
async fn lock_and_write(client: &Client, calls: &[&[&'static str]], millis: u64) -> Result<()> {
    let deadline = now() + client.options().timeout;
    loop {
        match try_locks(client, calls, Duration::from_millis(millis)).await {
            Err(Error::Conflict { .. }) if now() < deadline => {}
            done => return Ok(done?),
        }
    }
}

/// Locks the keys in these calls, and pauses after each. With read committed, a wait is no conflict.
async fn try_locks(
    client: &Client,
    calls: &[&[&'static str]],
    pause: Duration,
) -> Result<(), Error> {
    let options = TransactionOptions {
        isolation: Isolation::ReadCommitted,
        timeout: client.options().timeout,
    };
    let txn = client.begin_pessimistic(options).await?;
    for keys in calls {
        txn.get_many_for_update(keys.iter().copied()).await?;
        sleep(pause).await;
    }
    for key in calls.concat() {
        txn.put(key, "0").await?;
    }
    txn.commit().await.map(drop)
}
