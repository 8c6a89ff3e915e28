//! What the work within one range reads, compared with the same work on a tenth of the data.
//!
//! All values have one size, so records stand for bytes. In the long form each job on the large data is interrupted
//! after its first half. One that began again would then cost more for each key than is accepted.

use super::database::{Database, PREFIX, key, until};
use crate::backup::commands::folder_of;
use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join;
use rangedb_client::proto::MergeRangeRequest;
use rangedb_client::{Changes, RangeQuery, WatchQuery};
use rangedb_tests::{admin, full};
use serde_json::Value;
use std::time::{Duration, Instant};

const RECORDS_READ: &str = "rangedb_engine_iterator_moves_total";
const GC_RECORDS_READ: &str = "rangedb_node_gc_records_read_total";
const GC_PASSES: &str = "rangedb_node_gc_passes_total";
const GC_REMOVED: &str = "rangedb_node_gc_versions_removed_total";

/// How much more the work within one slice may read in ten times the data.
const SLICE_FACTOR_MAX: f64 = 2.0;
/// A split and the checks of sizes after it may sample so many records in a range of any size. That is a third of a
/// default slice. Samples are not scaled, so the short form has too little data to tell them from a scan.
const SAMPLED_RECORDS: f64 = 40_000.0;
/// How much more a job may cost for each key.
const JOB_FACTOR_MAX: f64 = 1.4;
/// Nodes sample the counters of their engines twice in this time.
const SAMPLE_TIME: Duration = Duration::from_secs(11);
/// The passes of garbage collection that may still read what the load has written.
const FIRST_PASSES: u32 = 2;
const PASSES_MAX: u32 = 6;

#[derive(Debug)]
pub struct Costs {
    /// Records that one pass reads after overwrites of neighbouring keys.
    collection: f64,
    /// Records that a split, a merge, and the first events of a watch after each of them read together.
    changes_of_bounds: f64,
    /// Records that one node reads for each key.
    backup: f64,
    verification: f64,
    index: f64,
    /// Bytes that are written for each byte of the data.
    restore: f64,
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    KillGateway,
    TransferLeadership,
    RestartNode,
}

impl Costs {
    /// The jobs are interrupted if their `expected` costs are given.
    pub async fn measure(database: &mut Database, expected: Option<&Self>) -> Result<Self> {
        let collection = collect_overwrites(database).await?;
        let mut meter = Meter::begin(database).await?;

        let (administrator, url) = (database.administrator(), folder_of(&database.cluster));
        let command = format!("backup create {url} {} --no-wait", bandwidth(database));
        let create =
            async { administrator.wait_for_success(&administrator.run(&command).await?).await };
        let plan = expected.map(|it| (it.backup, Interruption::KillGateway));
        let backup = meter.run_job(database, "a backup", create, plan).await?;

        let verify = administrator.run("ranges verify --all");
        let plan = expected.map(|it| (it.verification, Interruption::TransferLeadership));
        let verification = meter.run_job(database, "a verification", verify, plan).await?;

        let command = format!("indexes create by-field --prefix {PREFIX} --field field --wait");
        let plan = expected.map(|it| (it.index, Interruption::RestartNode));
        let index = meter.run_job(database, "an index", administrator.run(&command), plan).await?;

        if expected.is_some() {
            // Another node leads now, and its first pass reads everything.
            collect_overwrites(database).await?;
            meter = Meter::begin(database).await?;
        }
        // This is the last measurement, because placement may move the leadership while there are two ranges.
        change_bounds_under_watch(database).await?;
        let changes_of_bounds = meter.take(database).await?;
        administrator.run("indexes drop by-field --yes").await?;

        let restore = Box::pin(restore(database, &url, expected.is_some())).await?;
        std::fs::remove_dir_all(&url)?;
        let costs = Self { collection, changes_of_bounds, backup, verification, index, restore };
        println!("{}: {costs:.2?}", database.scale);
        Ok(costs)
    }

    pub fn compare(&self, tenth: &Self) -> Result<()> {
        let bounds_in_tenth = tenth.changes_of_bounds.max(SAMPLED_RECORDS);
        for (work, large, small, factor_max) in [
            ("a collection", self.collection, tenth.collection, SLICE_FACTOR_MAX),
            ("new bounds", self.changes_of_bounds, bounds_in_tenth, SLICE_FACTOR_MAX),
            ("a backup", self.backup, tenth.backup, JOB_FACTOR_MAX),
            ("a verification", self.verification, tenth.verification, JOB_FACTOR_MAX),
            ("an index", self.index, tenth.index, JOB_FACTOR_MAX),
            ("a restore", self.restore, tenth.restore, JOB_FACTOR_MAX),
        ] {
            ensure!(large.min(small) > 0.5, "the cost of {work} was not measured");
            ensure!(large <= factor_max * small, "{work}: {large:.2}, and {small:.2} at a tenth");
        }
        Ok(())
    }
}

/// The option of a job. A job stores its progress after one second of its bandwidth, so this scales its slices.
fn bandwidth(database: &Database) -> String {
    format!("--bandwidth {}B", if full() { database.scale.piece_bytes } else { 0 })
}

/// Counts the records that one node reads: the leader at the beginning.
struct Meter {
    node: usize,
    /// Its counter at the end of the last work.
    counted: f64,
}

impl Meter {
    async fn begin(database: &Database) -> Result<Self> {
        let mut meter = Self { node: database.leader().await?, counted: 0.0 };
        meter.take(database).await?;
        Ok(meter)
    }

    /// The records since the last call. It waits for the node's next sample, which a short scan makes visible on a leader.
    async fn take(&mut self, database: &Database) -> Result<f64> {
        let (old, began) = (database.counter(self.node, RECORDS_READ).await?, Instant::now());
        let scan = RangeQuery::prefix(PREFIX).limit(1).reverse();
        database.client.range(scan).await?.try_next().await?;
        let new = until("the node samples its engine", async || {
            let new = database.counter(self.node, RECORDS_READ).await?;
            ensure!(new > old || began.elapsed() > SAMPLE_TIME);
            Ok(new)
        })
        .await?;
        Ok(new - std::mem::replace(&mut self.counted, new))
    }

    /// Returns the records for each key. A plan has the expected number, and what happens after half of it.
    async fn run_job(
        &mut self,
        database: &mut Database,
        name: &str,
        job: impl Future<Output = Result<Value>>,
        plan: Option<(f64, Interruption)>,
    ) -> Result<f64> {
        let (keys, began) = (database.keys as f64, Instant::now());
        let interrupt = async {
            let Some((per_key, interruption)) = plan else { return Ok(()) };
            until("half of the job is done", async || {
                let read = database.counter(self.node, RECORDS_READ).await? - self.counted;
                ensure!(read >= per_key * keys / 2.0, "{name} has read {read} records");
                Ok(())
            })
            .await?;
            println!("{name}: {interruption:?} after {:.1?}", began.elapsed());
            interruption.apply(database, self.node).await
        };
        let (took, ()) = try_join(async { job.await.map(|_| began.elapsed()) }, interrupt).await?;
        println!("{}: {name} took {took:.1?}", database.scale);
        Ok(self.take(database).await? / keys)
    }
}

impl Interruption {
    async fn apply(self, database: &mut Database, node: usize) -> Result<()> {
        match self {
            Self::KillGateway => database.kill_and_start_gateway().await,
            Self::TransferLeadership => {
                admin::transfer_leader_of_first_range(&database.client).await
            }
            Self::RestartNode => {
                database.stop_node(node).await?;
                database.start_node(node).await
            }
        }
    }
}

async fn set_retention(database: &Database, time: &str) -> Result<()> {
    admin::set_config(&database.client, "transaction_lifetime_max", time).await?;
    admin::set_config(&database.client, "gc_retention", time).await
}

/// Overwrites the first keys before each pass, until a later pass removes versions. Returns the records of one such pass.
async fn collect_overwrites(database: &Database) -> Result<f64> {
    set_retention(database, "10s").await?;
    let (mut read_before, mut removed_before, mut passes_before) = (0.0, 0.0, 0.0);
    for pass in 0..PASSES_MAX {
        let mut passes = database.sum(GC_PASSES).await?;
        if pass == FIRST_PASSES {
            (read_before, removed_before, passes_before) =
                (database.sum(GC_RECORDS_READ).await?, database.sum(GC_REMOVED).await?, passes);
        }
        // A pass is due once the size has changed enough, so each write outweighs the removal of the earlier ones.
        database.write(0..(database.keys / 2048).max(4) << pass).await?;
        passes = until("a pass has ended", async || {
            let now = database.sum(GC_PASSES).await?;
            ensure!(now > passes);
            Ok(now)
        })
        .await?;
        if pass >= FIRST_PASSES && database.sum(GC_REMOVED).await? > removed_before {
            let read = database.sum(GC_RECORDS_READ).await? - read_before;
            set_retention(database, "10m").await?;
            return Ok(read / (passes - passes_before));
        }
    }
    bail!("{PASSES_MAX} passes have removed no overwritten version")
}

async fn change_bounds_under_watch(database: &Database) -> Result<()> {
    let client = &database.client;
    let mut changes = client.watch(WatchQuery::prefix(PREFIX)).await?;
    change_both_ends(database, &mut changes).await?;
    admin::split_at(client, &key(database.keys / 2)).await?;
    change_both_ends(database, &mut changes).await?;
    until("the ranges are merged", async || {
        let [first, _, ..] = &admin::ranges(client).await?[..] else { return Ok(()) };
        let request = MergeRangeRequest { range_id: first.range_id, ..Default::default() };
        client.admin().merge_range(request).await?;
        bail!("a merge has begun")
    })
    .await?;
    change_both_ends(database, &mut changes).await
}

async fn change_both_ends(database: &Database, changes: &mut Changes) -> Result<()> {
    for number in [0, database.keys - 1] {
        let written = database.client.put(key(number), database.value(number)).await?;
        let next = tokio::time::timeout(admin::VERIFY_LIMIT, changes.try_next());
        let change = next.await.context("no change")??.context("the watch has ended")?;
        ensure!(change.version == written, "a change is missing, or came twice");
    }
    Ok(())
}

/// Restores the backup into a new cluster, and reads all keys there. Returns the written bytes for each byte of data.
async fn restore(source: &Database, url: &str, is_interrupted: bool) -> Result<f64> {
    let mut target = Database::start(source.scale, 1).await?;
    let (administrator, began) = (target.administrator(), Instant::now());
    let command = format!("backup restore {url} --keys-only {} --no-wait", bandwidth(source));
    let job = administrator.run(&command).await?;
    let done_bytes = |job: &Value| job["done_bytes"].as_f64().unwrap_or_default();
    if is_interrupted {
        let is_half_done = |job: &Value| {
            job["message"] == "writing keys" && done_bytes(job) > source.bytes() / 2.0
        };
        administrator.wait_for_job(&job, is_half_done).await?;
        target.kill_and_start_gateway().await?;
    }
    // The next gateway continues the count.
    let written = done_bytes(&administrator.wait_for_success(&job).await?);
    println!("{}: a restore took {:.1?}", source.scale, began.elapsed());
    target.keys = source.keys;
    target.check_data().await?;
    target.finish().await?;
    Ok(written / source.bytes())
}
