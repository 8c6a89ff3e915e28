//! Runs the builder of secondary indexes.

use super::backlog::WriteBacklog;
use super::walk_pause;
use parking_lot::Mutex;
use rangedb_engine::Engine;
use rangedb_host::{blocking, poll_pause};
use rangedb_index::{Builder, IndexProgress, Indexes, Step};
use rangedb_multiraft::store::{ReplicaChanges, Store};
use rangedb_mvcc::MvccError;
use rangedb_types::{DiskState, FeatureLevel, Span};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time between two *reviews*, in which the builder compares what it has built with the defined indexes and this
/// node's replicas.
const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a review that finds no work is at least this many times as long as the review.
const IDLE_FACTOR: u32 = 100;
/// After each step the builder pauses for half of the step's duration, but at most this long.
const STEP_PAUSE_MAX: Duration = Duration::from_millis(50);
/// The builder's extra pause after a step at a write backlog of 100 percent. The pause grows with the square of the
/// backlog.
const BACKLOG_PAUSE_MAX: Duration = Duration::from_secs(1);
const IDLE_PAUSE_MAX: Duration = Duration::from_secs(2);
const ERROR_PAUSE: Duration = Duration::from_secs(10);

rangedb_types::metrics! {
    static BUILDS: IntCounter("rangedb_node_index_builds_total"),
        "Builds of a secondary index for one span of keys that this node has completed";
    static ENTRIES: IntGauge("rangedb_node_index_entries"),
        "Upper estimate of the entries of all secondary indexes on this node";
    static WAITING: IntGauge("rangedb_node_index_builds_waiting"),
        "Pairs of a secondary index and a replica for which queries must scan until the index is built";
}

/// If one of these changes, the builder must check again what to build.
#[derive(PartialEq, Eq)]
struct ReviewInputs {
    defined: Option<Vec<(u64, FeatureLevel)>>,
    long_histories: Vec<Span>,
    disk: DiskState,
}

/// Builds the indexes of one node.
#[derive(Clone)]
pub struct IndexUpkeep {
    store: Store,
    indexes: Arc<Indexes>,
    builder: Arc<Mutex<Builder>>,
    backlog: WriteBacklog,
}

impl IndexUpkeep {
    pub fn new(
        store: Store,
        engine: Arc<dyn Engine>,
        indexes: Arc<Indexes>,
        backlog: WriteBacklog,
        slice_bytes: u64,
    ) -> Self {
        let builder = Arc::new(Mutex::new(Builder::new(engine, Arc::clone(&indexes), slice_bytes)));
        Self { store, indexes, builder, backlog }
    }

    pub async fn run(self) {
        register();
        let changes = self.store.replica_changes();
        loop {
            if let Err(error) = self.round(&changes).await {
                // Corruption is not logged here, because the damage monitor reports it.
                if !matches!(&error, MvccError::Engine(error) if error.is_corruption()) {
                    tracing::warn!(%error, "could not build a secondary index; queries scan meanwhile");
                }
                sleep(ERROR_PAUSE).await;
            }
        }
    }

    /// Reviews which indexes need building, and then runs build steps until the next review is due.
    async fn round(&self, changes: &ReplicaChanges) -> Result<(), MvccError> {
        let (_, inputs) = (changes.take(), self.review_inputs());
        let (began, mut has_worked) = (Instant::now(), false);
        let this = self.clone();
        blocking(move || this.review()).await?;
        let review = began.elapsed();
        while !has_worked || began.elapsed() < REVIEW_INTERVAL + review {
            let step_began = Instant::now();
            let builder = Arc::clone(&self.builder);
            match blocking(move || builder.lock().step()).await? {
                Step::Idle => break,
                Step::Built => BUILDS.inc(),
                Step::Worked => {}
            }
            has_worked = true;
            let for_backlog = BACKLOG_PAUSE_MAX * self.backlog.percent().pow(2) / (100 * 100);
            sleep((step_began.elapsed() / 2).min(STEP_PAUSE_MAX) + for_backlog).await;
        }
        if !has_worked {
            poll_pause((review * IDLE_FACTOR).clamp(REVIEW_INTERVAL, IDLE_PAUSE_MAX)).await;
            // Wait until the indexes, the disk state or the replicas change. The wait is limited, because a reclaim may
            // remove an index build without any such change.
            let pause = walk_pause(Duration::ZERO, self.store.replicas_count());
            while began.elapsed() < pause
                && self.review_inputs() == inputs
                && changes.take().is_empty()
            {
                poll_pause(REVIEW_INTERVAL).await;
            }
        }
        Ok(())
    }

    fn review_inputs(&self) -> ReviewInputs {
        ReviewInputs {
            defined: self.indexes.defined_ids(),
            long_histories: self.indexes.long_histories(),
            disk: self.store.own_disk().state(),
        }
    }

    fn review(&self) -> Result<(), MvccError> {
        let waiting = |all: &[IndexProgress]| -> Vec<(u64, u64)> {
            all.iter().map(|it| (it.index_id, it.replicas - it.ready_replicas)).collect()
        };
        let before = waiting(&self.indexes.progress());
        let has_space = self.store.own_disk().state() < DiskState::Tight;
        self.builder.lock().review(|| self.replica_spans(), has_space)?;
        let progress = self.indexes.progress();
        let now = waiting(&progress);
        ENTRIES.set(progress.iter().map(|it| it.entries).sum::<u64>().cast_signed());
        WAITING.set(now.iter().map(|(_, count)| count).sum::<u64>().cast_signed());
        if now != before {
            self.store.changed().notify_waiters();
        }
        Ok(())
    }

    /// The spans of this node's replicas. Leaders come first, because they answer most queries.
    fn replica_spans(&self) -> Vec<Span> {
        let (mut led, mut others) = (Vec::<Span>::new(), Vec::new());
        for replica in self.store.replicas() {
            let spans = if replica.is_leader() { &mut led } else { &mut others };
            spans.push(replica.descriptor().span.clone());
        }
        led.append(&mut others);
        led
    }
}
