//! What ends a watch from outside: lost permissions, a rewind, an outage. And what does not end a lease.

use super::{expect_events, refused, start};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::{DeleteApiKeyRequest, PutRoleRequest};
use rangedb_etcd::wire::{LeaseTimeToLiveRequest, WatchCreateRequest};
use rangedb_tests::etcd::{RESPONSE_LIMIT, STORE, Watches, put_op, watch_of};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{child, wait};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;

const DENIED: &str = "etcdserver: permission denied";

async fn expect_end(watches: &mut Watches, message: &str) -> Result<()> {
    refused(timeout(RESPONSE_LIMIT, watches.responses.message()).await?, Code::Unavailable, message)
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_watches_and_leases_need_permissions_as_long_as_they_last() -> Result<()> {
    let (cluster, administrator) = start(true).await?;
    let native = cluster.caller(0).await?;
    native.create_role("own", &[("write", b"etcd/kown/")]).await?;
    native.create_role("lent", &[("read", b"etcd/klent/")]).await?;
    let (key_id, key) = native.create_api_key(&["own", "lent"]).await?;
    let user = administrator.with("token", &key);
    let lease =
        wait::until("the key is known", RESPONSE_LIMIT, async || Ok(user.grant(600).await?))
            .await?;

    user.write(vec![put_op("own/a", "", lease)]).await?;
    administrator.write(vec![put_op("secret", "", lease)]).await?;
    refused(user.revoke(lease).await, Code::PermissionDenied, DENIED)?;
    let describe = user.request(LeaseTimeToLiveRequest { id: lease, keys: true });
    refused(user.leases().lease_time_to_live(describe).await, Code::PermissionDenied, DENIED)?;
    administrator.put("secret", "detached").await?;
    user.revoke(lease).await?;

    let mut watches = user.watches().await?;
    let wide = watches.create(watch_of("")).await?;
    ensure!(wide.canceled && wide.cancel_reason.ends_with(DENIED), "{wide:?}");
    for prefix in ["own/", "lent/"] {
        ensure!(!watches.create(watch_of(prefix)).await?.canceled);
    }
    let emptied = PutRoleRequest { name: "lent".to_owned(), grants: Vec::new(), create: false };
    native.auth().put_role(native.request(emptied)).await?;
    let ended = watches.response().await?;
    ensure!(
        ended.canceled && ended.watch_id == 1 && ended.cancel_reason.ends_with(DENIED),
        "{ended:?}"
    );
    let written =
        administrator.write(vec![put_op("lent/a", "", 0), put_op("own/b", "", 0)]).await?;
    let responses = watches.until_progress().await?;
    expect_events(&responses, 0, &[("own/b=", written)])?;
    expect_events(&responses, 1, &[])?;

    native.auth().delete_api_key(native.request(DeleteApiKeyRequest { id: key_id })).await?;
    expect_end(&mut watches, "etcdserver: invalid auth token").await?;
    drop(watches);
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_ends_etcd_watches_as_compacted() -> Result<()> {
    let (cluster, client) = start(false).await?;
    let first = client.put("a", "right").await?;
    let moment = cluster.client().await?.put("native", "").await?.0.to_string();
    client.put("a", "wrong").await?;
    let mut watches = client.watches().await?;
    for prefix in ["a", "untouched"] {
        watches.create(watch_of(prefix)).await?;
    }
    let endpoint = cluster.endpoints().remove(0);
    let rewind = ["--endpoints", &endpoint, "admin", "rewind", STORE, "--to", &moment, "--yes"];
    let output = child::run("rangedb-cli", &rewind.map(str::to_owned), RESPONSE_LIMIT).await?;
    ensure!(output.code == Some(0), "{output:?}");
    for _ in 0..2 {
        let ended = watches.response().await?;
        ensure!(ended.canceled && ended.compact_revision > first, "{ended:?}");
    }
    wait::until("the store is open", RESPONSE_LIMIT, async || Ok(client.list("a", 0).await?))
        .await?;
    watches.create(WatchCreateRequest { start_revision: first, ..watch_of("a") }).await?;
    ensure!(watches.response().await?.compact_revision > first, "the old history is served");
    let id = watches.create(watch_of("a")).await?.watch_id;
    let written = client.put("a", "new").await?;
    expect_events(&watches.until_progress().await?, id, &[("a=new", written)])?;
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_ends_etcd_watches_that_require_a_leader_and_no_lease() -> Result<()> {
    let (mut cluster, client) = start(false).await?;
    let mut strict = client.with("hasleader", "true").watches().await?;
    let mut patient = client.watches().await?;
    for watches in [&mut strict, &mut patient] {
        watches.create(watch_of("a")).await?;
    }
    for is_placement in [true, false] {
        let lease = client.grant(6).await?;
        let processes = if is_placement { &mut cluster.placement } else { &mut cluster.nodes };
        let paused = processes.first_mut().context("there is one")?.child()?;
        paused.signal("-STOP")?;
        wait::let_run(Duration::from_secs(8)).await;
        if is_placement {
            expect_end(&mut strict, "etcdserver: no leader").await?;
        }
        paused.signal("-CONT")?;
        wait::until("the store serves", RESPONSE_LIMIT, async || Ok(client.put("b", "").await?))
            .await?;
        // The reaper would need much less to revoke the lease.
        wait::let_run(Duration::from_secs(1)).await;
        ensure!(client.renew(lease).await? == 6, "the lease has expired during the outage");
    }
    let written = client.put("a", "1").await?;
    expect_events(&patient.until_progress().await?, 0, &[("a=1", written)])?;
    cluster.finish(UNDER_FAULTS).await
}
