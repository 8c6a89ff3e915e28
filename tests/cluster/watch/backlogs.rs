//! Ten times the backlog costs each reader of the history at most twelve times the moves of the engine.
//!
//! `RANGEDB_TEST_ROUNDS` sets the number of changes in the larger backlog. Each size has a cluster of its own.

use super::commands::{LIMIT, next_change, start_smallest};
use crate::backup::commands::{Administrator, JOB_ERRORS, folder_of, limit};
use anyhow::{Result, ensure};
use rangedb_client::{Client, Version, WatchQuery};
use rangedb_etcd::wire::WatchCreateRequest;
use rangedb_tests::engine_work::{defer_size_checks, moves};
use rangedb_tests::etcd::{self, EtcdClient, put_op, watch_of};
use rangedb_tests::{ProcessCluster, http, rounds, wait};
use std::path::Path;

const READERS: [&str; 4] = ["a watch", "the etcd port", "a link", "the change log"];
const CHANGES: usize = 20_000;
/// With these, the larger backlog has several pages for each reader.
const VALUE_BYTES: usize = 1 << 10;
const KEYS_PER_VERSION: usize = 100;

#[tokio::test(flavor = "multi_thread")]
async fn ten_times_the_backlog_costs_each_reader_at_most_twelve_times_the_work() -> Result<()> {
    let changes = rounds(CHANGES);
    let (small, large) =
        tokio::try_join!(Box::pin(catch_up(changes / 10)), Box::pin(catch_up(changes)))?;
    println!("{READERS:?}: {small:?}, then {large:?}");
    for (reader, (small, large)) in READERS.iter().zip(small.iter().zip(large)) {
        let is_linear = small.moves > 0.0 && large.moves <= 12.0 * small.moves;
        ensure!(is_linear, "{reader}: {small:?}, then {large:?}");
        ensure!(large.listed_pages > 0.0, "{reader} has used no kept list: {large:?}");
    }
    Ok(())
}

#[derive(Clone, Copy, Debug)]
struct Work {
    moves: f64,
    /// Pages that were read from a kept list.
    listed_pages: f64,
}

impl Work {
    async fn so_far(cluster: &ProcessCluster) -> Result<Self> {
        let page = http::get(&cluster.nodes[0].http, "/metrics").await?.1;
        let listed_pages = http::samples(&page, "rangedb_node_histories_total{by=\"list\"}").sum();
        Ok(Self { moves: moves(cluster).await?, listed_pages })
    }

    fn since(self, before: Self) -> Self {
        let listed_pages = self.listed_pages - before.listed_pages;
        Self { moves: self.moves - before.moves, listed_pages }
    }
}

/// The work of each of [`READERS`], which have missed so many changes and catch up one after the other.
async fn catch_up(changes: usize) -> Result<Vec<Work>> {
    let (mut cluster, _) = start_smallest().await?;
    let port = etcd::serve(&mut cluster).await?.remove(0);
    let client = cluster.client().await?.with_timeout(LIMIT);
    defer_size_checks(&client).await?;
    let (standby, copy) = start_smallest().await?;
    let [admin, standby_admin] = [&cluster, &standby].map(|it| Administrator::of(&it.endpoints()));
    let (version, revision) = (client.put("events/", "").await?, port.put("events/", "").await?);

    admin.run("replication allow events --prefix events/").await?;
    let source = cluster.endpoints().join(",");
    standby_admin.run(&format!("replication create events --from {source} --wait")).await?;
    standby_admin.run("replication pause events").await?;
    // The change log falls behind while its folder is not mounted.
    let (url, mounted) = (folder_of(&cluster), cluster.folder().join("mounted"));
    let mount = |folder: &Path| {
        std::os::unix::fs::symlink(folder, format!("{url}.new"))?;
        std::fs::rename(format!("{url}.new"), &url)
    };
    std::fs::create_dir(&mounted)?;
    mount(&mounted)?;
    let schedule = admin.run(&format!("backup schedule {url} --log")).await?;
    admin.wait_until_restorable(version).await?;
    mount("/dev/null".as_ref())?;
    admin.wait_for_job(&schedule, |job| job["error"] != "").await?;

    write_backlog(&client, &port, changes).await?;
    let last = client.put("events/last", "").await?;
    port.advance_feed().await?;
    let mut samples = vec![Work::so_far(&cluster).await?];
    watch(&client, version, changes).await?;
    samples.push(Work::so_far(&cluster).await?);
    watch_etcd(&port, revision, changes).await?;
    samples.push(Work::so_far(&cluster).await?);
    standby_admin.run("replication resume events").await?;
    wait::until("the link has caught up", limit(), async || {
        ensure!(copy.get("events/last").await?.is_some());
        Ok(())
    })
    .await?;
    standby_admin.run("replication pause events").await?;
    samples.push(Work::so_far(&cluster).await?);
    mount(&mounted)?;
    admin.wait_until_restorable(last).await?;
    samples.push(Work::so_far(&cluster).await?);

    standby.finish(&[]).await?;
    cluster.finish(JOB_ERRORS).await?;
    Ok(samples.windows(2).map(|pair| pair[1].since(pair[0])).collect())
}

/// Writes the same keys natively and through the etcd port. Later versions have smaller keys, so that no scan finds the
/// changes in the order of the pages.
async fn write_backlog(client: &Client, port: &EtcdClient, changes: usize) -> Result<()> {
    let keys: Vec<_> = (0..changes).map(|number| format!("events/{number:07}")).collect();
    let value = "v".repeat(VALUE_BYTES);
    for keys in keys.rchunks(KEYS_PER_VERSION) {
        client
            .batch(keys.iter().map(|key| (key.clone().into(), Some(value.clone().into()))))
            .await?;
        port.write(keys.iter().map(|key| put_op(key, &value, 0)).collect()).await?;
    }
    Ok(())
}

async fn watch(client: &Client, after: Version, changes: usize) -> Result<()> {
    let mut stream = client.watch(WatchQuery::prefix("events/").after(after)).await?;
    for _ in 0..changes {
        next_change(&mut stream).await?;
    }
    ensure!(next_change(&mut stream).await?.key == "events/last");
    Ok(())
}

async fn watch_etcd(port: &EtcdClient, after: i64, changes: usize) -> Result<()> {
    let mut watches = port.watches().await?;
    let request = WatchCreateRequest { start_revision: after + 1, ..watch_of("events/") };
    let mut events = watches.create(request).await?.events.len();
    while events < changes {
        let response = watches.response().await?;
        ensure!(!response.canceled, "{response:?}");
        events += response.events.len();
    }
    ensure!(events == changes, "{events} events of {changes}");
    Ok(())
}
