//! Starts the background tasks of a node, with one function for each top-level module.
//!
//! `Tasks::every` repeats a check, and `Tasks::run` runs a loop that chooses its own pauses. `Tasks::spawn` is for a task
//! that has something to finish when the node stops.

use super::Context;
use super::connections::PeerConnections;
use super::open::{ENGINE_DIR, KIND, LOG_DIR};
use super::running::SharedParts;
use crate::control::recovery::points;
use crate::control::size::SizeChecker;
use crate::execution::backlog::WriteBacklog;
use crate::execution::closed_timestamps::ClosedTimestampSender;
use crate::execution::deadlock::{DetectorClient, WaitForEdges, WaitForReporter};
use crate::execution::indexes::IndexUpkeep;
use crate::execution::keyspaces::KnownRules;
use crate::execution::txn::TransactionExecutor;
use crate::health::damage::{CheckStarter, DamageReport, DamageTasks};
use crate::health::metrics::{self, MetricSampler};
use crate::health::placement_contact::{self, PlacementContact};
use crate::health::watchdog::{self, Stall, Watchdog};
use crate::space::caches::KeyspaceManager;
use crate::space::disk_monitor::{self, DiskMonitor};
use crate::space::expiry::ExpirySweeper;
use crate::space::fences;
use crate::space::gc::GarbageCollector;
use crate::space::remover::KeyRemover;
use rangedb_multiraft::merge::Merger;
use rangedb_multiraft::removals;
use rangedb_multiraft::store::Neighbours;
use rangedb_proto::internal::v1::CallerReport;
use rangedb_service::inspection::advertised_http_address;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;
use tokio::sync::watch;

/// How often execution states are trimmed, and those of removed ranges dropped.
const STATE_CLEANUP_INTERVAL: Duration = Duration::from_secs(10);
/// How often the node looks for others with which it no longer shares a range.
const NEIGHBOURS_INTERVAL: Duration = Duration::from_secs(10);

/// What the health checks find, for readiness and for the heartbeat.
pub(super) struct HealthReports {
    pub stalled: watch::Receiver<Option<Stall>>,
    pub damage: watch::Receiver<DamageReport>,
}

impl SharedParts {
    pub(super) fn start_health_checks(&self, context: &Context) -> HealthReports {
        let Self { opened, store, background, .. } = self;
        let PeerConnections { identity, addresses, outbox, reachability, .. } = &self.connections;
        background
            .spawn(|stop| Arc::clone(reachability).run(*identity, Arc::clone(addresses), stop));
        metrics::show_storage(&context.settings, store);
        background
            .every(metrics::SAMPLE_INTERVAL, MetricSampler::new(store.clone(), self.engine()));
        let (log, pool) = (Arc::clone(&opened.log), Arc::clone(&self.pool));
        let watchdog = Watchdog::new(store.clone(), self.engine(), log, pool, Arc::clone(outbox));
        let stalled = watchdog.stall.subscribe();
        background.every(watchdog::CHECK_INTERVAL, watchdog);
        self.start_placement_checks(context);
        if let Some(keys) = opened.data_dir.keys() {
            background.spawn(|stop| Arc::clone(keys).maintain(KIND, stop));
        }
        let damage = DamageTasks {
            store: store.clone(),
            engine: self.engine(),
            log: Arc::clone(&opened.log),
            folder: opened.data_dir.files(),
            identity: self.connections.identity,
            addresses: Arc::clone(&self.connections.addresses),
            checks: self.check_starter(context),
            comparison_interval: context.settings.comparison_interval.0,
            restart: context.restart.clone(),
        };
        HealthReports { stalled, damage: damage.start(background) }
    }

    pub(super) fn check_starter(&self, context: &Context) -> CheckStarter {
        let levels = self.opened.data_dir.levels().clone();
        CheckStarter { engine: self.engine(), levels, slice_bytes: context.settings.slice_bytes }
    }

    fn start_placement_checks(&self, context: &Context) {
        let Self { store, background, connections, timestamps, .. } = self;
        let address = context.info.address.clone();
        let http_address = advertised_http_address(&address, context.http_address);
        let report = CallerReport { address, http_address, ..CallerReport::default() };
        background.run(Arc::clone(&context.placement).check_members(move || report.clone()));
        let contact = PlacementContact::new(
            store.clone(),
            Arc::clone(&connections.outbox),
            Arc::clone(&context.placement),
            Arc::clone(timestamps),
        );
        background.every(placement_contact::CHECK_INTERVAL, contact);
    }

    pub(super) fn start_space_tasks(&self, context: &Context, executor: &Arc<TransactionExecutor>) {
        let Self { opened, store, states, background, engine_writers, .. } = self;
        let disk = Arc::new(DiskMonitor {
            guard: Arc::clone(&opened.disk),
            engine: self.engine(),
            log: Arc::clone(&opened.log),
            store: store.clone(),
            outbox: Arc::clone(&self.connections.outbox),
            folders: [ENGINE_DIR, LOG_DIR].map(|folder| opened.data_dir.join(folder)),
            capacity_bytes: context.settings.disk_capacity.0,
            write_buffer_bytes: opened.write_buffer_bytes,
            full_checks: AtomicU32::new(0),
        });
        background.run(Arc::clone(&disk).run());
        engine_writers
            .every(disk_monitor::RELEASE_INTERVAL, move || Arc::clone(&disk).release_memory());
        let remover = KeyRemover {
            engine: self.engine(),
            replicas: self.replicas(),
            states: Arc::clone(states),
            executor: Arc::clone(executor),
            timestamps: self.oracle(),
        };
        engine_writers.run(ExpirySweeper { store: store.clone(), remover: remover.clone() }.run());
        background.run(fences::sweep(store.clone(), self.oracle()));
        let known_rules = KnownRules::load(opened.data_dir.files(), &states.keyspaces);
        background.run(KeyspaceManager { store: store.clone(), remover, known_rules }.run());
        let collector = GarbageCollector {
            store: store.clone(),
            engine: self.engine(),
            states: Arc::clone(states),
            placement: Arc::clone(&context.placement),
            settings: context.cluster_settings.subscribe(),
            timestamps: self.oracle(),
            abandoned: Arc::clone(&self.abandoned),
            clean: Arc::clone(&opened.clean_slices),
        };
        collector.start(&context.settings.raft_log, engine_writers);
    }

    /// Returns where transactions report which other transactions they wait for.
    pub(super) fn start_execution_tasks(
        &self,
        context: &Context,
        backlog: WriteBacklog,
    ) -> Arc<dyn WaitForEdges> {
        let Self { store, states, background, engine_writers, connections, .. } = self;
        let sender = ClosedTimestampSender::new(
            store.clone(),
            Arc::clone(states),
            self.oracle(),
            connections.identity.node_id,
        );
        background.run(sender.run());
        let observe = metrics::engine_observer();
        background.run(backlog.clone().keep_sampling(store.clone(), self.engine(), observe));
        let indexes = IndexUpkeep::new(
            store.clone(),
            self.engine(),
            Arc::clone(&states.indexes),
            backlog,
            context.settings.slice_bytes,
        );
        engine_writers.run(indexes.run());
        let (trimmed, store, changes) =
            (Arc::clone(states), store.clone(), store.replica_changes());
        background.every(STATE_CLEANUP_INTERVAL, move || {
            trimmed.trim(changes.take(), |range_id| store.replica(range_id).is_some());
            std::future::ready(())
        });
        let detector = DetectorClient {
            identity: connections.identity,
            replicas: self.replicas(),
            placement: Arc::clone(&context.placement),
            addresses: Arc::clone(&connections.addresses),
            states: Arc::clone(states),
        };
        let reporter = Arc::new(WaitForReporter::default());
        background.run(Arc::clone(&reporter).run(detector));
        reporter
    }

    /// The heartbeat is not among them: `RunningNode` supervises it, because the node must end when it does.
    pub(super) fn start_control_tasks(&self, context: &Context) -> Merger {
        let Self { opened, store, background, .. } = self;
        background
            .spawn(|stop| removals::confirm(store.clone(), Arc::clone(&context.placement), stop));
        background.spawn(|stop| points::keep(store.clone(), opened.data_dir.files(), stop));
        let mut neighbours = Neighbours::new(store.clone());
        let outbox = Arc::clone(&self.connections.outbox);
        background.every(NEIGHBOURS_INTERVAL, move || {
            outbox.end_rounds(&neighbours.forget_former());
            std::future::ready(())
        });
        background.run(self.size_checker(context).run());
        let merger = Merger::new(store.clone(), background.tracker.clone());
        background.spawn(|stop| merger.clone().thaw_abandoned(stop));
        merger
    }

    pub(super) fn size_checker(&self, context: &Context) -> SizeChecker {
        let slice_bytes = context.settings.slice_bytes;
        SizeChecker { store: self.store.clone(), engine: self.engine(), slice_bytes }
    }
}
