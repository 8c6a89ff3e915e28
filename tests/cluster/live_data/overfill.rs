//! Attempts to write more into a key space than its byte limit allows.

use super::limits::{BYTES_MAX, VALUE_BYTES, is_full, live_bytes, set};
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rangedb_client::proto::{
    Eviction, Keyspace, PutRequest, RequestContext, TransferLeaderRequest,
};
use rangedb_client::{Client, Error};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{InProcessCluster, admin, wait};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const WRITERS: usize = 6;
const LIMIT: Duration = Duration::from_secs(60);

async fn start(eviction: Eviction) -> Result<(InProcessCluster, Client)> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["full/3"]).await?;
    let (prefix, eviction) = ("full/".into(), eviction.into());
    set(
        &client,
        Keyspace { prefix, bytes_max: BYTES_MAX, eviction, ttl_default_ms: 0, history_ms: 0 },
    )
    .await?;
    Ok((cluster, client.with_timeout(LIMIT)))
}

/// Puts new keys until one is refused as too much after `may_end` was set.
async fn fill(client: &Client, writer: usize, may_end: &AtomicBool) -> Result<()> {
    let mut number = 0;
    wait::until("the key space is full", 3 * LIMIT, async || {
        number += 1;
        let (key, value) =
            (format!("full/{writer}/{number:06}").into(), vec![7; VALUE_BYTES].into());
        let put = client.key_value().put(PutRequest { key, value, ..PutRequest::default() }).await;
        let refused = put.err().context("a put was accepted")?;
        ensure!(is_full(&refused) && may_end.load(Ordering::Relaxed), "{refused:?}");
        Ok(())
    })
    .await
}

/// Requests transfers until the range of the key has had another leader.
async fn move_leader(client: &Client, key: &str) -> Result<()> {
    let mut first = None;
    wait::until("another node leads the range", LIMIT, async || {
        let ranges = admin::ranges(client).await?;
        let range = ranges.iter().rfind(|it| &*it.start <= key.as_bytes()).context("no range")?;
        let (range_id, leader) = (range.range_id, range.leader_node_id);
        ensure!(leader != 0, "it has no leader");
        if *first.get_or_insert(leader) != leader {
            return Ok(());
        }
        let other = range.replicas.iter().find(|replica| replica.node_id != leader);
        let to_node_id = other.context("no other replica")?.node_id;
        let request = TransferLeaderRequest { range_id, to_node_id, dry_run: false };
        client.admin().transfer_leader(request).await?;
        anyhow::bail!("node {leader} leads it")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_holds_while_leaders_move_ranges_split_and_a_node_restarts() -> Result<()> {
    let (mut cluster, client) = start(Eviction::None).await?;
    let may_end = AtomicBool::new(false);
    let changes = async {
        for key in ["full/1", "full/4", "full/2"] {
            move_leader(&client, key).await?;
            admin::split_at(&client, key.as_bytes()).await?;
        }
        cluster.stop_node(0).await?;
        cluster.start_node(0).await?;
        move_leader(&client, "full/5").await?;
        may_end.store(true, Ordering::Relaxed);
        Ok(())
    };
    let writers = try_join_all((0..WRITERS).map(|writer| fill(&client, writer, &may_end)));
    tokio::try_join!(writers, changes)?;
    let live_bytes = live_bytes(&client).await?;
    ensure!(
        (BYTES_MAX * 90 / 100..=BYTES_MAX).contains(&live_bytes),
        "{live_bytes} bytes are live"
    );
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_without_keys_to_evict_refuses_new_data() -> Result<()> {
    let (cluster, client) = start(Eviction::Ttl).await?;
    let may_end = AtomicBool::new(true);
    try_join_all((0..WRITERS).map(|writer| fill(&client, writer, &may_end))).await?;
    let live_bytes = live_bytes(&client).await?;
    ensure!(live_bytes.abs_diff(BYTES_MAX) <= BYTES_MAX / 10, "{live_bytes} bytes are live");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_and_open_transactions_count_against_the_limit() -> Result<()> {
    let (cluster, client) = start(Eviction::None).await?;
    let seen_version = client.put("other", "").await?.0;
    // Two such values fit, and each is larger than the first allowance of most nodes.
    let value = || vec![7; BYTES_MAX as usize * 2 / 5];
    let retry = async |id: u8| {
        let request_id = vec![id; 16].into();
        let context =
            Some(RequestContext { request_id, seen_version, retry: true, ..Default::default() });
        let (key, value) = (format!("full/{id}").into(), value().into());
        let put = PutRequest { key, value, context, ..PutRequest::default() };
        anyhow::Ok(client.key_value().put(put).await?.into_inner().version)
    };
    let version = wait::until("the put is applied", LIMIT, async || retry(1).await).await?;
    let open = client.begin_pessimistic(Default::default()).await?;
    open.put("full/4", value()).await?;
    let refused = client.put("full/5", value()).await;
    ensure!(matches!(refused, Err(Error::KeyspaceFull { .. })), "{refused:?}");
    ensure!(retry(2).await.is_err(), "a put that claims to be a retry was accepted");
    ensure!(retry(1).await? == version, "the retry of an applied put gets its answer");
    open.commit().await?;
    ensure!(live_bytes(&client).await? <= BYTES_MAX);
    cluster.finish(&[]).await
}
