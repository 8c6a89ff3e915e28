//! Pessimistic transactions that lock several keys in one call, and send their writes with the Commit.

use super::{conclude, setup};
use crate::faults::points;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{CommitRequest, TransactionReads, TransactionWrite};
use rangedb_client::{Client, Error, PessimisticTransaction, TransactionOptions};
use rangedb_types::limits::LOCKED_WRITES_BYTES_MAX;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Code;

/// Each lies in a range of its own.
const KEYS: [&str; 3] = ["a", "m", "z"];
/// Enough for a call that waits for no lock.
const MOMENT: Duration = Duration::from_millis(500);
/// Much longer than the lifetime of a lock.
const LONG_WAIT: Duration = Duration::from_secs(10);

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let client = &cluster.client();
    setup::split(client, "m").await?;
    setup::split(client, "z").await?;
    refuse_second_set(client, ["a", "b"]).await.context("a second Commit in one range")?;
    refuse_second_set(client, ["a", "z"]).await.context("a second Commit in two ranges")?;
    keep_sets_apart(client).await.context("a Commit after a refused one")?;
    replace_unsent_write(client).await.context("a write that the Commit cannot carry")?;
    commit_saved_copy(client).await.context("a saved transaction")?;
    wait_in_order(client).await.context("a wait for the second key")?;
    unlock_late(client).await.context("a delayed copy of a call")?;
    for value in [Some("later"), None] {
        lose_first_lock(client, value).await.context("a rollback between the steps of a call")?;
    }
    follow_holder(client).await.context("a snapshot after a wait")?;
    conclude(&[], "locks were awaited in order, and one set of writes was committed".to_owned())
}

async fn lock(client: &Client, keys: &[&str]) -> Result<PessimisticTransaction> {
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    txn.get_many_for_update(keys.iter().map(|key| (*key).to_owned())).await?;
    Ok(txn)
}

/// A Commit with these puts, for a transaction that has made no writes itself.
async fn commit(
    client: &Client,
    txn: &PessimisticTransaction,
    puts: &[(&str, &'static str)],
) -> Result<u64, Code> {
    let writes = puts.iter().map(|&(key, value)| TransactionWrite {
        key: key.to_owned().into(),
        write_op: Some(WriteOp::Put(value.into())),
        ttl_ms: 0,
    });
    let (token, reads) = (txn.save().token, Some(TransactionReads::default()));
    let request = CommitRequest { token, writes: writes.collect(), reads, first_attempt: true };
    let answer =
        TransactionsClient::new(client.channel()).commit(futures::stream::iter([request])).await;
    answer.map(|it| it.into_inner().version).map_err(|it| it.code())
}

/// The copy commits the writes from before it was saved, unless the original has written since.
async fn commit_saved_copy(client: &Client) -> Result<()> {
    let txn = lock(client, &["d", "e"]).await?;
    txn.put("d", "before").await?;
    let outdated = client.resume_pessimistic(txn.save());
    txn.put("e", "after").await?;
    let refused = outdated.commit().await;
    ensure!(matches!(refused, Err(Error::Invalid { .. })), "an outdated copy got {refused:?}");
    client.resume_pessimistic(txn.save()).commit().await?;
    let found = client.batch_get(["d", "e"]).await?;
    ensure!(found.iter().all(Option::is_some), "{found:?}");
    Ok(())
}

async fn refuse_second_set(client: &Client, keys: [&'static str; 2]) -> Result<()> {
    let (txn, first) = (lock(client, &keys).await?, [(keys[1], "first")]);
    let version = commit(client, &txn, &first).await;
    sleep(MOMENT).await;
    for other in [&[(keys[1], "second")][..], &[]] {
        let second = commit(client, &txn, other).await;
        ensure!(second == Err(Code::InvalidArgument), "other writes got {second:?}");
    }
    ensure!(commit(client, &txn, &first).await == version, "the same writes got another version");
    let found = client.get(keys[1]).await?.context("nothing was written")?;
    ensure!(found.value == "first" && Ok(found.version.0) == version, "{found:?}");
    Ok(())
}

/// The first Commit prewrites `z`, but not the primary, beside which it writes a key that is not locked.
async fn keep_sets_apart(client: &Client) -> Result<()> {
    // The spans of a token do not tell such long keys apart.
    let [primary, unlocked] = [100, 101].map(|length| "a".repeat(length));
    let txn = lock(client, &[primary.as_str(), "z"]).await?;
    let first = commit(client, &txn, &[(&unlocked, "refused"), ("z", "refused")]).await;
    ensure!(first == Err(Code::InvalidArgument), "{first:?}");
    sleep(MOMENT).await;
    let second = commit(client, &txn, &[("z", "second")]).await;
    ensure!(second == Err(Code::InvalidArgument), "other writes got {second:?}");
    Ok(txn.rollback().await?)
}

async fn replace_unsent_write(client: &Client) -> Result<()> {
    let txn = lock(client, &["b", "c"]).await?;
    txn.put("b", "short").await?;
    txn.put("c", vec![0_u8; LOCKED_WRITES_BYTES_MAX - 10]).await?;
    txn.put("b", "beyond the limit").await?;
    txn.delete("c").await?;
    txn.commit().await?;
    let found = client.get("b").await?.context("nothing was written")?;
    ensure!(found.value == "beyond the limit", "{found:?}");
    Ok(())
}

/// A call that waits for `m` leaves `z` free, and keeps `a` for longer than the lifetime of a lock.
async fn wait_in_order(client: &Client) -> Result<()> {
    let holder = lock(client, &["m"]).await?;
    let hold = async {
        sleep(MOMENT).await;
        holder.put("z", "of the holder").await?;
        let overtaken = client.with_timeout(LONG_WAIT).put("a", "of a rival").await;
        ensure!(overtaken.is_err(), "the lock of the first key has ended");
        anyhow::Ok(holder.commit().await?)
    };
    let (waiter, _) = tokio::try_join!(lock(client, &KEYS), hold)?;
    let value = waiter.get("z").await?;
    ensure!(value.as_deref() == Some(&b"of the holder"[..]), "the waiter has read {value:?}");
    waiter.commit().await?;
    sleep(MOMENT).await;
    Ok(())
}

/// One copy of a call is about to unlock `z` when another one reports all keys as locked.
async fn unlock_late(client: &Client) -> Result<()> {
    let holder = lock(client, &["m"]).await?;
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    let copy = client.resume_pessimistic(txn.save());
    let stalled = points::stall_next("before later keys are unlocked", MOMENT);
    let overtake = async {
        timeout(LONG_WAIT, stalled).await??;
        holder.rollback().await?;
        txn.get_many_for_update(KEYS).await?;
        ensure!(timeout(4 * MOMENT, lock(client, &["z"])).await.is_err(), "`z` is not locked");
        anyhow::Ok(txn.commit().await?)
    };
    tokio::join!(copy.get_many_for_update(KEYS), overtake).1.map(drop)
}

/// A call has locked `a` when its transaction is rolled back, and a rival writes or deletes `a` and `m` together.
async fn lose_first_lock(client: &Client, value: Option<&'static str>) -> Result<()> {
    let write =
        |value: Option<&'static str>| ["a", "m"].map(|key| (key.into(), value.map(Into::into)));
    client.batch(write(Some("earlier"))).await?;
    let holder = lock(client, &["m"]).await?;
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    let copy = client.resume_pessimistic(txn.save());
    let stalled = points::stall_next("before later keys are unlocked", 2 * MOMENT);
    let overtake = async {
        timeout(LONG_WAIT, stalled).await??;
        copy.get_for_update("a").await?;
        tokio::try_join!(copy.rollback(), holder.rollback())?;
        anyhow::Ok(client.batch(write(value)).await?)
    };
    let (found, written) = tokio::join!(txn.get_many_for_update(KEYS), overtake);
    written?;
    ensure!(!found.as_ref().is_ok_and(|it| it[0] != it[1]), "the call has read {found:?}");
    Ok(())
}

/// While a call waits for `m`, the value of `a` expires, and the holder writes another key than `m`.
async fn follow_holder(client: &Client) -> Result<()> {
    client.put_with_ttl("a", "brief", MOMENT).await?;
    let holder = lock(client, &["m"]).await?;
    let hold = async {
        sleep(2 * MOMENT).await;
        holder.put("x", "of the holder").await?;
        anyhow::Ok(holder.commit().await?)
    };
    let txn = client.begin_pessimistic(TransactionOptions::default()).await?;
    let (found, committed) = tokio::join!(txn.get_many_for_update(["a", "m"]), hold);
    committed?;
    ensure!(found?[0].is_none(), "an expired value was read");
    ensure!(txn.get("x").await?.is_some(), "the write of the holder is missing");
    Ok(txn.rollback().await?)
}
