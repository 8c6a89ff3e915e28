//! Kills and power cuts during an import and a restore, whose runs RocksDB ingests as table files.
//!
//! Each test imports rows, backs them up, and restores them under another prefix, beside a workload. A fault interrupts
//! both jobs. Afterwards all rows and all acknowledged writes must exist, and the replicas must be equal.
//!
//! A power cut undoes the unsynced writes of the Raft log, and those of an unencrypted RocksDB ([`unsynced_log`]). Other
//! data stores keep all of their writes.

mod unsynced_log;

use crate::recover::{LIMIT, cli, succeed};
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_client::proto::QueryRequest;
use rangedb_client::{Client, RangeQuery};
use rangedb_tests::child::Child;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::processes::STOP_LIMIT;
use rangedb_tests::workload::Profile;
use rangedb_tests::{
    ProcessCluster, ServerProcess, Topology, Workload, admin, encryption, engine, http, queries,
    rounds, seed, wait,
};
use std::time::{Duration, Instant};

/// Of 1 KiB each: more runs than a job writes at a time.
const ROWS: usize = 20_000;
/// A fault comes up to this long after its victim has begun to write a run, so that it meets any step.
const FAULT_DELAY_MAX: Duration = Duration::from_millis(60);
/// Some MiB for each of two followers.
const SENT_RUN_BYTES: f64 = 8e6;
/// The values of the indexed field. Every run has rows with each of them.
const BUCKETS: usize = 100;
const IMPORTED: &str = "rows/imported/";
const RESTORED: &str = "rows/restored/";
const JOB_DELAYED: &str = "a backup job is delayed by an error";

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(Victims),
    PowerCut(Victims),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victims {
    OneNode,
    AllNodes,
}

impl Fault {
    const fn victims(self) -> Victims {
        let (Self::Kill(victims) | Self::PowerCut(victims)) = self;
        victims
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_survives_a_power_cut_of_one_node_and_a_restore_of_all() -> Result<()> {
    run_rounds(Fault::PowerCut(Victims::OneNode), Fault::PowerCut(Victims::AllNodes)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_survives_a_power_cut_of_all_nodes_and_a_restore_of_one() -> Result<()> {
    run_rounds(Fault::PowerCut(Victims::AllNodes), Fault::PowerCut(Victims::OneNode)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_survives_a_kill_of_one_node_and_a_restore_of_all() -> Result<()> {
    run_rounds(Fault::Kill(Victims::OneNode), Fault::Kill(Victims::AllNodes)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_survives_a_kill_of_all_nodes_and_a_restore_of_one() -> Result<()> {
    run_rounds(Fault::Kill(Victims::AllNodes), Fault::Kill(Victims::OneNode)).await
}

async fn run_rounds(in_import: Fault, in_restore: Fault) -> Result<()> {
    for round in 0..rounds(1) {
        let has_index = round % 2 == 0;
        let mut jobs = BulkJobs::start(seed().wrapping_add(round as u64)).await?;
        if has_index {
            let create = "indexes create buckets --prefix rows/ --field bucket --wait";
            succeed(&jobs.cluster, create).await?;
        }
        jobs.import(in_import).await.with_context(|| format!("the import of round {round}"))?;
        jobs.restore(in_restore).await.with_context(|| format!("the restore of round {round}"))?;
        if has_index {
            jobs.check_index().await?;
        }
        jobs.finish().await?;
    }
    Ok(())
}

/// A cluster under a workload, and the rows that it gets.
struct BulkJobs {
    cluster: ProcessCluster,
    client: Client,
    workload: Workload,
    random: StdRng,
    values: Vec<String>,
    interrupted_jobs: usize,
}

impl BulkJobs {
    async fn start(seed: u64) -> Result<Self> {
        let topology = Topology { placement: 1, gateways: 1, ..Topology::default() };
        let cluster = ProcessCluster::start_with_faults(topology).await?;
        cluster.wait_until_replicated().await?;
        let client = cluster.client().await?.with_timeout(LIMIT);
        let mut random = StdRng::seed_from_u64(seed);
        let values = (0..ROWS).map(|row| value(row, &mut random)).collect();
        // Enough keys that few are overwritten before the check.
        let profile =
            Profile { writers: 1, readers: 0, keys_per_writer: 2_000, ..Profile::new(seed) };
        let workload = Workload::start(&cluster.endpoints(), profile).await?;
        Ok(Self { cluster, client, workload, random, values, interrupted_jobs: 0 })
    }

    async fn import(&mut self, fault: Fault) -> Result<()> {
        let line = |row: usize| format!("{}\t{}\n", key(IMPORTED, row), self.values[row]);
        let mut lines: Vec<_> = (0..ROWS).map(line).collect();
        lines.shuffle(&mut self.random);
        let file = self.cluster.folder().join("rows.tsv");
        std::fs::write(&file, lines.concat())?;
        let command = format!("import {}", file.display());
        if !self.run_with_fault(&command, fault).await? {
            // The import resumes behind the records whose progress it has saved.
            let status = self.spawn(&command)?.wait_for_exit(LIMIT).await?;
            ensure!(status.success(), "the resumed import has failed; see commands.log");
        }
        Ok(())
    }

    async fn restore(&mut self, fault: Fault) -> Result<()> {
        let url = self.cluster.folder().join("backups").display().to_string();
        succeed(&self.cluster, &format!("backup create {url} --bandwidth 0B --wait")).await?;
        let command = format!("admin backup restore {url} --prefix {IMPORTED} --into {RESTORED}");
        if !self.run_with_fault(&command, fault).await? {
            // The job continues without the command that waited for it.
            wait::until("the restore succeeds", LIMIT, async || {
                let output = cli(&self.cluster, "backup status --output json").await?;
                let status: serde_json::Value = serde_json::from_str(&output.stdout)?;
                let jobs = status["jobs"].as_array().context("no jobs")?;
                ensure!(jobs.iter().all(|job| job["state"] == "succeeded"), "{status}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    fn spawn(&self, command: &str) -> Result<Child> {
        let endpoints = self.cluster.endpoints().join(",");
        let line = format!("{command} --endpoints {endpoints} --timeout {}s", LIMIT.as_secs());
        let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
        Child::spawn("rangedb-cli", &arguments, &self.cluster.folder().join("commands.log"))
    }

    /// Runs a command that writes the rows. True if it has succeeded in spite of the fault.
    async fn run_with_fault(&mut self, command: &str, fault: Fault) -> Result<bool> {
        let victim = self.random.random_range(0..self.cluster.nodes.len());
        let mut job = self.spawn_until_run(command, victim).await?;
        wait::let_run(self.random.random_range(Duration::ZERO..FAULT_DELAY_MAX)).await;
        self.interrupted_jobs += usize::from(job.is_running().is_ok());
        self.inject(fault, victim).await?;
        Ok(job.wait_for_exit(LIMIT).await?.success())
    }

    /// Returns when RocksDB on this node has begun the file of a run, or other engines have been sent a run.
    async fn spawn_until_run(&self, command: &str, node: usize) -> Result<Child> {
        let folder = self.cluster.nodes[node].data_dir.join("engine/runs");
        let last_file = || std::fs::metadata(&folder).and_then(|it| it.modified()).ok();
        let (file_before, sent_before) = (last_file(), self.sent_bytes().await?);
        let job = self.spawn(command)?;
        wait::until("the job writes a run", LIMIT, async || {
            if engine() == "rocksdb" {
                ensure!(last_file() != file_before, "nothing is ingested");
            } else {
                ensure!(self.sent_bytes().await? > sent_before + SENT_RUN_BYTES);
            }
            Ok(())
        })
        .await?;
        Ok(job)
    }

    /// Ends nodes, starts them again, and waits until the cluster serves.
    async fn inject(&mut self, fault: Fault, one: usize) -> Result<()> {
        let all = 0..self.cluster.nodes.len();
        let victims = if fault.victims() == Victims::AllNodes { all } else { one..one + 1 };
        let nodes = &mut self.cluster.nodes[victims];
        match fault {
            Fault::Kill(_) => nodes.iter_mut().try_for_each(ServerProcess::kill)?,
            Fault::PowerCut(_) => cut_power(nodes).await?,
        }
        let ended = Instant::now();
        nodes.iter_mut().try_for_each(ServerProcess::start)?;
        self.cluster.wait_until_ready().await?;
        self.workload.wait_until_resumed(ended, LIMIT).await?;
        Ok(())
    }

    async fn sent_bytes(&self) -> Result<f64> {
        let nodes = self.cluster.nodes.iter();
        let sent = nodes.map(|node| http::metric(&node.http, "rangedb_raft_sent_bytes_total"));
        Ok(try_join_all(sent).await?.into_iter().sum())
    }

    async fn check_index(&mut self) -> Result<()> {
        let channel = queries::channel(&self.cluster.gateways[0].grpc)?;
        let bucket = self.random.random_range(0..BUCKETS);
        let sql = format!("SELECT _key FROM \"rows/\" WHERE bucket = {bucket} ORDER BY _key");
        // A replica that has received a snapshot may still build its index.
        let indexed = wait::until("the query uses the index", LIMIT, async || {
            let result = queries::run(&channel, queries::request(&sql)).await?;
            ensure!(result.statistics.rows_examined < ROWS as u64 / 10, "{:?}", result.statistics);
            Ok(result)
        })
        .await?;
        let scan = QueryRequest { no_index: true, ..queries::request(&sql) };
        let scanned = queries::run(&channel, scan).await?;
        ensure!(scanned.rows.len() == 2 * ROWS / BUCKETS, "a scan finds {}", scanned.rows.len());
        ensure!(indexed.rows == scanned.rows, "the index finds {:?}", indexed.rows);
        Ok(())
    }

    async fn finish(self) -> Result<()> {
        let Self { cluster, client, workload, values, interrupted_jobs, .. } = self;
        ensure!(interrupted_jobs > 0, "both jobs had ended before their faults");
        println!("{:?}", workload.stop().await?.verify(&client).await?);
        for prefix in [IMPORTED, RESTORED] {
            let entries: Vec<_> =
                client.range(RangeQuery::prefix(prefix)).await?.try_collect().await?;
            ensure!(entries.len() == ROWS, "{prefix} has {} rows", entries.len());
            for (row, (entry, value)) in entries.iter().zip(&values).enumerate() {
                let key = key(prefix, row);
                ensure!(
                    entry.key == key.as_bytes() && entry.value == value.as_bytes(),
                    "{key} differs"
                );
            }
        }
        cluster.wait_until_replicated().await?;
        // Unlike the command, this waits for replicas that are still catching up.
        admin::verify_replicas(&client).await?;
        succeed(&cluster, "ranges verify --all --timeout 60s").await?;
        cluster.finish(&[UNDER_FAULTS, &[JOB_DELAYED]].concat()).await
    }
}

async fn cut_power(nodes: &mut [ServerProcess]) -> Result<()> {
    nodes.iter_mut().try_for_each(|node| node.child()?.signal("-PWR"))?;
    for node in nodes {
        node.wait_for_failure(STOP_LIMIT).await?;
        if engine() == "rocksdb" && !encryption::is_on() {
            let lost_bytes = unsynced_log::cut(&node.data_dir.join("engine"))?;
            println!("{} has lost {lost_bytes} bytes of RocksDB's log", node.name());
        }
    }
    Ok(())
}

fn key(prefix: &str, row: usize) -> String {
    format!("{prefix}{row:06}")
}

fn value(row: usize, random: &mut StdRng) -> String {
    let text = format!("{:032x}", random.random::<u128>()).repeat(31);
    format!(r#"{{"bucket":{},"text":"{text}"}}"#, row % BUCKETS)
}
