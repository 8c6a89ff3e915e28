//! A power failure of all storage nodes at the same moment.
//!
//! Unsynced writes of the Raft log are lost. The data stores, which do not sync every write, are reset to their
//! state before the workload, which is worse than any real power failure. All acknowledged writes must be recovered
//! from the Raft logs alone.

use anyhow::{Result, bail, ensure};
use rangedb_raft_log::fault::{SyncBehaviour, Unsynced};
use rangedb_tests::in_process::copy_folder;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::Profile;
use rangedb_tests::{InProcessCluster, Workload, admin, rounds, seed, wait};
use std::time::{Duration, Instant};

const NODES: usize = 3;
/// Acknowledged writes before the power failure.
const WRITES: usize = 1500;
const WRITES_LIMIT: Duration = Duration::from_secs(60);
/// Limit after the power is restored. A cluster that lost necessary data never serves, and uses all of this time.
const SERVE_LIMIT: Duration = Duration::from_secs(30);

/// Messages that are expected when nodes lose their disks, and when they find torn writes later.
const POWER_LOST: &[&str] = &[
    "the power is off",
    "the file was open during a power failure",
    "Truncating log file due to broken batch",
];

/// The state of a cluster after a power failure.
enum After {
    /// It serves, with these violations.
    Serves(Vec<String>),
    /// It detected that data is missing, and does not serve.
    Refuses(anyhow::Error),
}

/// Runs a workload and cuts the power during it.
async fn after_a_power_cut(seed: u64, sync: SyncBehaviour, unsynced: Unsynced) -> Result<After> {
    let mut cluster = InProcessCluster::start(1, NODES, 1).await?;
    cluster.wait_until_replicated().await?;
    let saved = tempfile::tempdir()?;
    for index in 0..NODES {
        // A clean stop leaves a complete data store to copy.
        cluster.stop_node(index).await?;
    }
    for index in 0..NODES {
        copy_folder(&cluster.nodes[index].engine_folder(), &saved.path().join(index.to_string()))?;
        cluster.nodes[index].disk.set_sync(sync);
        cluster.start_node(index).await?;
    }
    cluster.wait_until_ready().await?;

    // Enough keys that few are overwritten before the check.
    let profile = Profile { readers: 0, keys_per_writer: 1_000, ..Profile::new(seed) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    wait::until("enough was written", WRITES_LIMIT, async || {
        ensure!(workload.acknowledged() > WRITES, "{} writes", workload.acknowledged());
        Ok(())
    })
    .await?;
    let power_failed_at = Instant::now();
    cluster.power_off().await?;
    for (index, node) in cluster.nodes.iter().enumerate() {
        let engine = node.engine_folder();
        std::fs::remove_dir_all(&engine)?;
        copy_folder(&saved.path().join(index.to_string()), &engine)?;
        node.disk.set_sync(SyncBehaviour::Normal);
    }
    cluster.power_on(unsynced)?;
    Ok(match recover_and_verify(cluster, workload, power_failed_at).await {
        Ok(violations) => After::Serves(violations),
        Err(error) => After::Refuses(error),
    })
}

/// Starts the nodes again and compares their data with the record of the workload.
async fn recover_and_verify(
    mut cluster: InProcessCluster,
    workload: Workload,
    power_failed_at: Instant,
) -> Result<Vec<String>> {
    for index in 0..NODES {
        cluster.start_node(index).await?;
    }
    cluster.wait_until_ready().await?;
    let resumed = workload.wait_until_resumed(power_failed_at, SERVE_LIMIT).await?;
    let finished = workload.stop().await?;
    let client = cluster.client().await?;
    let violations = finished.violations(&client).await?;
    println!(
        "{} violations; writes resumed {:?} after the power failure",
        violations.len(),
        resumed.last
    );
    if violations.is_empty() {
        println!("{:?}", finished.verify(&client).await?);
        ensure!(admin::verify_replicas(&client).await? == NODES, "{NODES} replicas");
        cluster.finish(&[PEER_LOST, POWER_LOST].concat()).await?;
    }
    Ok(violations)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_power_cut_of_all_nodes_loses_nothing_acknowledged() -> Result<()> {
    for round in 0..rounds(2) {
        let seed = seed().wrapping_add(round as u64);
        // In every other round the unsynced writes are torn instead of lost.
        let unsynced = if round % 2 == 0 { Unsynced::Lost } else { Unsynced::Torn { seed } };
        match after_a_power_cut(seed, SyncBehaviour::Normal, unsynced).await? {
            After::Serves(violations) if violations.is_empty() => {}
            After::Serves(violations) => bail!("round {round}, {unsynced:?}: {violations:#?}"),
            After::Refuses(error) => {
                return Err(error.context(format!("round {round}, {unsynced:?}")));
            }
        }
    }
    Ok(())
}

/// Proves that the test above detects missing syncs.
#[tokio::test(flavor = "multi_thread")]
async fn without_syncs_the_same_power_cut_is_detected() -> Result<()> {
    match after_a_power_cut(seed(), SyncBehaviour::Ignored, Unsynced::Lost).await? {
        After::Serves(violations) => {
            ensure!(!violations.is_empty(), "a disk that ignores syncs lost nothing")
        }
        After::Refuses(error) => println!("the cluster refuses to serve: {error:#}"),
    }
    Ok(())
}
