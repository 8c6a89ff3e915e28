//! What the work within one range reads, compared with the same work on a tenth of the data.
//!
//! All values have one size, so records stand for bytes. In the long form each job on the large data is interrupted
//! after its first half. One that began again would then cost more for each key than is accepted.

use super::database::{Database, PREFIX, Scale, key, until};
use crate::backup::commands::{Administrator, folder_of};
use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join;
use rangedb_client::proto::MergeRangeRequest;
use rangedb_client::{Changes, WatchQuery};
use rangedb_tests::{admin, full, skip, wait};
use serde_json::Value;
use std::cell::Cell;
use std::time::{Duration, Instant};

const RECORDS_READ: &str = "rangedb_engine_iterator_moves_total";
const GC_RECORDS_READ: &str = "rangedb_node_gc_records_read_total";
const GC_PASSES: &str = "rangedb_node_gc_passes_total";
const GC_REMOVED: &str = "rangedb_node_gc_versions_removed_total";

/// How much more the work within one slice may read in ten times the data.
const SLICE_FACTOR_MAX: f64 = 2.0;
/// Fewer records count as so many, because the nodes' own work also reads some during a measurement.
const NOISE_RECORDS: f64 = 300.0;
/// Replaces that floor at scaled sizes. A split or a check of a size may sample so many records, and samples do not
/// shrink with the data. So they cover all of a small tenth, and ten times the data rightly takes more of them.
const SAMPLED_RECORDS: f64 = 40_000.0;
/// How much more a job may cost for each key.
const JOB_FACTOR_MAX: f64 = 1.4;
/// An interruption counts if records for this share of the keys are read after it.
const RESUMED_SHARE_MIN: f64 = 0.02;
/// In this time a node checks the size of a changed range, and samples the counters of its engine many times.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// The passes of garbage collection that may still read what the load has written.
const FIRST_PASSES: u32 = 2;
const PASSES_MAX: u32 = 6;
const BOUNDS_ATTEMPTS_MAX: u32 = 4;

#[derive(Debug)]
pub struct Costs {
    /// Records that one pass reads after overwrites of neighbouring keys.
    collection: f64,
    bounds: BoundsCosts,
    /// Records that all nodes together read for each key.
    backup: f64,
    /// Records that one node reads for each key.
    verification: f64,
    index: f64,
    restore: RestoreCosts,
}

/// Records that the leader reads for each step by itself.
#[derive(Debug)]
struct BoundsCosts {
    split: f64,
    /// The first events of a watch that resumes from before the split.
    watch_after_split: f64,
    /// The first events of a watch that is open during a merge, and the merge, to which the watch reacts at once.
    watch_after_merge: f64,
}

#[derive(Debug)]
struct RestoreCosts {
    /// Bytes that the job reports as written, for each byte of the data.
    written: f64,
    /// Records that the target's nodes read for each key.
    read: f64,
}

#[derive(Clone, Copy, Debug)]
enum Interruption {
    KillGateway,
    TransferLeadership,
    RestartNode,
}

/// The nodes whose records count.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Readers {
    /// The leader at the beginning, for work that only it does, or that each replica repeats.
    Leader,
    /// For reads that any replica may answer.
    All,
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
        let backup = meter.run_job(database, ("a backup", Readers::All), create, plan).await?;

        let verify = administrator.run("ranges verify --all");
        let plan = expected.map(|it| (it.verification, Interruption::TransferLeadership));
        let verification =
            meter.run_job(database, ("a verification", Readers::Leader), verify, plan).await?;

        let build = create_index(&administrator);
        let plan = expected.map(|it| (it.index, Interruption::RestartNode));
        let index = meter.run_job(database, ("an index", Readers::Leader), build, plan).await?;

        if expected.is_some() {
            // Another node leads now, and its first pass reads everything.
            collect_overwrites(database).await?;
        }
        // This is the last measurement, because placement may move the leadership while there are two ranges.
        let bounds = change_bounds_between_collections(database).await?;
        administrator.run("indexes drop by-field --yes").await?;

        let restore = Box::pin(restore(database, &url, expected.is_some())).await?;
        std::fs::remove_dir_all(&url)?;
        let costs = Self { collection, bounds, backup, verification, index, restore };
        println!("{}: {costs:.3?}", database.scale);
        Ok(costs)
    }

    /// These are the costs at `scale`.
    pub fn compare(&self, tenth: &Self, scale: Scale) -> Result<()> {
        let floor = if scale.is_scaled() { SAMPLED_RECORDS } else { NOISE_RECORDS };
        let (bounds, in_tenth) = (&self.bounds, &tenth.bounds);
        for (work, large, small) in [
            ("a split", bounds.split, in_tenth.split),
            ("a watch after a split", bounds.watch_after_split, in_tenth.watch_after_split),
            ("a watch after a merge", bounds.watch_after_merge, in_tenth.watch_after_merge),
        ] {
            ensure!(large.min(small) > 0.5, "the cost of {work} was not measured");
            check_growth(work, large, small, SLICE_FACTOR_MAX * small.max(floor))?;
        }
        for (work, large, small, factor_max) in [
            ("a collection", self.collection, tenth.collection, SLICE_FACTOR_MAX),
            ("a backup", self.backup, tenth.backup, JOB_FACTOR_MAX),
            ("a verification", self.verification, tenth.verification, JOB_FACTOR_MAX),
            ("an index", self.index, tenth.index, JOB_FACTOR_MAX),
            (
                "the writes of a restore",
                self.restore.written,
                tenth.restore.written,
                JOB_FACTOR_MAX,
            ),
        ] {
            ensure!(large.min(small) > 0.5, "the cost of {work} was not measured");
            check_growth(work, large, small, factor_max * small)?;
        }
        // A restore need not read its keys, so these figures may be near zero.
        let (large, small) = (self.restore.read, tenth.restore.read);
        let read_max = JOB_FACTOR_MAX * small.max(floor / scale.keys() as f64);
        check_growth("the reads of a restore", large, small, read_max)
    }
}

fn check_growth(work: &str, large: f64, small: f64, large_max: f64) -> Result<()> {
    ensure!(large <= large_max, "{work}: {large:.3} exceeds {large_max:.3}; {small:.3} at a tenth");
    Ok(())
}

/// The option of a job. A job stores its progress after one second of its bandwidth, so this scales its slices.
fn bandwidth(database: &Database) -> String {
    format!("--bandwidth {}B", if full() { database.scale.piece_bytes } else { 0 })
}

/// Returns when all replicas have the index. The command does not wait for a node that is restarting.
async fn create_index(administrator: &Administrator) -> Result<Value> {
    let command = format!("indexes create by-field --prefix {PREFIX} --field field --wait");
    administrator.run(&command).await?;
    until("every replica has built the index", async || {
        let listed = administrator.run("indexes list").await?;
        let index = &listed[0];
        ensure!(
            index["state"] == "ready" && index["ready_replicas"] == index["replicas"],
            "{index}"
        );
        Ok(listed)
    })
    .await
}

/// Counts the records that nodes read.
struct Meter {
    /// The leader at the beginning.
    leader: usize,
    /// The counter of each node at the end of the last work.
    counted: Vec<f64>,
}

impl Meter {
    async fn begin(database: &Database) -> Result<Self> {
        let counted = vec![0.0; database.cluster.nodes.len()];
        let mut meter = Self { leader: database.leader().await?, counted };
        meter.take(database, Readers::All).await?;
        Ok(meter)
    }

    /// The records since the last work.
    async fn read(&self, database: &Database, readers: Readers) -> Result<f64> {
        let mut records = 0.0;
        for (node, counted) in self.counted.iter().enumerate() {
            if readers == Readers::All || node == self.leader {
                records += database.counter(node, RECORDS_READ).await? - counted;
            }
        }
        Ok(records)
    }

    /// Ends a work, and returns its records.
    async fn take(&mut self, database: &Database, readers: Readers) -> Result<f64> {
        wait::let_run(SETTLING_TIME).await;
        let records = self.read(database, readers).await?;
        for (node, counted) in self.counted.iter_mut().enumerate() {
            *counted = database.counter(node, RECORDS_READ).await?;
        }
        Ok(records)
    }

    /// Returns the records for each key. A plan has the expected number, and what happens after half of it.
    async fn run_job(
        &mut self,
        database: &mut Database,
        (name, readers): (&str, Readers),
        job: impl Future<Output = Result<Value>>,
        plan: Option<(f64, Interruption)>,
    ) -> Result<f64> {
        let (keys, began, has_ended) = (database.keys as f64, Instant::now(), Cell::new(false));
        let work = async {
            job.await?;
            has_ended.set(true);
            anyhow::Ok(began.elapsed())
        };
        let interrupt = async {
            let Some((per_key, interruption)) = plan else { return anyhow::Ok(None) };
            until("half of the job is done", async || {
                let read = self.read(database, readers).await?;
                let is_due = has_ended.get() || read >= per_key * keys / 2.0;
                ensure!(is_due, "{name} has read {read} records");
                Ok(())
            })
            .await?;
            println!("{name}: {interruption:?} after {:.1?}", began.elapsed());
            Ok(Some(self.interrupt(database, readers, interruption).await?))
        };
        let (took, interrupted_at) = try_join(work, interrupt).await?;
        println!("{}: {name} took {took:.1?}", database.scale);
        let records = self.take(database, readers).await?;
        if interrupted_at.is_some_and(|read| records - read < keys * RESUMED_SHARE_MIN) {
            let late = format!("{name} had ended before its interruption");
            // Little data can be read faster than a node stops.
            ensure!(database.scale.is_scaled(), "{late}");
            skip(&late)?;
        }
        Ok(records / keys)
    }

    /// Returns the records that were read before the job could go on.
    async fn interrupt(
        &self,
        database: &mut Database,
        readers: Readers,
        interruption: Interruption,
    ) -> Result<f64> {
        match interruption {
            Interruption::KillGateway => database.kill_and_start_gateway().await?,
            Interruption::TransferLeadership => {
                admin::transfer_leader_of_first_range(&database.client).await?;
            }
            Interruption::RestartNode => database.stop_node(self.leader).await?,
        }
        let records = self.read(database, readers).await?;
        if matches!(interruption, Interruption::RestartNode) {
            database.start_node(self.leader).await?;
        }
        Ok(records)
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

/// Garbage collection is measured by itself. Its rounds are half a minute apart, so one may fall into an attempt.
async fn change_bounds_between_collections(database: &Database) -> Result<BoundsCosts> {
    for _ in 0..BOUNDS_ATTEMPTS_MAX {
        let mut meter = Meter::begin(database).await?;
        let collected = database.counter(meter.leader, GC_RECORDS_READ).await?;
        let costs = change_bounds(database, &mut meter).await?;
        if database.counter(meter.leader, GC_RECORDS_READ).await? <= collected {
            return Ok(costs);
        }
    }
    bail!("garbage was collected during each of {BOUNDS_ATTEMPTS_MAX} changes of bounds")
}

/// Splits the range and merges it again.
async fn change_bounds(database: &Database, meter: &mut Meter) -> Result<BoundsCosts> {
    let client = &database.client;
    // The watch begins only after the split is counted, because an open one would read during it.
    let before_split = client.put(key(0), database.value(0)).await?;
    admin::split_at(client, &key(database.keys / 2)).await?;
    let split = meter.take(database, Readers::Leader).await?;

    let mut changes = client.watch(WatchQuery::prefix(PREFIX).after(before_split)).await?;
    change_both_ends(database, &mut changes).await?;
    let watch_after_split = meter.take(database, Readers::Leader).await?;

    until("the ranges are merged", async || {
        let [first, _, ..] = &admin::ranges(client).await?[..] else { return Ok(()) };
        let request = MergeRangeRequest { range_id: first.range_id, ..Default::default() };
        client.admin().merge_range(request).await?;
        bail!("a merge has begun")
    })
    .await?;
    change_both_ends(database, &mut changes).await?;
    let watch_after_merge = meter.take(database, Readers::Leader).await?;
    Ok(BoundsCosts { split, watch_after_split, watch_after_merge })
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

/// Restores the backup into a new cluster, and reads all keys there.
async fn restore(source: &Database, url: &str, is_interrupted: bool) -> Result<RestoreCosts> {
    let mut target = Database::start(source.scale, 1).await?;
    let mut meter = Meter::begin(&target).await?;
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
    let records = meter.take(&target, Readers::All).await?;
    target.keys = source.keys;
    target.check_data().await?;
    target.finish().await?;
    Ok(RestoreCosts { written: written / source.bytes(), read: records / source.keys as f64 })
}
