//! What happens to one prefix has no effect on the others.

use super::commands::{
    LIMIT, administer, check_no_rewind, is_too_old, next_change, start_smallest,
};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::{ChangeKind, Client, RangeQuery, TransactionOptions, Version, WatchQuery};
use rangedb_tests::logs::{MAJORITY_LOST, PEER_LOST};
use rangedb_tests::{admin, wait};

/// Checks that only `logs/` has lost this version.
async fn check_history(client: &Client, version: Version) -> Result<()> {
    ensure!(is_too_old(&client.get_at("logs/1", version).await));
    // A range that answers late refuses the watch after its first response.
    let refused = async || {
        ensure!(is_too_old(&client.watch(WatchQuery::all().after(version)).await));
        Ok(())
    };
    wait::until("the watch is refused at once", LIMIT, refused).await?;
    for key in ["a/1", "orders/1"] {
        let old = client.get_at(key, version).await?;
        ensure!(old.is_some_and(|old| old.value == "old"), "{key}");
        let mut changes = client.watch(WatchQuery::key(key).after(version)).await?;
        ensure!(next_change(&mut changes).await?.value == "new", "{key}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reclaim_leaves_other_prefixes_their_history() -> Result<()> {
    let (cluster, client) = start_smallest().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let mut before = Version::ZERO;
    for key in ["a/1", "logs/1", "orders/1"] {
        before = client.put(key, "old").await?;
    }
    let txn = client.begin(TransactionOptions::default()).await?;
    ensure!(txn.get("stock/1").await?.is_none());
    let mut logs = client.watch(WatchQuery::prefix("logs/")).await?;
    for key in ["a/1", "orders/1", "logs/1"] {
        client.put(key, "new").await?;
    }
    next_change(&mut logs).await?;
    // The watch is not notified of this version, which becomes the safe point.
    client.put("other/1", "new").await?;
    administer(&cluster, "reclaim --yes logs/").await?;

    let written = client.put("logs/2", "new").await?;
    ensure!(next_change(&mut logs).await?.version == written, "this watch was not behind");
    txn.put("stock/1", "new");
    txn.commit().await?;
    check_history(&client, before).await?;
    admin::split_at(&client, b"b").await?;
    check_history(&client, before).await?;
    // The safe point of the right range does not become that of the left one.
    administer(&cluster, "reclaim --yes logs/").await?;
    let left = admin::ranges(&client).await?[0].range_id;
    administer(&cluster, &format!("ranges merge {left} --wait")).await?;
    check_history(&client, before).await?;

    administer(&cluster, &format!("holds create --at {before}")).await?;
    check_no_rewind(&cluster, &format!("logs/1 --to {before}")).await?;
    check_no_rewind(&cluster, &format!("l --to {before}")).await?;
    administer(&cluster, &format!("rewind --yes orders/ --to {before}")).await?;
    let rewound = wait::until("it is open", LIMIT, async || Ok(client.get("orders/1").await?));
    ensure!(rewound.await?.is_some_and(|order| order.value == "old"));
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erased_tenant_appears_as_deleted_and_the_others_keep_their_history() -> Result<()> {
    let (cluster, client) = start_smallest().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::split_at(&client, b"t/acme/m").await?;
    let mut before = Version::ZERO;
    for key in ["t/acme/a", "t/acme/z", "t/beta/a"] {
        before = client.put(key, "old").await?;
    }
    let txn = client.begin(TransactionOptions::default()).await?;
    ensure!(txn.get("t/beta/a").await?.is_some());
    client.put("t/beta/a", "new").await?;
    client.delete("t/acme/a").await?;
    administer(&cluster, "reclaim --yes t/acme/").await?;
    ensure!(is_too_old(&client.get_at("t/acme/a", before).await), "another range has a key of it");
    check_no_rewind(&cluster, &format!("t/ --to {before}")).await?;

    client.delete("t/acme/z").await?;
    administer(&cluster, "reclaim --yes t/acme/").await?;
    ensure!(client.get_at("t/acme/z", before).await?.is_none());
    ensure!(client.count(RangeQuery::prefix("t/").at(before)).await? == 1);
    ensure!(txn.get("t/acme/z").await.is_err(), "a snapshot must be exact");
    let mut changes = client.watch(WatchQuery::prefix("t/").after(before)).await?;
    let mut stale = vec!["t/acme/a", "t/acme/z", "t/beta/a"];
    while !stale.is_empty() {
        let change = next_change(&mut changes).await?;
        let is_update = change.key == "t/beta/a" && change.value == "new";
        let is_erasure = change.kind == ChangeKind::DeleteRange && !change.affects(b"t/beta/a");
        ensure!(is_update || is_erasure, "{change:?}");
        stale.retain(|key| !change.affects(key.as_bytes()));
    }

    check_no_rewind(&cluster, &format!("t/acme/ --to {before}")).await?;
    administer(&cluster, &format!("rewind --yes t/ --to {before}")).await?;
    let rewound = wait::until("it is open", LIMIT, async || Ok(client.get("t/beta/a").await?));
    ensure!(rewound.await?.is_some_and(|it| it.value == "old"));
    ensure!(client.count(RangeQuery::prefix("t/acme/")).await? == 0);
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_without_deletions_of_spans_is_refused_behind_an_erasure() -> Result<()> {
    let (cluster, client) = start_smallest().await?;
    let before = client.put("t/beta/a", "old").await?;
    client.put("t/acme/a", "missed").await?;
    client.delete("t/acme/a").await?;
    client.put("t/beta/a", "new").await?;
    administer(&cluster, "reclaim --yes t/acme/").await?;
    let watch = |prefix: &'static str, kind: ChangeKind| {
        WatchQuery::prefix(prefix).after(before).kinds([kind])
    };
    for kind in [ChangeKind::Put, ChangeKind::Delete] {
        ensure!(is_too_old(&client.watch(watch("t/", kind)).await), "{kind:?}");
    }
    let mut deletions = client.watch(watch("t/", ChangeKind::DeleteRange)).await?;
    ensure!(next_change(&mut deletions).await?.affects(b"t/acme/a"));
    let mut neighbour = client.watch(watch("t/beta/", ChangeKind::Put)).await?;
    ensure!(next_change(&mut neighbour).await?.value == "new");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_without_a_leader_stops_no_watch_of_its_former_half() -> Result<()> {
    let (mut cluster, client) = start_smallest().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::set_config(&client, "replication_factor", "1").await?;
    let mut left = client.watch(WatchQuery::prefix("a/")).await?;
    let mut right = client.watch(WatchQuery::prefix("z/")).await?;
    admin::split_at(&client, b"m").await?;
    cluster.add_node()?.start()?;
    cluster.wait_until_ready().await?;
    let (stays, leaves) = wait::until("the ranges are on two nodes", LIMIT, async || {
        let ranges = admin::ranges(&client).await?;
        let nodes: Vec<_> = ranges.iter().map(|range| range.leader_node_id).collect();
        if nodes[0] == nodes[1] {
            let (id, from, to) = (ranges[1].range_id, nodes[1], 3 - nodes[1].min(2));
            administer(&cluster, &format!("ranges move {id} --from {from} --to {to} --wait"))
                .await?;
        }
        let is_alone = ranges.iter().all(|range| range.replicas.len() == 1);
        ensure!(is_alone && nodes[0] != nodes[1] && !nodes.contains(&0), "{ranges:?}");
        Ok((nodes[0], nodes[1]))
    })
    .await?;
    let nodes = admin::nodes(&client).await?;
    let address = &nodes.iter().find(|node| node.node_id == leaves).context("no node")?.address;
    let index =
        cluster.nodes.iter().position(|node| node.grpc == *address).context("no process")?;
    cluster.nodes[index].kill()?;

    let written = client.put("a/1", "1").await?;
    ensure!(next_change(&mut left).await?.version == written, "node {stays} is healthy");
    cluster.nodes[index].start()?;
    let written = client.put("z/1", "1").await?;
    ensure!(next_change(&mut right).await?.version == written);
    cluster.finish(&[PEER_LOST, MAJORITY_LOST].concat()).await
}
