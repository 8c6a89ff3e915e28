//! Storage nodes that are lost for good take the majority of ranges with them; `admin recover` brings the service back.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::proto::{GetRangeRequest, MoveReplicaRequest, TransferLeaderRequest};
use rangedb_client::{Client, RangeQuery, TransactionOptions, Version};
use rangedb_proto::internal::v1::{StoredFloors, StoredPoints};
use rangedb_tests::child::{self, Output};
use rangedb_tests::logs::{MAJORITY_LOST, UNDER_FAULTS};
use rangedb_tests::{ProcessCluster, Topology, admin, rounds, seed, wait};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

pub const LIMIT: Duration = Duration::from_secs(90);
pub const ACCOUNTS: usize = 80;
const CLIENTS: u64 = 4;

/// Runs `rangedb-cli admin` with these words.
pub async fn cli(cluster: &ProcessCluster, words: &str) -> Result<Output> {
    let line = format!("--endpoints {} admin {words}", cluster.endpoints().join(","));
    let arguments: Vec<_> = line.split(' ').map(|word| word.replace("''", "")).collect();
    child::run("rangedb-cli", &arguments, LIMIT).await
}

/// Runs a command that must succeed, and returns its output.
pub async fn succeed(cluster: &ProcessCluster, words: &str) -> Result<String> {
    let output = cli(cluster, words).await?;
    ensure!(output.code == Some(0), "{words}: {output:?}");
    Ok(output.stdout)
}

/// Runs a command that must fail for this reason.
pub async fn refuse(cluster: &ProcessCluster, words: &str, reason: &str) -> Result<()> {
    let output = cli(cluster, words).await?;
    ensure!(output.code != Some(0) && output.stderr.contains(reason), "{words}: {output:?}");
    Ok(())
}

/// The ids of the cluster's nodes, in the order of the processes.
pub async fn node_ids(cluster: &ProcessCluster, client: &Client) -> Result<Vec<u64>> {
    let nodes = admin::nodes(client).await?;
    let id = |address: &String| nodes.iter().find(|it| it.address == *address).map(|it| it.node_id);
    cluster.nodes.iter().map(|server| id(&server.grpc).context("it is registered")).collect()
}

/// Plans as soon as the nodes have been silent for long enough.
pub async fn plan(cluster: &ProcessCluster, lost: &[u64]) -> Result<Value> {
    let lost: Vec<_> = lost.iter().map(u64::to_string).collect();
    let words = format!("recover plan --lost {} --output json", lost.join(","));
    let plan = wait::until("the plan is accepted", LIMIT, async || {
        wait::let_run(Duration::from_millis(250)).await;
        succeed(cluster, &words).await
    });
    Ok(serde_json::from_str(&plan.await?)?)
}

pub async fn put(client: &Client, key: &'static str) -> Result<Version> {
    wait::until("a write succeeds", LIMIT, async || Ok(client.put(key, "value").await?)).await
}

pub async fn has(client: &Client, key: &'static str) -> Result<bool> {
    wait::until("a read succeeds", LIMIT, async || Ok(client.get(key).await?.is_some())).await
}

fn version(text: &Value) -> Result<Version> {
    Ok(Version(text.as_str().context("a version is named")?.parse()?))
}

pub fn account(number: usize) -> String {
    format!("bank/{number:02}")
}

/// Transfers between accounts, all of which begin at zero. Each leaves a note with the change beside both accounts.
pub struct Bank {
    pub tasks: JoinSet<()>,
    /// The notes of acknowledged transfers.
    pub notes: Arc<Mutex<Vec<(String, Version)>>>,
}

impl Bank {
    pub fn start(client: &Client) -> Self {
        Self::start_again(client, 0)
    }

    /// For the accounts of earlier banks, whose transfers must have other names also if the seed is given.
    pub fn start_again(client: &Client, earlier_banks: u64) -> Self {
        let mut bank = Self { tasks: JoinSet::new(), notes: Arc::default() };
        let seed = seed() ^ (earlier_banks * CLIENTS);
        for number in 0..CLIENTS {
            let (client, notes) = (client.clone(), Arc::clone(&bank.notes));
            let mut random = StdRng::seed_from_u64(seed ^ number);
            bank.tasks.spawn(async move {
                loop {
                    let from = random.random_range(0..ACCOUNTS / 2);
                    let to = random.random_range(ACCOUNTS / 2..ACCOUNTS);
                    if let Ok(written) = transfer(&client, from, to, random.random()).await {
                        notes.lock().extend(written);
                    }
                    wait::pause().await;
                }
            });
        }
        bank
    }

    pub async fn wait_for_transfers(&self, count: usize) -> Result<()> {
        let wanted = self.notes.lock().len() + 2 * count;
        wait::until("transfers succeed", LIMIT, async || {
            ensure!(self.notes.lock().len() >= wanted);
            Ok(())
        })
        .await
    }
}

async fn transfer(
    client: &Client,
    from: usize,
    to: usize,
    id: u64,
) -> Result<[(String, Version); 2]> {
    let note = |number| format!("{}/{id}", account(number));
    // A read of another range makes a serializable transaction commit in two phases.
    let isolation = rangedb_client::Isolation::Serializable;
    let txn =
        client.begin(TransactionOptions { isolation, ..TransactionOptions::default() }).await?;
    if id.is_multiple_of(2) {
        txn.get("bank/rate").await?;
    }
    for (number, change) in [(from, -1), (to, 1)] {
        let balance = txn.get(account(number)).await?.map_or(Ok(0), |value| amount(&value))?;
        txn.put(account(number), (balance + change).to_string());
        txn.put(note(number), change.to_string());
    }
    let version = txn.commit().await?;
    Ok([(note(from), version), (note(to), version)])
}

fn amount(value: &[u8]) -> Result<i64> {
    Ok(std::str::from_utf8(value)?.parse()?)
}

pub async fn read_bank(client: &Client) -> Result<BTreeMap<String, i64>> {
    wait::until("the accounts are read", LIMIT, async || {
        let entries: Vec<_> =
            client.range(RangeQuery::prefix("bank/")).await?.try_collect().await?;
        entries
            .iter()
            .map(|it| Ok((String::from_utf8(it.key.to_vec())?, amount(&it.value)?)))
            .collect()
    })
    .await
}

/// The transfers that lack a half, and the accounts that differ from their notes.
pub fn torn(bank: &BTreeMap<String, i64>) -> Vec<&str> {
    let mut sums: BTreeMap<&str, i64> = BTreeMap::new();
    for (key, amount) in bank {
        let (account, transfer) = key.split_at(account(0).len());
        *sums.entry(account).or_default() += if transfer.is_empty() { -amount } else { *amount };
        *sums.entry(transfer).or_default() += amount;
    }
    sums.into_iter().filter(|(_, sum)| *sum != 0).map(|(name, _)| name).collect()
}

/// Moves the leadership of the range that has this key, and its only replica if the node has none.
async fn lead_on(client: &Client, key: &str, to_node_id: u64) -> Result<()> {
    wait::until("the node leads the range", LIMIT, async || {
        let request = GetRangeRequest { key: Bytes::from(key.to_owned()), ..Default::default() };
        let range =
            client.admin().get_range(request).await?.into_inner().range.context("a range")?;
        let (range_id, from_node_id, dry_run) = (range.range_id, range.leader_node_id, false);
        if !range.replicas.iter().any(|it| it.node_id == to_node_id) {
            client
                .admin()
                .move_replica(MoveReplicaRequest { range_id, from_node_id, to_node_id, dry_run })
                .await?;
        } else if from_node_id != to_node_id {
            client
                .admin()
                .transfer_leader(TransferLeaderRequest { range_id, to_node_id, dry_run })
                .await?;
        }
        ensure!(from_node_id == to_node_id, "{range:?}");
        Ok(())
    })
    .await
}

/// Loses the second and the third node under load. The first one has missed many transfers and a split in the upper
/// half of the accounts, and few in the lower half. Returns the notes, and a version from before it fell behind.
async fn lose_two_nodes(
    cluster: &mut ProcessCluster,
    client: &Client,
    ids: &[u64],
) -> Result<(Vec<(String, Version)>, Version)> {
    admin::split_at(client, b"idle").await?;
    admin::split_at(client, account(ACCOUNTS / 2).as_bytes()).await?;
    lead_on(client, "idle", ids[0]).await?;
    put(client, "idle").await?;
    let mut bank = Bank::start(client);
    // The idle range becomes quiescent on the survivor. Its moment must go on all the same.
    wait::let_run(Duration::from_secs(5)).await;
    bank.wait_for_transfers(20 * rounds(1)).await?;
    let early = bank.notes.lock().last().context("a transfer")?.1;
    wait_for_recovery_points(&cluster.nodes[0].data_dir, 3, early).await?;

    lead_on(client, &account(0), ids[1]).await?;
    lead_on(client, &account(ACCOUNTS / 2), ids[2]).await?;
    let (survivor, third) = (cluster.nodes[0].process(), cluster.nodes[2].process());
    let _cut = cluster.network()?.cut([(survivor, third), (third, survivor)]);
    bank.wait_for_transfers(20).await?;
    admin::split_at(client, account(ACCOUNTS * 3 / 4).as_bytes()).await?;
    bank.wait_for_transfers(20).await?;
    let second = cluster.nodes[1].process();
    let _isolated = cluster.network()?.cut([(survivor, second), (second, survivor)]);
    bank.wait_for_transfers(10).await?;
    for node in cluster.nodes.iter_mut().rev() {
        node.kill()?;
    }
    bank.tasks.shutdown().await;
    cluster.nodes[0].start()?;
    let notes = bank.notes.lock().clone();
    Ok((notes, early))
}

/// Waits until the first node has stored, for all three ranges, a closed timestamp above this version.
/// Waits until the node with this folder has stored that so many ranges are complete up to a version.
pub async fn wait_for_recovery_points(
    folder: &Path,
    ranges: usize,
    version: Version,
) -> Result<()> {
    wait::until("the recovery points are stored", LIMIT, async || {
        let content = |name| {
            let file = std::fs::read(folder.join(name)).ok()?;
            Some(file[1..file.len() - 4].to_vec())
        };
        let stored = content("RECOVERY_POINTS").context("no points are stored")?;
        let StoredPoints { points, floors_id } = StoredPoints::decode(&stored[..])?;
        let floors = StoredFloors::decode(&content("RECOVERY_FLOORS").unwrap_or_default()[..])?;
        let floor = |number: u32| {
            floors
                .versions
                .get((number as usize).checked_sub(1)?)
                .filter(|_| floors.id == floors_id)
        };
        let newer = points.iter().filter(|it| floor(it.floor).unwrap_or(&it.version) > &version.0);
        ensure!(newer.count() == ranges, "{points:?}");
        Ok(())
    })
    .await
}

/// No range lacks a note up to the version that is named for it.
fn check_moments(
    status: &Value,
    notes: &[(String, Version)],
    bank: &BTreeMap<String, i64>,
) -> Result<()> {
    let ranges = status["ranges"].as_array().context("ranges")?;
    for (note, written) in notes {
        let range = ranges.iter().rfind(|range| range["start"].as_str() <= Some(note));
        let complete = version(&range.context("every key is listed")?["complete_version"])?;
        ensure!(
            *written > complete || bank.contains_key(note),
            "{note} at {written} is missing: {status}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_nodes_are_lost_and_transactions_are_whole_after_the_rewind() -> Result<()> {
    let topology = Topology { placement: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let ids = node_ids(&cluster, &client).await?;
    refuse(&cluster, "recover apply --yes", "no recovery is planned").await?;
    refuse(&cluster, &format!("recover plan --lost {}", ids[1]), "has not been silent").await?;

    let (notes, early) = lose_two_nodes(&mut cluster, &client, &ids).await?;
    let lost_at = Instant::now();
    let planned = plan(&cluster, &ids[1..]).await?;
    // The moment is older than this retention already.
    admin::set_config(&client, "gc_retention", "10s").await?;
    admin::set_config(&client, "transaction_lifetime_max", "10s").await?;
    let applied_at = Instant::now();
    let applied = succeed(&cluster, "recover apply --yes").await?;
    put(&client, "later").await?;
    println!(
        "{applied}writes resumed {:?} after the loss, {:?} after `apply` began",
        lost_at.elapsed(),
        applied_at.elapsed()
    );
    let status: Value =
        serde_json::from_str(&succeed(&cluster, "recover status --output json").await?)?;
    ensure!(status["ranges"] == planned["ranges"], "{planned}\n{status}");
    let moment = version(&status["rewind_version"])?;
    let idle = status["ranges"].as_array().and_then(|ranges| ranges.last()).context("ranges")?;
    ensure!(version(&idle["complete_version"])? > early, "{status}");
    let bank = read_bank(&client).await?;
    check_moments(&status, &notes, &bank)?;
    ensure!(notes.iter().any(|(note, _)| !bank.contains_key(note)), "the survivor did not lag");
    println!("{} torn before the rewind", torn(&bank).len());

    // The lost nodes are a majority of the old ranges.
    cluster.nodes[1..].iter_mut().try_for_each(|node| node.start())?;
    for node in &mut cluster.nodes[1..] {
        node.wait_for_failure(LIMIT).await?;
        ensure!(std::fs::read_to_string(&node.log)?.contains("was removed from the cluster"));
    }
    cluster.add_node()?.start()?;
    cluster.add_node()?.start()?;
    admin::wait_until_replicated(&client, 3).await?;

    let mut offered = applied.lines().filter_map(|line| line.strip_prefix("  rangedb-cli admin "));
    succeed(&cluster, &format!("{} --yes", offered.next().context("a rewind is offered")?)).await?;
    succeed(&cluster, offered.next().context("the hold is named")?).await?;
    let bank = read_bank(&client).await?;
    ensure!(!bank.is_empty() && torn(&bank).is_empty(), "not whole: {:?}", torn(&bank));
    for (note, written) in &notes {
        ensure!(
            bank.contains_key(note) == (*written <= moment),
            "{note} at {written}, rewound to {moment}"
        );
    }
    ensure!(has(&client, "idle").await? && !has(&client, "later").await?);
    admin::check_contiguous_ranges(&client).await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_without_a_survivor_are_given_up_only_on_request_and_apply_outlasts_crashes()
-> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "replication_factor", "1").await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::split_at(&client, b"m").await?;
    put(&client, "a").await?;
    put(&client, "z").await?;
    cluster.add_node()?.start()?;
    cluster.wait_until_ready().await?;
    let ids = node_ids(&cluster, &client).await?;
    let ranges = wait::until("each node has one range", LIMIT, async || {
        let ranges = admin::ranges(&client).await?;
        if ranges.iter().all(|it| it.replicas.iter().all(|it| it.node_id == ids[0])) {
            lead_on(&client, "z", ids[1]).await?;
        }
        ensure!(ranges.iter().all(|it| it.replicas.len() == 1), "{ranges:?}");
        ensure!(ranges[0].replicas[0].node_id != ranges[1].replicas[0].node_id);
        ensure!(admin::nodes(&client).await?.iter().all(|node| node.replicas == 1));
        Ok(ranges)
    })
    .await?;
    let lost = usize::from(ranges[1].replicas[0].node_id == ids[1]);
    cluster.nodes[lost].kill()?;

    plan(&cluster, &[ids[lost]]).await?;
    succeed(&cluster, "recover cancel").await?;
    ensure!(!succeed(&cluster, "holds list").await?.contains("recovery"));
    let planned = plan(&cluster, &[ids[lost]]).await?;
    let spans = planned["ranges"].as_array().context("ranges")?;
    ensure!(
        matches!(&spans[..], [span] if span["start"] == "m" && span["node_id"].is_null()),
        "{planned}"
    );
    refuse(&cluster, "recover apply --yes", "--create-empty").await?;
    cluster.nodes[lost].start()?;
    cluster.nodes[lost].wait_for_failure(LIMIT).await?;

    cluster.nodes[1 - lost].kill()?;
    let apply = "recover apply --yes --create-empty --timeout 1s";
    wait::until("the recovery waits", LIMIT, async || {
        refuse(&cluster, apply, "does not answer").await
    })
    .await?;
    refuse(&cluster, "recover cancel", "applied in part").await?;
    cluster.placement[0].kill()?;
    cluster.placement[0].start()?;
    cluster.nodes[1 - lost].start()?;
    wait::until("the recovery ends by itself", LIMIT, async || {
        let status = succeed(&cluster, "recover status").await?;
        ensure!(status.contains("all ranges serve again"), "{status}");
        Ok(())
    })
    .await?;
    ensure!(has(&client, "a").await? && !has(&client, "z").await?);
    put(&client, "z").await?;
    ensure!(
        admin::ranges(&client).await?[0].range_id == ranges[0].range_id,
        "a working range was replaced"
    );
    cluster.finish(&[UNDER_FAULTS, MAJORITY_LOST].concat()).await
}
