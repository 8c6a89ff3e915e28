//! Encryption at rest (`docs/operate/encryption.md`). The other suites run encrypted with `RANGEDB_TEST_ENCRYPTED=1`.

mod conversion;
mod markers;
mod refusals;
mod rotation;

use anyhow::{Result, ensure};
use rangedb_tests::child::{self, Output};
use rangedb_tests::encryption::{key_file, new_key, save_keys};
use rangedb_tests::{ProcessCluster, ServerProcess, Topology};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
const ENGINES: [&str; 3] = ["rocksdb", "btree", "memory"];

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

fn encrypt(server: &mut ServerProcess, cluster_folder: &Path) {
    let flag = format!("--encryption-key-file {}", key_file(cluster_folder).display());
    server.arguments.extend(words(&flag));
}

/// Placement members and nodes.
fn stores(cluster: &mut ProcessCluster) -> impl Iterator<Item = &mut ServerProcess> {
    cluster.placement.iter_mut().chain(&mut cluster.nodes)
}

/// Prepares a cluster whose members and nodes take these engines in turn. Returns it with its master key, which
/// encrypts it if `is_encrypted`.
fn prepare(
    topology: &Topology,
    engines: &[&str],
    is_encrypted: bool,
) -> Result<(ProcessCluster, String)> {
    let (mut cluster, key) = (ProcessCluster::prepare(topology)?, new_key());
    let folder = cluster.folder().to_owned();
    save_keys(&folder, &key)?;
    for (member, engine) in cluster.placement.iter_mut().zip(engines.iter().cycle()) {
        member.arguments.extend(words(&format!("--engine {}", engine.replace("memory", "btree"))));
    }
    for (node, engine) in cluster.nodes.iter_mut().zip(engines.iter().cycle()) {
        node.arguments.extend(words(&format!("--engine {engine}")));
    }
    if is_encrypted {
        stores(&mut cluster).for_each(|server| encrypt(server, &folder));
    }
    Ok((cluster, key))
}

async fn admin(gateway: &str, line: &str) -> Result<Output> {
    child::run("rangedb-cli", &words(&format!("--endpoints {gateway} admin {line}")), LIMIT).await
}

async fn succeed(gateway: &str, line: &str) -> Result<String> {
    let output = admin(gateway, line).await?;
    ensure!(output.code == Some(0), "{line}: {output:?}");
    Ok(output.stdout)
}

/// What `admin keys status` prints, if all processes are encrypted and have their active master key.
async fn settled_status(gateway: &str) -> Result<Value> {
    let status: Value =
        serde_json::from_str(&succeed(gateway, "keys status --output json").await?)?;
    let processes = status["processes"].as_array().map_or(&[][..], Vec::as_slice);
    ensure!(
        processes.len() > 1 && processes.iter().all(|it| it["state"] == "encrypted"),
        "{status}"
    );
    Ok(status)
}
