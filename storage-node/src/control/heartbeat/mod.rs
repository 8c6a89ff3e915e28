//! The connection to placement: registers the node, sends heartbeats, and executes the commands it receives.
//!
//! Invariants: the identity is on disk before it is used; heartbeats contain only what the store reports; stale
//! commands are refused by the store; a permanent refusal (a wiped data folder, another cluster at every address) ends
//! the process, and every other failure is retried.

mod commands;
mod hot_ranges;
mod load;
mod measure;
pub mod metrics;
mod report;
mod session;

pub use commands::{CommandHandler, ManagedReplicas, ReplicaManager};
pub use measure::Meter;
pub use report::ReplicaStatuses;
pub use session::{NodeInfo, PlacementConnector, SessionError};

use crate::health::watchdog::Stall;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Fuse, FusedFuture as _};
use measure::Measurements;
use rangedb_host::{Panicked, SystemRandom, blocking, catch_panic};
use rangedb_multiraft::snapshot::SendAttempts;
use rangedb_multiraft::transport::ReachabilityChecker;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::node_command::Command;
use rangedb_proto::internal::v1::{NodeCommand, node_report::Report};
use rangedb_types::Random as _;
use rangedb_types::slow_disk::MEASURE_INTERVAL;
use report::HeartbeatBuilder;
use session::PlacementSession;
use session::SessionError::Unreachable;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// Placement suspects a node after a few missing heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum pause between two heartbeats. Changes in between share one.
const HEARTBEAT_GAP_MIN: Duration = Duration::from_millis(20);
/// The connection counts as broken if a report cannot be sent within this time.
const SEND_LIMIT: Duration = Duration::from_secs(3);
/// Maximum pause before the next attempt to open the stream.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(300);

/// Sends heartbeats to placement and executes its commands.
pub struct Heartbeat {
    pub connector: PlacementConnector,
    pub commands: CommandHandler,
    pub meter: Arc<Meter>,
    pub reachability: Arc<ReachabilityChecker>,
    pub snapshots: Arc<SendAttempts>,
    /// True while the node is registered with the leader of placement.
    pub registered: watch::Sender<bool>,
    /// A stall is reported as a slow disk, so that placement gives the node no leaderships.
    pub stall: watch::Receiver<Option<Stall>>,
    /// Ends [`Self::run`].
    pub cancel: CancellationToken,
}

impl Heartbeat {
    /// Runs until placement refuses this node permanently, or until it is cancelled. A command that has begun is completed.
    pub async fn run(self) -> Result<(), SessionError> {
        let mut measurements = Measurements::default();
        loop {
            let Some(opened) = self.cancel.run_until_cancelled(self.connector.open()).await else {
                return Ok(());
            };
            let end = match opened {
                Ok(session) => {
                    metrics::SESSIONS.inc();
                    tracing::info!(placement = session.leader.address, "registered with placement");
                    self.registered.send_replace(true);
                    self.run_session(session, &mut measurements).await
                }
                Err(error) => Err(error),
            };
            self.commands.keyspaces.drop_allowances();
            let was_registered = self.registered.send_replace(false);
            match end {
                Err(Unreachable(why)) if was_registered => {
                    tracing::info!(why, "lost the connection to placement")
                }
                Err(Unreachable(why)) => tracing::debug!(why, "could not reach placement"),
                end => return end,
            }
            self.cancel.run_until_cancelled(pause_before_retry()).await;
        }
    }

    /// Succeeds only when it is cancelled.
    async fn run_session(
        &self,
        mut session: PlacementSession,
        measurements: &mut Measurements,
    ) -> Result<(), SessionError> {
        let mut builder = HeartbeatBuilder::default();
        let [mut heartbeats, mut measure_ticks] = [HEARTBEAT_INTERVAL, MEASURE_INTERVAL].map(ticks);
        let mut measuring: Fuse<BoxFuture<'_, Result<Measurements, Panicked>>> = Fuse::terminated();
        let changed = self.commands.replicas.changed();
        // Enabled again before each heartbeat is built, so that no change is missed.
        let change = changed.notified();
        tokio::pin!(change);
        let leader = session.leader.clone();
        let mut replaced = std::pin::pin!(self.connector.client.leader_replaced(&leader));
        let mut has_changed = false;
        let mut last_heartbeat = Instant::now();
        loop {
            let is_due = tokio::select! {
                biased;
                () = self.cancel.cancelled() => return Ok(()),
                command = session.commands.message() => match command {
                    Ok(Some(command)) => {
                        self.handle_command(&session, command).await?;
                        false
                    }
                    Ok(None) => return Err(Unreachable("placement ended the stream".to_owned())),
                    Err(status) => return Err(self.connector.failed(&session.leader, &status)),
                },
                () = &mut replaced => return Err(Unreachable("another member leads".to_owned())),
                result = &mut measuring => {
                    match result {
                        Ok(result) => {
                            for (range_id, bytes) in &result.range_bytes {
                                self.commands.replicas.record_measured_size(*range_id, *bytes);
                            }
                            builder.mark_loaded_ranges(measurements, &result);
                            *measurements = result;
                        }
                        Err(error) => tracing::warn!(%error, "could not measure the node"),
                    }
                    false
                }
                _ = measure_ticks.tick(), if measuring.is_terminated() => {
                    let meter = Arc::clone(&self.meter);
                    let ranges = builder.ranges_to_measure(&*self.commands.replicas, measurements);
                    let work = self.commands.replicas.store_work();
                    let measure = blocking(move || meter.measure(&ranges, work));
                    measuring = catch_panic(measure).boxed().fuse();
                    false
                }
                () = &mut change, if !has_changed => {
                    change.set(changed.notified());
                    change.as_mut().enable();
                    has_changed = true;
                    false
                }
                () = sleep_until(last_heartbeat + HEARTBEAT_GAP_MIN), if has_changed => true,
                _ = heartbeats.tick() => true,
            };
            if is_due {
                last_heartbeat = Instant::now();
                self.send_heartbeat(&session, &mut builder, measurements).await?;
                has_changed = builder.has_more();
            }
        }
    }

    /// Executes a command and sends its report, if there is one.
    async fn handle_command(
        &self,
        session: &PlacementSession,
        command: NodeCommand,
    ) -> Result<(), SessionError> {
        if let Some(Command::Nodes(nodes)) = &command.command {
            self.connector.client.set_members(&nodes.placement);
        }
        let report = match command.command {
            Some(Command::Levels(levels)) => {
                metrics::COMMANDS.with_label_values(&["levels"]).inc();
                Some(self.connector.persist_levels(levels.into()).await?)
            }
            _ => self.commands.execute(command).await,
        };
        match report {
            Some(report) => self.send(session, report).await,
            None => Ok(()),
        }
    }

    async fn send(&self, session: &PlacementSession, report: Report) -> Result<(), SessionError> {
        let report = self.connector.report(report);
        match timeout(SEND_LIMIT, session.reports.send(report)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Unreachable("the stream is closed".to_owned())),
            Err(_) => Err(Unreachable("placement does not read the reports".to_owned())),
        }
    }

    async fn send_heartbeat(
        &self,
        session: &PlacementSession,
        builder: &mut HeartbeatBuilder,
        measurements: &Measurements,
    ) -> Result<(), SessionError> {
        let halted = self.commands.replicas.halted();
        let damage = self.commands.replicas.damage();
        let storage = self.connector.data_dir.storage();
        let mut heartbeat = wire::Heartbeat {
            engine: storage.engine,
            encrypted: storage.is_encrypted,
            halted: halted.into_iter().map(report::halted).collect(),
            damage_states: damage.sentences.iter().map(|(state, _)| (*state).into()).collect(),
            damage: damage.sentences.into_iter().map(|(_, text)| text).collect(),
            damaged_spans: damage.spans.into_iter().map(report::damaged_span).collect(),
            processor_share_micros: self.meter.processor.share().0,
            peers: self.reachability.last_results(),
            snapshots: self.snapshots.report(),
            // Read first: the reports must not be older than the round.
            keyspaces_round: self.commands.keyspaces.measured_round(),
            keyspaces: report::keyspaces(&self.commands.keyspaces),
            indexes: self.commands.indexes.progress().iter().map(report::index).collect(),
            ..builder.build(&*self.commands.replicas, measurements)
        };
        let stalled = self.stall.borrow().map(|stall| stall.length).max(self.meter.hung_for());
        let stalled = stalled.unwrap_or_default().as_micros();
        let stalled = u64::try_from(stalled).unwrap_or(u64::MAX);
        heartbeat.disk_sync_micros = heartbeat.disk_sync_micros.max(stalled);
        metrics::HEARTBEATS.inc();
        self.send(session, Report::Heartbeat(heartbeat)).await
    }
}

/// Ticks that are not made up for after a pause.
fn ticks(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

async fn pause_before_retry() {
    tokio::time::sleep(SystemRandom.jitter(RETRY_PAUSE_MAX)).await;
}

/// Registers for the first time, so that the node gets an id, and ends the stream again: there is no store yet to
/// report about.
pub async fn register_first(connector: &PlacementConnector) -> Result<(), SessionError> {
    loop {
        match connector.open().await {
            Ok(_) => return Ok(()),
            Err(error) if error.is_final() => return Err(error),
            Err(error) => tracing::debug!(%error, "could not reach placement"),
        }
        pause_before_retry().await;
    }
}

#[cfg(test)]
mod tests;
