//! Master keys change under load, while processes are killed.

use super::{ENGINES, LIMIT, prepare, settled_status, stores};
use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_tests::encryption::{key_file, new_key, save_keys};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::workload::Profile;
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, child, http, rounds, seed, wait};
use std::time::{Duration, Instant};

const RELOAD_INTERVAL_MS: u64 = 200;
const REFRESH_FAILS: &str = "the encryption keys cannot be refreshed";

/// One node of each engine. The last takes its keys from a command.
async fn start() -> Result<(ProcessCluster, String)> {
    let topology = Topology { gateways: 1, ..Topology::default() };
    let (mut cluster, key) = prepare(&topology, &ENGINES, true)?;
    let command = format!("cat {}", key_file(cluster.folder()).display());
    let arguments = &mut cluster.nodes[2].arguments;
    arguments.truncate(arguments.len() - 2);
    arguments.extend(["--encryption-key-command".to_owned(), command]);
    for server in stores(&mut cluster) {
        let name = "RANGEDB_ENCRYPTION__RELOAD_INTERVAL".to_owned();
        server.environment.push((name, format!("{RELOAD_INTERVAL_MS}ms")));
    }
    let cluster = cluster.start_all().await?;
    cluster.wait_until_replicated().await?;
    Ok((cluster, key))
}

/// Waits until `admin keys status` lists so many master keys, and permits to remove all but one.
async fn wait_for_keys(gateway: &str, count: usize) -> Result<()> {
    wait::until("all processes have the new key", LIMIT, async || {
        let status = settled_status(gateway).await?;
        let keys = status["master_keys"].as_array().context("a list")?;
        let needed = keys.iter().filter(|key| key["may_be_removed"] == false).count();
        ensure!((keys.len(), needed) == (count, 1), "{status}");
        Ok(())
    })
    .await
}

/// Without their master key, processes go on serving and report it.
async fn check_mistake_is_reported(cluster: &ProcessCluster, key: &str) -> Result<()> {
    save_keys(cluster.folder(), &new_key())?;
    wait::until("the mistake is reported", LIMIT, async || {
        let output = super::admin(&cluster.gateways[0].grpc, "keys status").await?;
        ensure!(output.code == Some(1), "{output:?}");
        ensure!(output.stdout.matches("lacks master key").count() == 6, "{output:?}");
        let failing = "rangedb_encryption_key_refresh_failing";
        ensure!(http::metric(&cluster.nodes[0].http, failing).await? > 0.0);
        Ok(())
    })
    .await?;
    cluster.client().await?.put("meanwhile", "v").await?;
    save_keys(cluster.folder(), key)?;
    wait_for_keys(&cluster.gateways[0].grpc, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_under_load_and_kills_loses_nothing_and_retires_the_old_key() -> Result<()> {
    let ((mut cluster, mut key), seed) = (start().await?, seed());
    let (folder, gateway) = (cluster.folder().to_owned(), cluster.gateways[0].grpc.clone());
    let profile = Profile { writers: 4, readers: 1, keys_per_writer: 200, ..Profile::new(seed) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    let (mut random, mut old) = (StdRng::seed_from_u64(seed), String::new());
    for round in 0..rounds(3) {
        old = std::mem::replace(&mut key, new_key());
        save_keys(&folder, &format!("{key}{old}"))?;
        for server in [&mut cluster.nodes[round % 3], &mut cluster.placement[round % 3]] {
            wait::let_run(Duration::from_millis(random.random_range(0..RELOAD_INTERVAL_MS))).await;
            server.kill()?;
            server.start()?;
        }
        cluster.wait_until_ready().await?;
        wait_for_keys(&gateway, 2).await?;
        save_keys(&folder, &key)?;
        wait_for_keys(&gateway, 1).await?;
        workload.wait_until_resumed(Instant::now(), LIMIT).await?;
    }
    check_mistake_is_reported(&cluster, &key).await?;

    stores(&mut cluster).try_for_each(|server| server.kill())?;
    save_keys(&folder, &old)?;
    for server in stores(&mut cluster) {
        let line = child::expect_refusal(server.kind.program(), &server.arguments).await?;
        ensure!(line.contains("lacks master key"), "{line}");
    }
    save_keys(&folder, &key)?;
    stores(&mut cluster).try_for_each(|server| server.start())?;
    cluster.wait_until_ready().await?;
    workload.wait_until_resumed(Instant::now(), LIMIT).await?;
    let client = cluster.client().await?;
    println!("{:?}", workload.stop().await?.verify(&client).await?);
    ensure!(admin::verify_replicas(&client).await? == 3, "three replicas");
    cluster.finish(&[UNDER_FAULTS, &[REFRESH_FAILS]].concat()).await
}
