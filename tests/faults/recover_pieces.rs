//! Both other nodes are lost while an outdated one catches up in pieces. It still has every older key.

use crate::recover::{LIMIT, node_ids, plan, put, succeed, wait_for_recovery_points};
use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::{Client, RangeQuery, Version};
use rangedb_tests::logs::{MAJORITY_LOST, UNDER_FAULTS};
use rangedb_tests::{ProcessCluster, Topology, admin, http, wait};
use std::time::Duration;

/// Short logs, and so little bandwidth that each of the twelve pieces takes two seconds.
const NODE_SETTINGS: &str = "raft_retain = \"32KiB\"\nraft_retain_entries = 4\nraft_retain_total = 0\n\
                             snapshots = { bandwidth = \"1MiB\", sends_max = 1 }\n";
const PIECE_SIZE: &str = "2MiB";
const KEYS: u64 = 1_400;
const VALUE_BYTES: usize = 16 << 10;
/// Every key with a multiple of this number is written again while the node is away.
const REWRITTEN_STEP: usize = 10;

fn key(number: u64) -> String {
    format!("data/{number:04}")
}

fn value(number: u64, round: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    StdRng::seed_from_u64(round * KEYS + number).fill(&mut value[..]);
    value
}

/// Returns the newest version.
async fn write(client: &Client, step: usize, round: u64) -> Result<Version> {
    let writes = (0..KEYS).step_by(step).map(|number| {
        let put = async move || Ok(client.put(key(number), value(number, round)).await?);
        wait::until("a write succeeds", LIMIT, put)
    });
    let versions: Vec<Version> = stream::iter(writes).buffer_unordered(8).try_collect().await?;
    versions.into_iter().max().context("a write")
}

/// Checks that all keys exist, and returns how many have the value of the second round.
async fn count_rewritten(client: &Client) -> Result<usize> {
    let entries: Vec<_> = wait::until("the keys are read", LIMIT, async || {
        Ok(client.range(RangeQuery::prefix("data/")).await?.try_collect::<Vec<_>>().await?)
    })
    .await?;
    ensure!(entries.len() as u64 == KEYS, "{} keys", entries.len());
    let mut rewritten = 0;
    for (entry, number) in entries.iter().zip(0..) {
        if entry.value[..] != value(number, 0)[..] {
            ensure!(entry.value[..] == value(number, 1)[..], "{} is wrong", key(number));
            rewritten += 1;
        }
    }
    Ok(rewritten)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_finds_every_older_key_after_the_first_piece() -> Result<()> {
    let node_settings = NODE_SETTINGS.to_owned();
    let topology = Topology { placement: 1, gateways: 1, node_settings, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    let ids = node_ids(&cluster, &client).await?;
    let older = write(&client, 1, 0).await?;
    wait_for_recovery_points(&cluster.nodes[0].data_dir, 1, older).await?;
    cluster.nodes[0].kill()?;
    write(&client, REWRITTEN_STEP, 1).await?;
    admin::set_config(&client, "range_piece_size", PIECE_SIZE).await?;
    // Logs are truncated once per second.
    wait::let_run(Duration::from_secs(5)).await;

    cluster.nodes[0].start()?;
    wait::until("the first piece is installed", LIMIT, async || {
        let installed = "rangedb_snapshot_installed_total";
        ensure!(http::metric(&cluster.nodes[0].http, installed).await? >= 1.0);
        Ok(())
    })
    .await?;
    cluster.nodes.iter_mut().rev().try_for_each(|node| node.kill())?;
    cluster.nodes[0].start()?;

    let planned = plan(&cluster, &ids[1..]).await?;
    let rewind = planned["rewind_version"].as_str().context("a rewind is possible")?;
    ensure!(Version(rewind.parse()?) >= older, "{planned}");
    let applied = succeed(&cluster, "recover apply --yes").await?;
    put(&client, "later").await?;
    let log = std::fs::read_to_string(&cluster.nodes[0].log)?;
    ensure!(log.contains("recovered a range from a remainder"), "{planned}");
    let rewritten = count_rewritten(&client).await?;
    ensure!((1..KEYS as usize / REWRITTEN_STEP).contains(&rewritten), "{rewritten} newer values");

    let offered = applied.lines().find_map(|line| line.strip_prefix("  rangedb-cli admin "));
    succeed(&cluster, &format!("{} --yes", offered.context("a rewind is offered")?)).await?;
    ensure!(count_rewritten(&client).await? == 0, "the rewind has left newer values");
    admin::check_contiguous_ranges(&client).await?;
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST].concat()).await
}
