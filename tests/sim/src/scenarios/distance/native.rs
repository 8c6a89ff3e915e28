//! The calls of the Rust client whose round trips are counted.

use crate::scenarios::setup::{self, SETTLING_TIME, timed};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::{try_join, try_join_all};
use rangedb_client::{Client, Consistency, RangeQuery, TransactionOptions, WatchQuery};
use rangedb_sim_world::now;
use std::ops::Range;
use std::time::Duration;
use tokio::time::sleep;

const VALUE: &str = "value";
const SCANNED_KEYS: usize = 100;
const SCANNED_VALUE_BYTES: usize = 5000;
/// As the manual advises for long links.
const LARGE_WRITE_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_AGE: Duration = Duration::from_secs(10);
/// Enough for a second client to join the queue of a lock.
const QUEUEING_TIME: Duration = Duration::from_millis(1200);

/// Numbers are those of [`Keys`].
pub enum NativeCall {
    Get,
    StaleGet,
    GetBesideWrites,
    GetMany,
    Scan,
    Put,
    WatchedPut,
    Batch,
    LargeBatch,
    Optimistic { read: Range<usize>, written: Range<usize> },
    RepeatedTransfer,
    Pessimistic(usize),
    Lock,
    Handover,
    DeleteRange,
}

/// Numbered keys, which lie in the first ranges in turn.
pub struct Keys<'a> {
    pub name: &'a str,
    pub ranges: usize,
}

impl Keys<'_> {
    fn one(&self, number: usize) -> Bytes {
        format!("{}{}/{number}", range_start(number % self.ranges), self.name).into()
    }

    fn many(&self, numbers: Range<usize>) -> Vec<Bytes> {
        numbers.map(|number| self.one(number)).collect()
    }
}

pub fn range_start(range: usize) -> String {
    format!("range/{range:02}/")
}

pub async fn prepare(client: &Client, ranges: usize) -> Result<()> {
    for range in 1..ranges {
        setup::split(client, range_start(range)).await?;
    }
    let value = Bytes::from(vec![b'v'; SCANNED_VALUE_BYTES]);
    let entry = |number| (Bytes::from(format!("scanned/{number}")), Some(value.clone()));
    client.batch((0..SCANNED_KEYS).map(entry)).await.context("a batch of 500 kB").map(drop)
}

impl NativeCall {
    pub async fn time(&self, client: &Client, keys: &Keys<'_>) -> Result<Duration> {
        let (key, in_each_range) = (keys.one(0), keys.many(0..keys.ranges.max(2)));
        match self {
            Self::Get => timed(client.get("scanned/0")).await,
            Self::StaleGet => {
                timed(client.get_with("scanned/0", Consistency::Stale(MAX_AGE))).await
            }
            Self::GetBesideWrites => get_beside_writes(client, keys).await,
            Self::GetMany => timed(client.batch_get(in_each_range)).await,
            Self::Scan => timed(scan(client)).await,
            Self::Put => timed(client.put(key, VALUE)).await,
            Self::WatchedPut => {
                let mut changes = client.watch(WatchQuery::key(key.clone())).await?;
                sleep(SETTLING_TIME).await;
                let event = async { changes.try_next().await?.context("the watch has ended") };
                Ok(try_join(timed(event), timed(client.put(key, VALUE))).await?.0)
            }
            Self::Batch => {
                let writes = in_each_range.into_iter().map(|key| (key, Some(Bytes::from(VALUE))));
                timed(client.batch(writes)).await
            }
            Self::LargeBatch => {
                let client = client.with_timeout(LARGE_WRITE_TIMEOUT);
                let value = Some(Bytes::from(vec![b'v'; 8000]));
                timed(client.batch(keys.many(0..150).into_iter().map(|key| (key, value.clone()))))
                    .await
            }
            Self::Optimistic { read, written } => {
                timed(optimistic(client, &keys.many(read.clone()), &keys.many(written.clone())))
                    .await
            }
            Self::RepeatedTransfer => {
                let transfer = || timed(optimistic(client, &in_each_range, &in_each_range));
                transfer().await?;
                Ok((transfer().await? + transfer().await?) / 2)
            }
            Self::Pessimistic(count) => timed(pessimistic(client, keys.many(0..*count))).await,
            Self::Lock => {
                let (began, lock) = (now(), client.lock(key).await?);
                let time = now().saturating_sub(began);
                lock.release().await?;
                Ok(time)
            }
            Self::Handover => hand_over(client, key).await,
            Self::DeleteRange => {
                timed(client.delete_range(range_start(0), range_start(keys.ranges))).await
            }
        }
    }
}

/// The read has a version above those of puts to other keys, which are still being replicated.
async fn get_beside_writes(client: &Client, keys: &Keys<'_>) -> Result<Duration> {
    let interval = Duration::from_millis(4);
    let puts = try_join_all((1..=4).map(async |number: u32| {
        sleep(interval * number).await;
        timed(client.put(keys.one(number as usize), VALUE)).await
    }));
    let get = async {
        sleep(interval * 5).await;
        let txn = client.begin(TransactionOptions::default()).await?;
        timed(client.get_at(keys.one(0), txn.id())).await
    };
    Ok(try_join(get, puts).await?.0)
}

async fn scan(client: &Client) -> Result<()> {
    let entries: Vec<_> = client.range(RangeQuery::prefix("scanned/")).await?.try_collect().await?;
    ensure!(entries.len() == SCANNED_KEYS, "the scan has {} keys", entries.len());
    Ok(())
}

async fn optimistic(client: &Client, read: &[Bytes], written: &[Bytes]) -> Result<()> {
    let txn = client.begin(TransactionOptions::default()).await?;
    txn.get_many(read.to_vec()).await?;
    written.iter().for_each(|key| txn.put(key.clone(), VALUE));
    txn.commit().await?;
    Ok(())
}

async fn pessimistic(client: &Client, keys: Vec<Bytes>) -> Result<()> {
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    txn.get_many_for_update(keys.clone()).await?;
    for key in keys {
        txn.put(key, VALUE).await?;
    }
    txn.commit().await?;
    Ok(())
}

/// The time from the holder's call of `release` until a waiter has the lock.
async fn hand_over(client: &Client, name: Bytes) -> Result<Duration> {
    let first = client.lock(name.clone()).await?;
    let released = now() + QUEUEING_TIME;
    let release = async {
        sleep(QUEUEING_TIME).await;
        anyhow::Ok(first.release().await?)
    };
    let wait = async { anyhow::Ok((client.lock(name).await?, now())) };
    let ((second, acquired), ()) = try_join(wait, release).await?;
    second.release().await?;
    acquired.checked_sub(released).context("the lock has two holders")
}
