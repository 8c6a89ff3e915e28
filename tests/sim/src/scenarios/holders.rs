//! Locks, leases of etcd and reservations of spans last as long as promised, and then end. A busy machine cannot show that
//! with real processes, because it may delay a renewal.

use super::setup::{self, until};
use crate::cluster::Cluster;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_client::proto::{BeginAgainRequest, CreateEtcdStoreRequest, ReadSpan};
use rangedb_client::{Client, Error, LockOptions, TransactionOptions, Version};
use rangedb_etcd::wire::{self, kv_client::KvClient, lease_client::LeaseClient};
use rangedb_sim_world::now;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    renew_a_lock(&cluster.client()).await?;
    renew_a_lease(&cluster).await?;
    repeat_an_empty_commit(&cluster.client()).await?;
    outlast_a_reservation(&cluster.client()).await
}

async fn renew_a_lock(client: &Client) -> Result<()> {
    let lock = client.lock_with("lock", LockOptions::new().ttl(SECOND)).await?;
    for _ in 0..20 {
        sleep(SECOND / 4).await;
        ensure!(lock.is_held() && client.try_lock("lock").await?.is_none(), "the lock is lost");
    }
    lock.put("guarded", "value").await?;
    lock.release().await?;
    client.try_lock("lock").await?.map(drop).context("the lock is not released")
}

async fn renew_a_lease(cluster: &Cluster) -> Result<()> {
    let store = CreateEtcdStoreRequest { prefix: "etcd/".into(), ..Default::default() };
    cluster.client().admin().create_etcd_store(store).await?;
    let channel = rangedb_grpc::endpoint(&cluster.etcd_endpoints()[0])?.connect_lazy();
    let (mut keys, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
    let get = wire::RangeRequest { key: "leased".into(), ..Default::default() };
    until("the store serves", async || Ok(keys.range(get.clone()).await?)).await?;
    let id = leases.lease_grant(wire::LeaseGrantRequest { ttl: 2, id: 0 }).await?.into_inner().id;
    keys.put(wire::PutRequest { key: get.key.clone(), lease: id, ..Default::default() }).await?;
    sleep(SECOND * 18 / 10).await;
    let (renewed, renewal) = (now(), tokio_stream::once(wire::LeaseKeepAliveRequest { id }));
    let answer = leases.lease_keep_alive(renewal).await?.into_inner().message().await?;
    ensure!(answer.is_some_and(|it| it.ttl == 2), "the lease has ended early");
    while now() < renewed + 4 * SECOND && keys.range(get.clone()).await?.into_inner().count > 0 {
        sleep(SECOND / 50).await;
    }
    let lasted = now().saturating_sub(renewed);
    ensure!((2 * SECOND..4 * SECOND).contains(&lasted), "a lease of 2 s has lasted {lasted:?}");
    Ok(())
}

/// A transaction without locks has nothing that ends with its timeout, so a late copy of its Commit has the same result.
async fn repeat_an_empty_commit(client: &Client) -> Result<()> {
    let options = TransactionOptions { timeout: SECOND, ..Default::default() };
    let txn = client.begin_pessimistic(options).await?;
    let (saved, version) = (txn.save(), txn.commit().await?);
    sleep(2 * SECOND).await;
    ensure!(client.resume_pessimistic(saved).commit().await? == version, "another version");
    Ok(())
}

/// The holder never calls again. A write waits for its reservation, and then succeeds within the default timeout.
/// With a shorter one it ends as `Unavailable`, and names the reservation.
async fn outlast_a_reservation(client: &Client) -> Result<()> {
    let reserve = vec![ReadSpan { start: "dead/".into(), end: "dead0".into() }];
    let request = BeginAgainRequest { lost_attempts: 3, reserve, ..Default::default() };
    let begun = TransactionsClient::new(client.channel()).begin_again(request).await?.into_inner();
    let refused = client.with_timeout(SECOND).put("dead/key", "value").await;
    ensure!(
        matches!(&refused, Err(Error::Unavailable { message }) if message.contains("reserved")),
        "a short write ended with {refused:?}"
    );
    let waited = client.put("dead/key", "value").await?.since(Version(begun.id));
    ensure!(begun.reserved && waited > 2 * SECOND, "the write has waited {waited:?} for {begun:?}");
    Ok(())
}
