//! A cluster under load is backed up fully and then continuously, while processes are killed and paused, links are cut,
//! and ranges split, merge and move. Random moments are restored, and compared with reads of the source at their versions.
//!
//! `RANGEDB_TEST_ROUNDS` is the size of the data in MiB.

use super::commands::{Administrator, JOB_ERRORS, key_option, smallest, version};
use super::s3::{self, S3Server};
use super::state::{BRIEF, VALUE_BYTES, bulk_key, compare, fill};
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::{Client, Error, RangeQuery, TransactionOptions, Version};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, chaos, rounds, seconds, seed, wait};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const ACCOUNTS: usize = 40;
const BALANCE: i64 = 100;
const WRITERS: u64 = 6;
const MOMENTS: usize = 5;

type Environment<'a> = &'a [(String, String)];

#[tokio::test(flavor = "multi_thread")]
async fn every_moment_under_faults_is_restored_from_a_folder() -> Result<()> {
    let folder = tempfile::tempdir()?;
    restore_random_moments(&folder.path().display().to_string(), &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_moment_under_faults_is_restored_from_s3() -> Result<()> {
    let server = S3Server::start().await?;
    restore_random_moments(s3::URL, &server.environment).await
}

fn account(number: usize) -> String {
    format!("bank/{number:02}")
}

async fn restore_random_moments(url: &str, environment: Environment<'_>) -> Result<()> {
    let (seed, length, bytes) = (seed(), seconds(15), rounds(10) << 20);
    let (mut cluster, keys) = start_source(environment, bytes / VALUE_BYTES).await?;
    let (client, admin) = (cluster.client().await?, Administrator::of(&cluster.endpoints()));
    let stop = CancellationToken::new();
    let write = |number| {
        tokio::spawn(write(client.clone(), seed ^ number, bytes / VALUE_BYTES, stop.clone()))
    };
    let writers: Vec<_> = (0..WRITERS).map(write).collect();

    let place = format!("{url} {}", key_option(&cluster, "7")?);
    // The full backup takes at least a third of the time of the faults.
    let bandwidth = 3 * bytes as u64 / length.as_secs();
    let schedule =
        admin.run(&format!("backup schedule {place} --log --bandwidth {bandwidth}B")).await?;
    admin.wait_for_job(&schedule, |job| job["message"] != "").await?;
    chaos::inject(&mut cluster, seed, length, &keys).await?;
    stop.cancel();
    let mut moments: Vec<_> = try_join_all(writers).await?.concat();
    let last = client.with_timeout(chaos::RECOVERY_LIMIT).put("last", "write").await?;
    admin.wait_until_restorable(last).await?;
    admin.run(&format!("backup verify {place}")).await?;
    let backups = admin.run(&format!("backup list {place}")).await?;
    ensure!(backups.as_array().is_some_and(|all| all.len() == 1), "the log had a gap: {backups}");

    let first = version(&backups[0]["version"])?;
    moments.retain(|moment| *moment > first);
    println!("{} moments in {} ranges", moments.len(), admin::ranges(&client).await?.len());
    let mut random = StdRng::seed_from_u64(seed);
    for _ in 0..MOMENTS {
        // Exactly at a write, or just before it.
        let moment = moments.choose(&mut random).context("nothing was written")?;
        let moment = Version(moment.0 - random.random_range(0..2));
        restore_moment(&client, &place, environment, (moment, last)).await?;
    }
    admin
        .run(&format!("backup restore {place} --to {} --prefix changing/ --into copy/", last.0))
        .await?;
    compare((&client, "changing/", last), (&client, "copy/")).await?;
    cluster.finish(&[UNDER_FAULTS, JOB_ERRORS].concat()).await
}

/// Starts a cluster with its data in more than twenty ranges. Returns keys at which faults change ranges.
async fn start_source(
    environment: Environment<'_>,
    bulk_keys: usize,
) -> Result<(ProcessCluster, Vec<String>)> {
    let mut cluster =
        ProcessCluster::start_with_faults(Topology { nodes: 4, ..Topology::default() }).await?;
    for gateway in &mut cluster.gateways {
        gateway.environment = environment.to_vec();
        gateway.restart_as(false).await?;
    }
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    // The source is read at the moments long after them.
    admin::set_config(&client, "gc_retention", "2h").await?;
    let mut keys: Vec<_> = (0..ACCOUNTS).step_by(2).map(account).collect();
    keys.extend((0..bulk_keys).step_by(bulk_keys / 64).map(bulk_key));
    keys.extend((0..100).step_by(10).map(|number| format!("changing/{number:03}")));
    for key in keys.iter().step_by(4) {
        admin::split_at(&client, key.as_bytes()).await?;
    }
    fill(&client, bulk_keys).await?;
    let opened =
        (0..ACCOUNTS).map(|number| (account(number).into(), Some(BALANCE.to_string().into())));
    client.batch(opened).await?;
    Ok((cluster, keys))
}

fn balance(value: &[u8]) -> i64 {
    String::from_utf8_lossy(value).parse().expect("an account holds a number")
}

/// Makes every kind of change, and returns the versions that it has seen.
async fn write(
    client: Client,
    seed: u64,
    bulk_keys: usize,
    stop: CancellationToken,
) -> Vec<Version> {
    let (mut random, mut versions) = (StdRng::seed_from_u64(seed), Vec::new());
    while !stop.is_cancelled() {
        let (number, value) = (random.random_range(0..100), random.random::<u64>().to_string());
        let (key, bulk) =
            (format!("changing/{number:03}"), bulk_key(random.random_range(0..bulk_keys)));
        let written = match random.random_range(0..24) {
            0 => client.delete_range(key, format!("changing/{:03}", number + 30)).await,
            1 => client.delete(bulk).await,
            2 => client.put(bulk, value).await,
            3 | 4 => client.put_with_ttl(key, value, Duration::from_secs(86_400)).await,
            5 | 6 => {
                client.put_with_ttl(format!("{BRIEF}{number}"), value, Duration::from_secs(3)).await
            }
            7..14 => client.put(key, value).await,
            _ => transfer(&client, number % ACCOUNTS, random.random_range(0..ACCOUNTS)).await,
        };
        // A write that fails may be applied or not; the source decides what a moment holds.
        versions.extend(written);
        wait::pause().await;
    }
    versions
}

async fn transfer(client: &Client, from: usize, to: usize) -> Result<Version, Error> {
    let transfer = client.transact(TransactionOptions::default(), |txn| async move {
        for (number, amount) in [(from, -7), (to, 7)] {
            let old = balance(&txn.get(account(number)).await?.unwrap_or_default());
            txn.put(account(number), (old + amount).to_string());
        }
        Ok::<_, Error>(())
    });
    transfer.await.map(|()| client.seen_version())
}

/// Restores a moment into a new cluster. `last` is the last version of the source.
async fn restore_moment(
    source: &Client,
    place: &str,
    environment: Environment<'_>,
    (moment, last): (Version, Version),
) -> Result<()> {
    let mut cluster = ProcessCluster::prepare(&smallest())?;
    cluster.gateways[0].environment = environment.to_vec();
    let cluster = cluster.start_all().await?;
    let began = Instant::now();
    Administrator::of(&cluster.endpoints())
        .run(&format!("backup restore {place} --to {}", moment.0))
        .await?;
    let (took, target) = (began.elapsed(), cluster.client().await?);
    let keys = compare((source, "", moment), (&target, "")).await?;
    println!("restored {keys} keys of version {} in {took:?}", moment.0);
    let accounts: Vec<_> = target.range(RangeQuery::prefix("bank/")).await?.try_collect().await?;
    let total: i64 = accounts.iter().map(|account| balance(&account.value)).sum();
    ensure!(total == ACCOUNTS as i64 * BALANCE, "the accounts hold {total}");
    ensure!(target.put("new", "write").await? > last, "versions go on above the old ones");
    cluster.finish(JOB_ERRORS).await
}
