//! The procedure of docs/internals/feature-levels.md under load: the test restarts what `admin upgrade check` names,
//! and waits for nothing else. `RANGEDB_TEST_ROUNDS` adds pairs of upgrades and rollbacks.

use super::cli::{Cli, LIMIT};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, Error, Options, TransactionOptions, TransactionScope};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{ProcessCluster, ServerProcess, Topology, admin, rounds, wait};
use rangedb_types::SupportedLevels;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// How a client counts up its two keys, which are in different ranges.
#[derive(Clone, Copy, Debug)]
enum Method {
    Puts,
    Pipeline,
    Transaction,
}

/// Clients with default options. Any error of any call ends the client and fails the test.
pub struct Load {
    clients: Vec<(Arc<AtomicU64>, JoinHandle<Result<()>>)>,
    stop: CancellationToken,
}

impl Load {
    pub async fn start(mut endpoints: Vec<String>) -> Result<Self> {
        let mut load = Self { clients: Vec::new(), stop: CancellationToken::new() };
        for gateway in 0..endpoints.len() {
            for method in [Method::Puts, Method::Pipeline, Method::Transaction] {
                let options = Options { prefer_first: true, ..Options::default() };
                let client = Client::connect_with(endpoints.clone(), options).await?;
                let keys = ["a", "z"].map(|prefix| format!("{prefix}/{method:?}/{gateway}"));
                let count = Arc::new(AtomicU64::new(0));
                let counting =
                    count_up(client, method, keys, Arc::clone(&count), load.stop.clone());
                let task = async move { counting.await.with_context(|| format!("{method:?}")) };
                load.clients.push((count, tokio::spawn(task)));
            }
            endpoints.rotate_left(1);
        }
        Ok(load)
    }

    /// Waits until every client has completed another round.
    pub async fn check_progress(&mut self) -> Result<()> {
        let before: Vec<_> = self.clients.iter().map(|it| it.0.load(Ordering::Relaxed)).collect();
        for ((count, task), before) in self.clients.iter_mut().zip(before) {
            wait::until("the client continues", LIMIT, async || {
                ensure!(task.is_finished() || count.load(Ordering::Relaxed) > before);
                Ok(())
            })
            .await?;
            if task.is_finished() {
                task.await??;
            }
        }
        Ok(())
    }

    pub async fn stop(self) -> Result<()> {
        self.stop.cancel();
        for (count, task) in self.clients {
            task.await??;
            println!("{count:?} rounds without an error");
        }
        Ok(())
    }
}

async fn count_up(
    client: Client,
    method: Method,
    keys: [String; 2],
    count: Arc<AtomicU64>,
    stop: CancellationToken,
) -> Result<()> {
    let (pipeline, keys) = (client.pipeline(), &keys);
    let increment = |txn: TransactionScope| async move {
        for key in keys {
            let old = txn.get(key.clone()).await?.unwrap_or_default();
            let old: u64 = String::from_utf8_lossy(&old).parse().unwrap_or_default();
            txn.put(key.clone(), (old + 1).to_string());
        }
        Ok::<_, Error>(())
    };
    while !stop.is_cancelled() {
        let value = (count.load(Ordering::Relaxed) + 1).to_string();
        if matches!(method, Method::Transaction) {
            client.transact(TransactionOptions::default(), increment).await?;
        }
        for key in keys {
            match method {
                Method::Puts => _ = client.put(key.clone(), value.clone()).await?,
                Method::Pipeline => _ = pipeline.put(key.clone(), value.clone()).await?,
                Method::Transaction => {}
            }
            let found = client.get(key.clone()).await.context("get")?.context("no value")?.value;
            ensure!(found == value, "{key} is {found:?}, not {value}");
        }
        count.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Restarts every process; `replace` chooses its program. Returns the action that the check names after that.
pub async fn roll(
    cluster: &mut ProcessCluster,
    load: &mut Load,
    replace: impl Fn(&mut ServerProcess),
) -> Result<String> {
    let (cli, since) = (Cli::of(cluster), humantime::format_rfc3339_millis(SystemTime::now()));
    let check = format!("admin upgrade check --since {since} --wait --timeout 60s");
    let mut restarted = BTreeSet::new();
    // A slow response makes a process seem older than it is, so the first one may be named again.
    for _ in 0..2 * cluster.servers().count() {
        let (code, json) = cli.json(&check).await?;
        let next = &json["next"];
        println!("{next}");
        ensure!(code == 0, "{json:#}");
        if next["action"] != "restart" {
            ensure!(restarted.len() == cluster.servers().count(), "only {restarted:?}");
            return Ok(next["action"].as_str().context("no action")?.to_owned());
        }
        let server = cluster.servers().find(|it| next["address"] == it.grpc).context("unknown")?;
        server.stop().await?;
        load.check_progress().await.with_context(|| format!("without {}", server.name()))?;
        replace(server);
        server.start()?;
        restarted.insert(server.process());
    }
    anyhow::bail!("the procedure does not end")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_and_upgrade_by_the_check_fail_no_operation() -> Result<()> {
    let mut cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let (client, cli) = (cluster.client().await?, Cli::of(&cluster));
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::split_at(&client, b"m").await?;
    let mut load = Load::start(cluster.endpoints()).await?;
    for _ in 0..rounds(1) {
        // In the first round this is a restart, in later ones a rollback.
        ensure!(roll(&mut cluster, &mut load, |it| it.is_next = false).await? == "done");
        ensure!(roll(&mut cluster, &mut load, |it| it.is_next = true).await? == "finalise");
    }
    let (code, status) = cli.json("admin upgrade finalise").await?;
    let next = SupportedLevels::THIS_RELEASE.max.next().get();
    ensure!(code == 0 && status["active_level"] == next, "{status:#}");
    let (code, check) = cli.json("admin upgrade check --wait --timeout 60s").await?;
    ensure!(code == 0 && check["next"]["action"] == "done", "{check:#}");
    load.check_progress().await?;
    load.stop().await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(PEER_LOST).await
}
