//! A disk that refuses writes although it is not full: acknowledged writes are kept, the process exits with a clear
//! error, and the node continues after a restart once the cause is removed. For full disks see `disk_states.rs`.
//!
//! A limit on the file size simulates the cause: it works on every machine, and fails in the middle of a write.

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use rangedb_client::Options;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, Topology, wait};
use std::time::Duration;

const SHAPE: Topology =
    Topology { placement: 1, nodes: 1, gateways: 1, node_settings: String::new(), secure: false };
/// The Raft log reaches it first, because it also holds all data.
const SPACE_BYTES: u64 = 4 << 20;
const VALUE_BYTES: usize = 64 << 10;
const WRITES_PER_ROUND: usize = 16;
const ROUNDS_MAX: usize = 64;
const LIMIT: Duration = Duration::from_secs(15);

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_refuses_writes_loses_nothing_and_says_what_to_do() -> Result<()> {
    let mut cluster = ProcessCluster::start(SHAPE).await?;
    let options = Options { timeout: Duration::from_secs(2), ..Options::default() };
    let client = rangedb_client::Client::connect_with(cluster.endpoints(), options).await?;
    client.put("before", "v").await?;
    cluster.nodes[0].child()?.limit_file_size(Some(SPACE_BYTES))?;

    let mut acknowledged = vec![];
    let mut refused = None;
    for round in 0..ROUNDS_MAX {
        let writes = (0..WRITES_PER_ROUND).map(|number| {
            let client = &client;
            async move {
                let key = format!("{round}/{number}");
                let put = client.put(key.clone(), vec![round as u8; VALUE_BYTES]).await;
                (key, put)
            }
        });
        for (key, put) in join_all(writes).await {
            match put {
                Ok(version) => acknowledged.push((key, round as u8, version)),
                Err(error) => refused = Some(error.to_string()),
            }
        }
        if refused.is_some() {
            break;
        }
    }
    let refused = refused.context("no write was ever refused")?;
    eprintln!("{} writes, then: {refused}", acknowledged.len());
    cluster.nodes[0].wait_for_failure(LIMIT).await?;
    let line = last_error_line(&cluster)?;
    eprintln!("{line}");
    for words in ["raft log", &*cluster.nodes[0].data_dir.display().to_string(), "start"] {
        ensure!(line.contains(words), "`{words}` is not in: {line}");
    }

    // The restarted process has no limit.
    cluster.nodes[0].start()?;
    cluster.wait_until_ready().await?;
    wait::until("it serves again", LIMIT, async || Ok(client.put("after", "v").await?)).await?;
    ensure!(client.get("before").await?.is_some(), "lost");
    ensure!(!acknowledged.is_empty(), "no write was acknowledged");
    for (key, byte, version) in acknowledged {
        let found = client.get(key.clone()).await?.with_context(|| format!("{key} is lost"))?;
        ensure!(found.version == version, "{key}");
        ensure!(found.value.len() == VALUE_BYTES && found.value.iter().all(|found| *found == byte));
    }
    let allowed = ["raft log", "rangedb-storage-node: ", "fatal", "log file allocation failed"];
    cluster.finish(&[PEER_LOST, &allowed].concat()).await
}

fn last_error_line(cluster: &ProcessCluster) -> Result<String> {
    let log = std::fs::read_to_string(&cluster.nodes[0].log)?;
    ensure!(!log.contains("panicked"), "it panicked: {log}");
    let mut lines = log.lines().filter(|line| line.starts_with("rangedb-storage-node: "));
    Ok(lines.next_back().context("no error line")?.to_owned())
}
