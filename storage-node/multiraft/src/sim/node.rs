//! One simulated node: its disks, its clock and, while it runs, its store.

use super::engine::SimEngine;
use super::log::SimLog;
use super::network::{SimTransport, SnapshotJob};
use super::power::Power;
use super::settings::InjectedBugs;
use crate::snapshot::{self, Snapshots, sim_worker};
use crate::store::sim_store::SimStore;
use crate::store::{StoreOptions, StoreSettings, mark_rejoining};
use crate::transport::RaftSender;
use rangedb_engine::Engine;
use rangedb_raft_log::RaftLog;
use rangedb_replica::support::SupportTable;
use rangedb_types::{FeatureGate, ManualClock, MonotonicClock, MonotonicTime, NodeId, Random};
use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;

/// Maximum number of rounds after which the threads must be idle.
const ROUNDS_MAX: u32 = 10_000;
/// Maximum number of tasks that a thread handles in one round.
const BATCH: u64 = 64;

/// The state that is lost when the process crashes.
pub struct RunningNode {
    pub store: SimStore,
    pub transport: Arc<SimTransport>,
}

/// A simulated node.
pub struct Node {
    pub id: NodeId,
    pub power: Arc<Power>,
    pub engine: Arc<SimEngine>,
    pub log: Arc<SimLog>,
    pub clock: Arc<ManualClock>,
    pub next_tick: MonotonicTime,
    next_round: MonotonicTime,
    pub running: Option<RunningNode>,
    pub folder: PathBuf,
    pub staged: u64,
    /// Incremented at every start and every crash.
    pub incarnation: u64,
    /// The node has lost power with deferred syncs, and its replicas are not marked as rejoining yet.
    pub may_have_lost_entries: bool,
    pub settings: StoreSettings,
    /// The feature levels of the node's release and of the cluster.
    pub levels: FeatureGate,
}

impl Node {
    pub fn new(id: NodeId, folder: PathBuf, settings: StoreSettings, bugs: &InjectedBugs) -> Self {
        let power = Arc::new(Power::new());
        let clock = Arc::new(ManualClock::new(100_000 + 7 * id.get()));
        Self {
            id,
            engine: Arc::new(SimEngine::new(Arc::clone(&power), bugs.engine)),
            log: Arc::new(SimLog::new(Arc::clone(&power), bugs.log_never_syncs)),
            power,
            next_tick: clock.now(),
            next_round: clock.now(),
            clock,
            running: None,
            folder,
            staged: 0,
            incarnation: 0,
            may_have_lost_entries: false,
            settings,
            levels: FeatureGate::default(),
        }
    }

    /// Starts the node from its disks, with the same steps as the real server.
    pub fn start(&mut self) -> Result<(), Box<dyn Error>> {
        let engine: Arc<dyn Engine> = Arc::clone(&self.engine) as Arc<dyn Engine>;
        // RocksDB and redb make what they recover durable when they are opened.
        engine.sync_wal()?;
        let installed = snapshot::recover(engine.as_ref(), &self.folder)?;
        let recovered: Vec<_> = installed.keys().copied().collect();
        if self.may_have_lost_entries {
            mark_rejoining(engine.as_ref(), self.incarnation)?;
            self.may_have_lost_entries = false;
        }
        let transport = Arc::new(SimTransport::new(self.id));
        let process_id = self.id.get() << 48 | self.incarnation << 24;
        let support = SupportTable::new(process_id, self.settings.replica, self.clock.now());
        let store = SimStore::open(StoreOptions {
            node_id: self.id,
            engine: Arc::clone(&engine),
            log: Arc::clone(&self.log) as Arc<dyn RaftLog>,
            sender: Arc::clone(&transport) as Arc<dyn RaftSender>,
            snapshots: Arc::clone(&transport) as Arc<dyn Snapshots>,
            clock: Arc::clone(&self.clock) as Arc<dyn MonotonicClock>,
            support: Arc::new(support),
            settings: self.settings.clone(),
            levels: self.levels.clone(),
            installed,
        })?;
        transport.check_against(Box::new(store.handle_lookup()));
        snapshot::finish_recovery(engine.as_ref(), recovered)?;
        self.next_tick = self.clock.now() + self.settings.replica.tick;
        self.incarnation += 1;
        self.running = Some(RunningNode { store, transport });
        Ok(())
    }

    pub const fn defers_syncs(&self) -> bool {
        self.settings.replica.sync_interval.is_some()
    }

    /// Crashes the process and, unless `gently`, the machine, which loses unsynced writes.
    pub fn crash(&mut self, gently: bool, random: &mut impl Random) {
        self.power.switch(false);
        self.running = None;
        self.incarnation += 1;
        if !gently {
            self.engine.crash(random);
            self.log.crash(random);
        }
        self.power.switch(true);
    }

    pub fn tick_if_due(&mut self) {
        let now = self.clock.now();
        if let Some(running) = &mut self.running
            && now >= self.next_tick
        {
            self.next_tick = now + self.settings.replica.tick;
            for pair in 0..running.store.pairs() {
                running.store.tick(pair);
            }
        }
        if let Some(RunningNode { store, transport }) = &mut self.running
            && now >= self.next_round
        {
            self.next_round = now + self.settings.replica.round_interval();
            if store.rounds.begin() {
                store.support().nodes().into_iter().for_each(|to| transport.request_frame(to));
            }
        }
    }

    /// Executes one step of a random thread.
    pub fn run_one_thread(&mut self, random: &mut impl Random) -> Result<(), Box<dyn Error>> {
        let Some(running) = &mut self.running else { return Ok(()) };
        let pair = random.below(running.store.pairs() as u64) as usize;
        let tasks = 1 + random.below(8);
        match random.below(8) {
            0..4 => running.store.run_raft_thread(pair, tasks)?,
            4..7 => running.store.run_apply_thread(pair, tasks)?,
            _ => self.run_snapshot_job()?,
        };
        Ok(())
    }

    /// Runs all threads until they are idle.
    pub fn run_until_idle(&mut self) -> Result<(), Box<dyn Error>> {
        for _ in 0..ROUNDS_MAX {
            let Some(running) = &mut self.running else { return Ok(()) };
            let mut worked = false;
            for pair in 0..running.store.pairs() {
                worked |= running.store.run_raft_thread(pair, BATCH)?;
                worked |= running.store.run_apply_thread(pair, BATCH)?;
            }
            worked |= self.run_snapshot_job()?;
            if !worked {
                return Ok(());
            }
        }
        Err("its threads never become idle".into())
    }

    /// Executes one job of the snapshot thread. False if there is none.
    fn run_snapshot_job(&mut self) -> Result<bool, Box<dyn Error>> {
        let Some(running) = &self.running else { return Ok(false) };
        let job = running.transport.jobs.lock().pop_front();
        match job {
            None => return Ok(false),
            Some(SnapshotJob::Install(staged, done)) => {
                let result = sim_worker::install(self.engine.as_ref(), &staged);
                let failed = result.as_ref().map(|_| ()).map_err(ToString::to_string);
                done(result);
                failed?;
            }
            Some(SnapshotJob::Discard(staged)) => sim_worker::discard(&staged.path),
            Some(SnapshotJob::Finish(range_id)) => {
                sim_worker::finish(self.engine.as_ref(), range_id)?
            }
        }
        Ok(true)
    }
}
