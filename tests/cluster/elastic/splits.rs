//! Splits at many keys, splits that are requested at the same time, and the number of splits by load.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rangedb_client::Client;
use rangedb_client::proto::{SplitRangeRequest, split_range_request::At};
use rangedb_tests::admin::check_contiguous_ranges;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, admin, child, wait};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::MissedTickBehavior;

const LIMIT: Duration = Duration::from_secs(120);

fn key(number: u32) -> String {
    format!("key-{number:04}")
}

async fn start() -> Result<(ProcessCluster, Client)> {
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    Ok((cluster, client))
}

/// On a busy machine placement may elect a new leader, which does not know that ranges were split by hand.
async fn start_without_merges() -> Result<(ProcessCluster, Client)> {
    let (cluster, client) = start().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    Ok((cluster, client))
}

/// Runs `admin ranges split`, and returns its JSON.
async fn split(cluster: &ProcessCluster, arguments: &[&str]) -> Result<Value> {
    let endpoints = cluster.endpoints().join(",");
    let command = ["--endpoints", &endpoints, "--output", "json", "admin", "ranges", "split"];
    let words: Vec<String> = command.iter().chain(arguments).map(|it| (*it).to_owned()).collect();
    let output = child::run("rangedb-cli", &words, LIMIT).await?;
    ensure!(output.code == Some(0), "{output:?}");
    Ok(serde_json::from_str(&output.stdout)?)
}

/// The first keys of all ranges but the first.
async fn bounds(client: &Client) -> Result<Vec<String>> {
    let ranges = admin::ranges(client).await?.into_iter().filter(|range| !range.start.is_empty());
    Ok(ranges.map(|range| String::from_utf8_lossy(&range.start).into_owned()).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_are_split_at_the_keys_of_a_file_by_few_entries() -> Result<()> {
    const KEYS: u32 = 520;
    let (cluster, client) = start_without_merges().await?;
    let written = || (0..KEYS).step_by(13);
    try_join_all(written().map(|number| client.put(key(number), "value"))).await?;
    // Its tombstone crosses a hundred of the new bounds.
    let deleted = 100..200;
    client.delete_range(key(deleted.start), key(deleted.end)).await?;
    let file = tempfile::NamedTempFile::new()?;
    let lines = (0..KEYS).rev().chain([7]).map(|number| key(number) + "\r\n\r\n");
    std::fs::write(&file, lines.collect::<String>())?;
    let from_file = ["--from-file", &file.path().to_string_lossy()];

    let planned = split(&cluster, &[from_file[0], from_file[1], "--dry-run"]).await?;
    assert_eq!(planned, json!({"state": "planned", "keys": KEYS, "new_ranges": KEYS}));
    assert_eq!(bounds(&client).await?, [""; 0]);
    let version_before = admin::ranges(&client).await?[0].version;
    let done = split(&cluster, &from_file).await?;
    assert_eq!(done, json!({"state": "done", "keys": KEYS, "new_ranges": KEYS}));
    check_contiguous_ranges(&client).await?;
    assert_eq!(bounds(&client).await?, (0..KEYS).map(key).collect::<Vec<_>>());
    let newest = admin::ranges(&client).await?.iter().map(|range| range.version).max();
    assert_eq!(newest, Some(version_before + 2), "one entry for each pass");
    for number in written() {
        let found = client.get(key(number)).await?.is_some();
        ensure!(found != deleted.contains(&number), "{} is found: {found}", key(number));
    }
    let again = split(&cluster, &["--at", &key(3), "--at", "z"]).await?;
    assert_eq!(again, json!({"state": "done", "keys": 2, "new_ranges": 1}));
    cluster.finish(PEER_LOST).await
}

/// Regression: half of them were refused, because another caller's job was running or had moved the key.
#[tokio::test(flavor = "multi_thread")]
async fn all_splits_that_several_callers_request_at_once_are_made() -> Result<()> {
    const CALLERS: u32 = 4;
    const KEYS: u32 = 16;
    let (cluster, client) = start_without_merges().await?;
    let request_all = async |caller: u32| {
        for number in (caller..KEYS).step_by(CALLERS as usize) {
            let at = Some(At::AtKey(key(number).into()));
            client.admin().split_range(SplitRangeRequest { at, ..Default::default() }).await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..CALLERS).map(request_all)).await?;
    wait::until("every key begins a range", LIMIT, async || {
        let bounds = bounds(&client).await?;
        ensure!(bounds == (0..KEYS).map(key).collect::<Vec<_>>(), "{bounds:?}");
        Ok(())
    })
    .await?;
    cluster.finish(PEER_LOST).await
}

/// Regression: the left part kept the load of the whole until the next measurement, and was halved again and again.
#[tokio::test(flavor = "multi_thread")]
async fn a_uniform_load_just_above_the_threshold_causes_one_split() -> Result<()> {
    const THRESHOLD: u64 = 300;
    /// At most 400 gets a second. A slow machine only lowers the load.
    const GETS_A_TICK: u32 = 40;
    let (cluster, client) = start().await?;
    admin::set_config(&client, "range_split_requests_per_second", &THRESHOLD.to_string()).await?;
    let version_before = admin::ranges(&client).await?[0].version;
    let load = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(100));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut keys = (0..1_009).map(|step| key(step * 389 % 1_009)).cycle();
        loop {
            ticks.tick().await;
            try_join_all(keys.by_ref().take(GETS_A_TICK as usize).map(|key| client.get(key)))
                .await?;
        }
    };
    let settled = wait::until("all parts are measured below the threshold", LIMIT, async || {
        let ranges = admin::ranges(&client).await?;
        let loads: Vec<u64> = ranges.iter().map(|range| range.reads_per_second).collect();
        let is_low = |load: &u64| (1..=THRESHOLD).contains(load);
        ensure!(loads.len() > 1 && loads.iter().all(is_low), "{loads:?}");
        Ok(ranges)
    });
    let ranges = tokio::select! {
        failed = load => return failed,
        ranges = settled => ranges?,
    };
    // Every split and every merge raises the version.
    let versions: Vec<u64> = ranges.iter().map(|range| range.version).collect();
    assert_eq!(versions, [version_before + 1; 2]);
    cluster.finish(PEER_LOST).await
}
