//! Clocks of placement members that are a day ahead and are corrected, or that step ahead after a sleep.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::TransactionOptions;
use rangedb_host::{SkewedClock, SystemClock};
use rangedb_placement::process::recovery::SurvivingState;
use rangedb_placement::state::{Command, State};
use rangedb_service::encryption::EncryptionSettings;
use rangedb_tests::logs::{LogCollector, Threshold};
use rangedb_tests::{InProcessCluster, child, wait};
use rangedb_types::{ClusterId, Timestamp, WallClock};
use std::sync::Arc;
use std::time::Duration;

const SLEEP: Duration = Duration::from_secs(8 * 60 * 60 + 30);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// An abandoned lock expires after ten seconds, and timestamps advance at half speed.
const LOCK_LIMIT: Duration = Duration::from_secs(60);
const LIMIT: Duration = Duration::from_secs(30);
const REFUSED: &str = "differs from the other members' clocks";
const STEPPED: &str = "timestamps follow it in a minute";
const AHEAD: &str = "timestamps are ahead of the clock";

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_locks_expire_after_the_clock_was_corrected() -> Result<()> {
    let clock = Arc::new(SkewedClock::new(DAY));
    let clocks: [Arc<dyn WallClock>; 1] = [clock.clone()];
    let cluster = InProcessCluster::start_with(&clocks, 1, 1).await?;
    let client = cluster.client().await?;
    client.put("a", "before").await?;
    clock.set_ahead(Duration::ZERO);
    let abandoned = client.begin_pessimistic(TransactionOptions::default()).await?;
    abandoned.put("a", "never committed").await?;
    drop(abandoned);
    let written =
        wait::until("the lock expires", LOCK_LIMIT, async || Ok(client.put("a", "after").await?));
    written.await?;
    let found = client.get("a").await?.context("it was acknowledged")?;
    ensure!(&found.value[..] == b"after", "{found:?}");
    cluster.finish(&[AHEAD]).await
}

async fn run(line: &str) -> Result<child::Output> {
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    child::run("rangedb-cli", &words, LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_rewind_report_a_cluster_whose_time_is_ahead() -> Result<()> {
    let clock = Arc::new(SkewedClock::new(DAY));
    let clocks: [Arc<dyn WallClock>; 1] = [clock.clone()];
    let cluster = InProcessCluster::start_with(&clocks, 1, 1).await?;
    cluster.client().await?.put("a", "before").await?;
    clock.set_ahead(Duration::ZERO);
    let admin = format!("--endpoints {} admin", cluster.endpoints().join(","));
    let doctor = run(&format!("{admin} doctor")).await?;
    ensure!(doctor.stdout.contains("the cluster's time is 23 h 59 min ahead"), "{doctor:?}");
    let rewind = run(&format!("{admin} rewind a --to 1s --dry-run")).await?;
    ensure!(rewind.code == Some(2) && rewind.stderr.contains("give a version"), "{rewind:?}");
    cluster.finish(&[AHEAD]).await
}

/// A clock that is correct once it is set ahead by [`SLEEP`].
struct SleepingClock(SkewedClock);

impl WallClock for SleepingClock {
    fn now_ms(&self) -> u64 {
        self.0.now_ms() - SLEEP.as_secs() * 1_000
    }
}

/// A sole voter that has just woken up, and the flag to reach it. The key `a` has outlived its time to live.
async fn cluster_after_sleep() -> Result<(InProcessCluster, String)> {
    let clock = Arc::new(SleepingClock(SkewedClock::new(Duration::ZERO)));
    let clocks: [Arc<dyn WallClock>; 1] = [clock.clone()];
    let cluster = InProcessCluster::start_with(&clocks, 1, 1).await?;
    let endpoints = format!("--endpoints {}", cluster.endpoints().join(","));
    let put = run(&format!("{endpoints} put a before --ttl 1h")).await?;
    ensure!(put.code == Some(0), "{put:?}");
    clock.0.set_ahead(SLEEP);
    Ok((cluster, endpoints))
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_commands_with_a_time_report_a_cluster_whose_time_is_behind() -> Result<()> {
    const BEHIND: &str = "the cluster's time is 8h";
    let ((cluster, endpoints), folder) = (cluster_after_sleep().await?, tempfile::tempdir()?);
    let doctor = run(&format!("{endpoints} admin doctor")).await?;
    ensure!(doctor.stdout.contains(BEHIND), "{doctor:?}");
    let restore = format!("admin backup restore {} --to", folder.path().display());
    for command in ["get a --at", "admin rewind a --dry-run --to", &restore] {
        for moment in ["2020-01-01T00:00Z", "1s"] {
            let output = run(&format!("{endpoints} {command} {moment}")).await?;
            let is_refused = output.code == Some(2) && output.stderr.contains(BEHIND);
            ensure!(is_refused, "{command} {moment}: {output:?}");
        }
    }
    let version = cluster.client().await?.put("b", "v").await?;
    let exact = run(&format!("{endpoints} get b --at {version}")).await?;
    ensure!(exact.code == Some(0) && exact.stderr.is_empty(), "{exact:?}");
    cluster.finish(&[STEPPED]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_of_a_single_server_catches_up_after_a_sleep() -> Result<()> {
    let (cluster, endpoints) = cluster_after_sleep().await?;
    let client = cluster.client().await?;
    wait::until("the key expires", Duration::from_secs(120), async || {
        ensure!(client.get("a").await?.is_none());
        Ok(())
    })
    .await?;
    // A write is refused as too old until the client has renewed the version in its request ids.
    wait::until("the client writes", LIMIT, async || Ok(client.put("a", "after").await?)).await?;
    let get = run(&format!("{endpoints} get a --at now")).await?;
    ensure!(get.stdout.contains("after") && get.stderr.is_empty(), "{get:?}");
    let doctor = run(&format!("{endpoints} admin doctor")).await?;
    ensure!(doctor.stdout.contains("ranges: 1") && !doctor.stdout.contains("clock"), "{doctor:?}");
    cluster.finish(&[STEPPED]).await
}

/// A state of thirty days ago is what the command sees if its clock is that far ahead.
#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_questions_a_clock_that_is_far_ahead_and_does_not_store_it() -> Result<()> {
    let (folder, mut state) = (tempfile::tempdir()?, State::default());
    let until = Timestamp::new(SystemClock::new().now_ms() - 30 * DAY.as_secs() * 1_000, 0);
    state.apply(&Command::InitCluster { cluster_id: ClusterId(7) });
    state.apply(&Command::ExtendTimestamps { until });
    let [file, member] = ["state", "member"].map(|name| folder.path().join(name));
    std::fs::write(&file, state.to_snapshot())?;
    let (from, to) = (file.display(), member.display());
    let flags = format!("--placement-from {from} --data-dir {to} --advertise 127.0.0.1:1");
    let applied = run(&format!("admin recover apply {flags}")).await?;
    ensure!(applied.code == Some(0), "{applied:?}");
    ensure!(applied.stderr.contains("720 h after the cluster's last timestamp"), "{applied:?}");
    let created = SurvivingState::open(&member, EncryptionSettings::default())?;
    ensure!(created.state.timestamps_until() == until, "{}", created.state.timestamps_until());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_a_day_ahead_moves_nothing_and_is_named() -> Result<()> {
    let correct = Arc::new(SystemClock::new()) as Arc<dyn WallClock>;
    let ahead = Arc::new(SkewedClock::new(DAY)) as Arc<dyn WallClock>;
    // The member that forms the quorum is usually its first leader.
    let cluster =
        InProcessCluster::start_with(&[ahead, correct.clone(), correct.clone()], 1, 1).await?;
    let client = cluster.client().await?;
    let version = client.put("a", "v").await?;
    let off_by = version.physical_ms().abs_diff(correct.now_ms());
    ensure!(off_by < 60_000, "{off_by} ms");
    wait::until("the member is reported", LIMIT, async || {
        let unexpected = LogCollector::get().unexpected_lines(Threshold::Warn, &[]);
        let named = |line: &String| line.contains(REFUSED) && line.contains("member=1");
        ensure!(unexpected.iter().any(named), "{unexpected:?}");
        ensure!(
            unexpected.iter().any(|line| line.contains("difference_seconds=86")),
            "{unexpected:?}"
        );
        Ok(())
    })
    .await?;
    cluster.finish(&[REFUSED, "openraft"]).await
}
