//! Merges in a store in which every request takes a step of paused time, so that a test can act between any two.

use super::{CLUSTER, back_up, put, state, verify};
use futures::TryStreamExt as _;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use rangedb_backup::*;
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const STEP: Duration = Duration::from_millis(10);
/// The log of [`Logged::sample`], in seconds. It crosses the end of an hour.
const START: u64 = 3_586;
const END: u64 = 3_606;
/// More than the requests that merging the sample takes.
const STEPS: u32 = 32;

fn at(second: u64) -> Timestamp {
    Timestamp::new(second * 1_000, 0)
}

fn file(after: u64, until: u64) -> LogFile {
    LogFile { after: at(after), until: at(until) }
}

/// A put in every second, and a change of the metadata in every fifth.
fn changes(after: u64, until: u64) -> LogChanges {
    let change = |second: u64| {
        let (until, snapshot) = (at(second).0, second.to_string().into());
        second.is_multiple_of(5).then_some(MetadataChange { after: until - 1, until, snapshot })
    };
    let entries = (after + 1..=until).map(|second| put(1, at(second).0)).collect();
    LogChanges { entries, metadata: (after + 1..=until).filter_map(change).collect() }
}

async fn after_steps<T>(steps: u32, work: impl Future<Output = T>) -> T {
    // tidy: the time is paused.
    tokio::time::sleep(STEP * steps).await;
    work.await
}

struct Logged {
    objects: Arc<InMemory>,
    archive: Archive,
    log: ChangeLog,
}

impl Logged {
    async fn new() -> Result<Self> {
        let steps = ThrottleConfig {
            wait_delete_per_call: STEP,
            wait_get_per_call: STEP,
            wait_list_per_call: STEP,
            wait_put_per_call: STEP,
            ..ThrottleConfig::default()
        };
        let objects = Arc::new(InMemory::new());
        let slow = Arc::new(ThrottledStore::new(Arc::clone(&objects), steps));
        let (store, key) =
            (Store::of_objects("/dev/null", slow), EncryptionKey::from_bytes(&[7; 32])?);
        let archive = Archive::create(store, CLUSTER, key).await?;
        back_up(&archive, at(START).0, 0, &state(&[])).await?;
        Ok(Self { objects, log: ChangeLog::new(&archive, at(START)), archive })
    }

    async fn sample() -> Result<Self> {
        let logged = Self::new().await?;
        for after in (START..END).step_by(2) {
            logged.log.append(file(after, after + 2), changes(after, after + 2)).await?;
        }
        let until = at(END).0;
        logged
            .log
            .set_checkpoint(Checkpoint { files_until: until, until, metadata_after: 1 })
            .await?;
        Ok(logged)
    }

    async fn merge(&self, until: u64) -> Result<MergeReport> {
        LogMerger::after(at(START)).advance(&self.log, at(until)).await
    }

    async fn count_files(&self) -> usize {
        let all: Vec<_> = self.objects.list(None).try_collect().await.expect("it is in memory");
        all.iter().filter(|it| it.location.as_ref().contains('-')).count()
    }

    async fn damage(&self, after: u64, until: u64) {
        let name =
            format!("{CLUSTER}/log/{}/{}/{}-{}", at(START), until / 3_600, at(after), at(until));
        self.objects.put(&Path::from(name), "damaged".into()).await.expect("it is in memory");
    }

    /// Reads as a restore does, and expects every change up to the moment.
    async fn check_moment(&self, second: u64) -> Result<()> {
        let (mut reached, to, mut read) = (at(START).0, at(second).0, LogChanges::default());
        let mut reader = self.log.reader(at(START), at(second)).await?;
        while let Some((file, LogChanges { entries, metadata })) = reader.next_file().await? {
            read.entries
                .extend(entries.into_iter().filter(|it| it.version > reached && it.version <= to));
            read.metadata
                .extend(metadata.into_iter().filter(|it| it.until > reached && it.after < to));
            reached = file.until.0;
        }
        assert_eq!(read, changes(START, second));
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_merge_that_is_interrupted_at_any_request_loses_no_moment_and_is_completed() -> Result<()>
{
    for steps in 0..=STEPS {
        let logged = Logged::sample().await?;
        let has_ended = timeout(STEP * steps, logged.merge(END)).await.is_ok();
        assert!(has_ended || steps < STEPS);
        for second in START..=END {
            logged.check_moment(second).await?;
        }
        verify(&logged.archive).await?;
        logged.merge(END).await?;
        assert_eq!(logged.count_files().await, 2, "after {steps} requests");
        logged.check_moment(END).await?;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn readers_and_a_second_merger_may_begin_at_any_request_of_a_merge() -> Result<()> {
    for steps in 0..=STEPS {
        for (first, second) in [(END, END), (END, START + 8), (START + 8, END)] {
            let logged = Logged::sample().await?;
            tokio::try_join!(
                after_steps(6, logged.merge(first)),
                after_steps(steps, logged.merge(second)),
                after_steps(steps, logged.check_moment(END)),
                after_steps(steps, verify(&logged.archive)),
            )?;
            logged.check_moment(END).await?;
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_merged_file_that_reads_back_damaged_replaces_nothing() -> Result<()> {
    let logged = Logged::sample().await?;
    // After the listing of the merger.
    let damage = after_steps(2, logged.damage(START, START + 12));
    let (report, ()) = tokio::join!(logged.merge(START + 12), damage);
    for report in [report?, logged.merge(START + 12).await?] {
        assert!(matches!(report, MergeReport { deleted_files: 0, problem: Some(_) }), "{report:?}");
    }
    assert!(verify(&logged.archive).await.is_err());
    logged.check_moment(END).await
}

#[tokio::test(start_paused = true)]
async fn a_merge_hides_no_damaged_file() -> Result<()> {
    let logged = Logged::sample().await?;
    logged.damage(START + 4, START + 6).await;
    let problem = logged.merge(END).await?.problem;
    assert_eq!(logged.count_files().await, 4);
    assert!(problem.is_some() && logged.check_moment(END).await.err() == problem);
    logged.check_moment(START + 4).await
}

#[tokio::test(start_paused = true)]
async fn a_merge_keeps_the_exact_metadata_of_the_moments_before_a_takeover() -> Result<()> {
    // The successor writes two files again as one, and does not know since when its metadata is valid.
    for known_until in [START, START + 4] {
        let (logged, mut again) = (Logged::sample().await?, changes(START + 4, START + 8));
        let (after, until) = (at(known_until).0, at(START + 8).0);
        again.metadata = vec![MetadataChange { after, until, snapshot: "later".into() }];
        logged.log.append(file(START + 4, START + 8), again).await?;
        assert!(logged.merge(END).await?.deleted_files > 0);
        for second in START..=START + 6 {
            logged.check_moment(second).await?;
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_merged_file_has_a_limited_size_and_stays_for_a_backup_in_its_middle() -> Result<()> {
    let logged = Logged::sample().await?;
    for after in (START..START + 12).step_by(2) {
        let mut large = changes(after, after + 2);
        large.entries[0].value = vec![0; FILE_BYTES as usize / 4].into();
        logged.log.append(file(after, after + 2), large).await?;
    }
    back_up(&logged.archive, at(START + 9).0, 0, &state(&[])).await?;
    logged.merge(END).await?;
    assert_eq!(logged.count_files().await, 3);
    Catalog::read(&logged.archive).await?.delete(at(START)).await?;
    assert_eq!(logged.count_files().await, 2);
    verify(&logged.archive).await
}

#[tokio::test(start_paused = true)]
async fn the_log_of_a_day_of_heartbeats_never_has_more_than_220_files() -> Result<()> {
    let (logged, mut merger) = (Logged::new().await?, LogMerger::after(at(START)));
    for until in (START + 2..=START + 86_400).step_by(2) {
        logged.log.append(file(until - 2, until), changes(until - 2, until)).await?;
        if until.is_multiple_of(20) {
            assert!(logged.count_files().await <= 220, "at {until}");
            merger.advance(&logged.log, at(until)).await?;
        }
    }
    logged.check_moment(START + 86_400).await
}
