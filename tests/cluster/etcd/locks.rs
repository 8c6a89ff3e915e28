//! The services Lock and Election.

use super::{refused, start};
use anyhow::{Context as _, Result, ensure};
use rangedb_etcd::wire::election_client::ElectionClient;
use rangedb_etcd::wire::lock_client::LockClient;
use rangedb_etcd::wire::{
    CampaignRequest, LeaderRequest, LockRequest, LockResponse, ProclaimRequest, ResignRequest,
    UnlockRequest,
};
use rangedb_tests::etcd::{EtcdClient, RESPONSE_LIMIT, revision};
use rangedb_tests::wait;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::{Code, Status};

#[tokio::test(flavor = "multi_thread")]
async fn etcd_locks_and_elections_serve_their_candidates_in_order() -> Result<()> {
    let (cluster, client) = start(false).await?;
    timeout(RESPONSE_LIMIT, a_lock_passes_to_the_next_that_still_waits(&client)).await??;
    timeout(RESPONSE_LIMIT, an_observer_sees_each_leader(&client)).await??;
    cluster.finish(&[]).await
}

fn lock(client: &EtcdClient, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
    let (mut locks, name) = (LockClient::new(client.channel.clone()), "job".into());
    tokio::spawn(async move { Ok(locks.lock(LockRequest { name, lease }).await?.into_inner()) })
}

async fn wait_for_candidates(client: &EtcdClient, prefix: &str, count: i64) -> Result<()> {
    wait::until("the candidates are queued", RESPONSE_LIMIT, async || {
        let found = client.list(prefix, 0).await?;
        ensure!(found.count == count, "not {count}: {found:?}");
        Ok(())
    })
    .await
}

async fn a_lock_passes_to_the_next_that_still_waits(client: &EtcdClient) -> Result<()> {
    refused(lock(client, 5).await?, Code::Unknown, "etcdserver: requested lease not found")?;
    let holder = client.grant(600).await?;
    let held = lock(client, holder).await??;
    ensure!(held.key == format!("job/{holder:x}"), "{held:?}");
    ensure!(lock(client, holder).await??.key == held.key, "a repeated call holds the lock, too");

    let mut queue = Vec::new();
    for count in 2..=5 {
        let lease = client.grant(600).await?;
        queue.push((lease, lock(client, lease)));
        wait_for_candidates(client, "job/", count).await?;
    }
    let [impatient, revoked, next, last] =
        <[_; 4]>::try_from(queue).ok().context("there are four")?;
    impatient.1.abort();
    client.revoke(revoked.0).await?;
    refused(revoked.1.await?, Code::Unknown, "mutex: session is expired")?;
    wait_for_candidates(client, "job/", 3).await?;

    let mut locks = LockClient::new(client.channel.clone());
    let unlocked = locks.unlock(UnlockRequest { key: held.key }).await?.into_inner();
    ensure!(revision(next.1.await??.header) >= revision(unlocked.header));
    let ended = client.revoke(next.0).await?;
    ensure!(revision(last.1.await??.header) >= ended);
    Ok(())
}

async fn an_observer_sees_each_leader(client: &EtcdClient) -> Result<()> {
    let mut elections = ElectionClient::new(client.channel.clone());
    let vote = || LeaderRequest { name: "vote".into() };
    let campaign = |lease, value: &'static str| {
        let mut elections = ElectionClient::new(client.channel.clone());
        let request = CampaignRequest { name: "vote".into(), lease, value: value.into() };
        tokio::spawn(async move { elections.campaign(request).await })
    };
    refused(elections.leader(vote()).await, Code::Unknown, "election: no leader")?;
    let mut leaders = elections.observe(vote()).await?.into_inner();
    let mut observe = async |expected: &str| -> Result<()> {
        let kv = leaders.message().await?.and_then(|it| it.kv).context("no leader")?;
        ensure!(kv.value == expected, "{kv:?} instead of {expected}");
        Ok(())
    };

    // Without a lease the candidate gets one.
    let first = campaign(0, "ann").await??.into_inner().leader;
    ensure!(first.as_ref().is_some_and(|it| it.lease > 0), "{first:?}");
    observe("ann").await?;
    let second = campaign(client.grant(600).await?, "bob");
    wait_for_candidates(client, "vote/", 2).await?;
    let proclamation = ProclaimRequest { leader: first.clone(), value: "ann again".into() };
    elections.proclaim(proclamation.clone()).await?;
    observe("ann again").await?;
    let leader = elections.leader(vote()).await?.into_inner().kv.context("no key")?;
    ensure!(leader.value == "ann again", "{leader:?}");

    elections.resign(ResignRequest { leader: first }).await?;
    second.await??;
    observe("bob").await?;
    refused(elections.proclaim(proclamation).await, Code::Unknown, "election: not leader")?;
    let nameless = elections.resign(ResignRequest { leader: None }).await;
    refused(nameless, Code::Unknown, "\"leader\" field must be provided")
}
