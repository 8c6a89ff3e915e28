//! Leases are granted, renewed and revoked, and expire.

use super::{expect_events, refused, start};
use anyhow::{Result, ensure};
use rangedb_etcd::wire::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use rangedb_tests::etcd::{EtcdClient, put_op, watch_of};
use rangedb_tests::wait;
use std::time::Duration;
use tonic::Code;

const NOT_FOUND: &str = "etcdserver: requested lease not found";

#[tokio::test(flavor = "multi_thread")]
async fn etcd_leases_end_with_their_keys_when_they_are_revoked_or_expire() -> Result<()> {
    let (cluster, client) = start(false).await?;
    grants_are_checked_and_listed(&client).await?;
    tokio::try_join!(
        a_revocation_is_one_revision(&client),
        a_lease_is_renewed_or_expires(&client)
    )?;
    cluster.finish(&[]).await
}

async fn describe(client: &EtcdClient, id: i64) -> Result<LeaseTimeToLiveResponse> {
    let request = LeaseTimeToLiveRequest { id, keys: true };
    Ok(client.leases().lease_time_to_live(request).await?.into_inner())
}

async fn grants_are_checked_and_listed(client: &EtcdClient) -> Result<()> {
    let grant = async |id, ttl| client.leases().lease_grant(LeaseGrantRequest { id, ttl }).await;
    ensure!(grant(-7, 9_000_000_000).await?.get_ref().id == -7);
    ensure!(grant(8, 600).await?.get_ref().ttl == 600);
    refused(grant(8, 5).await, Code::FailedPrecondition, "etcdserver: lease already exists")?;
    refused(grant(9, 9_000_000_001).await, Code::OutOfRange, "etcdserver: too large lease TTL")?;
    let listed = client.leases().lease_leases(LeaseLeasesRequest {}).await?.into_inner().leases;
    ensure!(listed.iter().map(|it| it.id).eq([8, -7]), "{listed:?}");
    let shortest = grant(0, -1).await?.into_inner();
    ensure!(shortest.id > 0 && shortest.ttl == 2, "{shortest:?}");
    Ok(())
}

async fn a_revocation_is_one_revision(client: &EtcdClient) -> Result<()> {
    let (lease, other) = (client.grant(600).await?, client.grant(600).await?);
    client.write(["r/a", "r/b", "r/c", "r/d"].map(|key| put_op(key, "", lease)).into()).await?;
    client.write(vec![put_op("r/b", "", other), put_op("r/c", "", 0)]).await?;
    let described = describe(client, lease).await?;
    let is_running = (500..600).contains(&described.ttl) && described.granted_ttl == 600;
    ensure!(is_running && described.keys == ["r/a", "r/d"], "{described:?}");

    let mut watches = client.watches().await?;
    watches.create(watch_of("r/")).await?;
    let revoked = client.revoke(lease).await?;
    expect_events(&watches.until_progress().await?, 0, &[("-r/a", revoked), ("-r/d", revoked)])?;
    refused(client.revoke(lease).await, Code::NotFound, NOT_FOUND)?;
    refused(client.write(vec![put_op("r/a", "", lease)]).await, Code::NotFound, NOT_FOUND)?;
    ensure!(client.renew(lease).await? == 0 && describe(client, lease).await?.ttl == -1);
    Ok(())
}

/// The simulation checks when a lease ends, which a busy machine cannot show.
async fn a_lease_is_renewed_or_expires(client: &EtcdClient) -> Result<()> {
    let (short, long) = (client.grant(2).await?, client.grant(600).await?);
    wait::until("the short lease expires", Duration::from_secs(120), async || {
        ensure!(describe(client, short).await?.ttl == -1);
        Ok(())
    })
    .await?;
    ensure!(client.renew(long).await? == 600);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_etcd_lease_is_revoked_in_parts() -> Result<()> {
    let (cluster, client) = start(false).await?;
    let (lease, padding) = (client.grant(600).await?, "k".repeat(4000));
    for txn in 0..20 {
        let put = |number| put_op(&format!("{txn}/{number}/{padding}"), "", lease);
        client.write((0..110).map(put).collect()).await?;
    }
    // A revocation outlasts its call, and calls that wait for it do not disturb it.
    let _revoked = client.revoke(lease).await;
    wait::until("the keys are gone", Duration::from_secs(120), async || {
        ensure!(describe(&client, lease).await?.ttl == -1);
        Ok(())
    })
    .await?;
    let list = async || Ok(client.list("", 0).await?);
    ensure!(wait::until("the keys are read", Duration::from_secs(120), list).await?.count == 0);
    cluster.finish(&[]).await
}
