//! A deterministic simulation of whole nodes with many ranges, in one thread. The threads of the real store take turns
//! that a seed determines, over a network, disks and power supplies that fail.
//!
//! The store, the replica core, and the staging and installation of snapshots are the real ones; engine, log, network,
//! clients and placement are simulated. After every step the invariants in `invariants` are checked. A run is replayed
//! exactly by its seed.

mod checker;
mod clients;
mod damage;
mod deferred_syncs;
mod elections;
mod engine;
mod faults;
mod feature_levels;
mod idle_ranges;
mod injected_bugs;
mod invariants;
mod leader_transfer;
mod leases;
mod log;
mod merging;
mod missed_merges;
mod network;
mod node;
mod pieces;
mod placement;
mod power;
mod random;
mod recent_writes;
mod recovery;
mod regressions;
mod remainders;
mod restarts;
mod seeds;
mod settings;
mod splits;
mod streams;
mod support;
mod turnover;

use self::checker::InvariantChecker;
use self::clients::Clients;
use self::invariants::Violation;
use self::merging::OngoingMerges;
use self::network::{Packet, Receipt, SnapshotTransfer};
use self::node::Node;
use self::placement::Placement;
use self::settings::Plan;
use self::streams::Streams;
use crate::snapshot::sim_worker;
use crate::store::StoreSettings;
use crate::store::handle::ReplicaHandle;
use rangedb_types::{
    ClusterLevels, Epoch, NodeId, Random as _, RangeDescriptor, RangeId, Replica as Member,
    ReplicaRole, SeededRandom, Span,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of messages in transit; the oldest are lost first.
const PACKETS_MAX: usize = 4000;
/// Maximum number of snapshots in transit; the oldest are lost first.
const TRANSFERS_MAX: usize = 16;

type Result<T = (), E = Violation> = std::result::Result<T, E>;

/// A simulated cluster.
struct SimCluster {
    plan: Plan,
    random: SeededRandom,
    nodes: Vec<Node>,
    packets: Vec<Packet>,
    streams: Streams,
    transfers: Vec<SnapshotTransfer>,
    /// Pairs of disconnected nodes, the smaller id first.
    cut: BTreeSet<(NodeId, NodeId)>,
    clients: Clients,
    placement: Placement,
    merging: OngoingMerges,
    checker: InvariantChecker,
    /// Deleted when the cluster is dropped.
    _folder: tempfile::TempDir,
}

impl SimCluster {
    /// Starts the nodes, and bootstraps one range on the first three.
    fn new(seed: u64, plan: Plan) -> Self {
        let shm = std::path::Path::new("/dev/shm");
        let base = if shm.is_dir() { shm.to_owned() } else { std::env::temp_dir() };
        let folder = tempfile::tempdir_in(base).expect("a folder for snapshots");
        let mut nodes = Vec::new();
        for id in 1..=plan.nodes {
            let mut settings =
                StoreSettings { raft_threads: plan.raft_threads, ..Default::default() };
            // raft-rs would randomise election timeouts in a way that cannot be replayed, so each node has a fixed one.
            let ticks = settings.replica.election_ticks + 2 * id as usize;
            settings.replica.election_ticks_range = (ticks, ticks + 1);
            settings.replica.batch_delay = Duration::from_millis(plan.batch_delay_ms);
            if id % 2 == 0 {
                // A tiny apply budget makes this node often defer committed entries in its log.
                settings.apply_queue_bytes = 600;
            }
            if plan.mixed_ticks && id % 2 == 0 {
                settings.replica.tick /= 3;
            }
            settings.replica.sync_interval =
                (id <= plan.deferring_nodes).then_some(Duration::from_secs(1));
            let staged = folder.path().join(id.to_string());
            let node = Node::new(NodeId(id), staged, settings, &plan.bugs);
            let newest = node.levels.supported().max;
            node.levels.raise(ClusterLevels { target: newest, active: newest });
            nodes.push(node);
        }
        let mut cluster = Self {
            plan,
            random: SeededRandom::new(seed),
            nodes,
            packets: Vec::new(),
            streams: Streams::default(),
            transfers: Vec::new(),
            cut: BTreeSet::new(),
            clients: Clients::default(),
            placement: Placement::default(),
            merging: OngoingMerges::default(),
            checker: InvariantChecker::default(),
            _folder: folder,
        };
        for node in &mut cluster.nodes {
            node.start().expect("empty disks");
        }
        cluster.bootstrap();
        cluster
    }

    /// The first range begins with one replica on each of the first three nodes.
    fn bootstrap(&mut self) {
        let (range_id, members) = (self.placement.new_range_id(), 3.min(self.nodes.len()));
        let replicas = self.nodes[..members].iter().map(|node| Member {
            replica_id: self.placement.new_replica_id(range_id),
            node_id: node.id,
            role: ReplicaRole::Voter,
        });
        let range = RangeDescriptor {
            range_id,
            span: Span::all(),
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: replicas.collect(),
        };
        for node in &self.nodes[..members] {
            let running = node.running.as_ref().expect("all run");
            running.store.bootstrap(range.clone());
        }
        for node in &mut self.nodes[..members] {
            node.run_until_idle().expect("an empty store works");
        }
    }

    /// Executes one random step.
    fn step(&mut self) -> Result {
        match self.random.below(100) {
            0..45 => {
                let at = self.random_node();
                let all = self.random.below(3) == 0;
                self.run_node(at, all)?;
            }
            45..70 => {
                self.deliver_some();
                self.deliver_some_frames();
            }
            70..80 => {
                let ms = 1 + self.random.below(40);
                self.advance_clocks(ms)?;
            }
            80..90 => self.run_client()?,
            90..92 => self.transfer_snapshot(),
            92..95 => self.run_placement(),
            95..99 => self.advance_merges(),
            _ => self.inject_fault()?,
        }
        Ok(())
    }

    fn random_node(&mut self) -> usize {
        self.random.below(self.nodes.len() as u64) as usize
    }

    /// Runs one thread of a node, or all threads until they are idle; then checks the invariants.
    fn run_node(&mut self, at: usize, all: bool) -> Result {
        let node = &mut self.nodes[at];
        if node.running.is_none() {
            return Ok(());
        }
        let span = tracing::info_span!("node", id = %node.id).entered();
        let result =
            if all { node.run_until_idle() } else { node.run_one_thread(&mut self.random) };
        drop(span);
        self.collect(at)?;
        if self.nodes[at].power.is_off() {
            self.crash(at, false);
            return Ok(());
        }
        let id = self.nodes[at].id;
        let failed = |why| Violation::of("no store fails")(format!("node {id}: {why}"));
        result.map_err(failed)?;
        self.confirm_removals(at);
        self.checker.check_node(&self.nodes[at])?;
        self.checker.check_leases(&self.nodes)
    }

    /// Collects the messages and snapshots that a node sent.
    fn collect(&mut self, at: usize) -> Result {
        let node = &self.nodes[at];
        self.checker.check_appended(&self.placement, node)?;
        let Some(running) = &node.running else { return Ok(()) };
        if let Some(why) = running.transport.early_messages.lock().pop() {
            return Err(Violation::of("withdrawn first")(why));
        }
        let mut packets = std::mem::take(&mut *running.transport.packets.lock());
        self.transfers.append(&mut running.transport.transfers.lock());
        for packet in &mut packets {
            self.checker.check_sent(self.nodes[at].id, packet)?;
            packet.header = Some(self.header(at, packet.to));
        }
        self.collect_frames(at);
        self.packets.extend(packets);
        let excess = self.packets.len().saturating_sub(PACKETS_MAX);
        self.packets.drain(..excess);
        while self.transfers.len() > TRANSFERS_MAX {
            (self.transfers.remove(0).done)(false);
        }
        Ok(())
    }

    fn is_connected(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.contains(&(from.min(to), from.max(to)))
            && !self.streams.one_way_cuts.contains(&(from, to))
    }

    /// Delivers some messages. Any message may be lost, delayed, reordered or duplicated.
    fn deliver_some(&mut self) {
        let count = 1 + self.random.below(12);
        for _ in 0..count {
            if self.packets.is_empty() {
                return;
            }
            // Mostly in order, as on one connection.
            let late = self.random.below(4) == 0;
            let among = if late { self.packets.len() } else { 1 };
            let at = self.random.below(among as u64) as usize;
            let packet = self.packets.remove(at);
            match self.random.below(40) {
                0 => {}
                1 => {
                    self.packets.push(packet.clone());
                    self.deliver(packet);
                }
                _ => self.deliver(packet),
            }
        }
    }

    /// Transfers a snapshot, which may be lost, or whose response may be lost.
    fn transfer_snapshot(&mut self) {
        if self.transfers.is_empty() {
            return;
        }
        let at = self.random.below(self.transfers.len() as u64) as usize;
        let transfer = self.transfers.remove(at);
        let outcome = self.random.below(10);
        self.deliver_transfer(transfer, outcome > 0, outcome > 1);
    }

    fn deliver_transfer(&mut self, transfer: SnapshotTransfer, arrives: bool, receipt: bool) {
        let SnapshotTransfer { from, job, done } = transfer;
        let is_connected = self.is_connected(from, job.to_node);
        let node = self.nodes.iter_mut().find(|node| node.id == job.to_node);
        let Some(node) = node.filter(|node| arrives && is_connected && node.running.is_some())
        else {
            return done(false);
        };
        node.staged += 1;
        let path = node.folder.join(format!("s{}", node.staged));
        let staged = sim_worker::transfer(&job, from, path).expect("the folder can be written");
        let running = node.running.as_ref().expect("checked above");
        let receipt_guard = Receipt::new(done);
        let delivered = Box::new(move |result: std::result::Result<(), String>| {
            receipt_guard.reply(receipt && result.is_ok());
        });
        running.store.deliver_snapshot(staged, delivered);
        self.checker.snapshots += 1;
    }

    /// Advances the time, and delivers the rounds and notices.
    fn advance_time(&mut self, ms: u64) -> Result {
        self.advance_clocks(ms)?;
        self.deliver_all_frames(None);
        self.checker.check_leases(&self.nodes)
    }

    fn advance_clocks(&mut self, ms: u64) -> Result {
        for at in 0..self.nodes.len() {
            let slow = self.plan.bugs.slow_clock && at == 0;
            let ms = if slow { ms / 3 } else { ms };
            let node = &mut self.nodes[at];
            node.clock.advance(Duration::from_millis(ms));
            node.tick_if_due();
            let cores = node.running.iter().flat_map(|running| running.store.cores());
            self.checker.quiescent += cores.filter(|(_, core)| core.is_quiescent()).count() as u64;
            self.collect_frames(at);
        }
        self.checker.check_leases(&self.nodes)
    }

    /// The handles of all initialised replicas on running nodes.
    fn handles(&self) -> Vec<(usize, Arc<ReplicaHandle>)> {
        let running = self.nodes.iter().enumerate();
        let running = running.filter_map(|(at, node)| Some((at, node.running.as_ref()?)));
        running
            .flat_map(|(at, running)| {
                running.store.handles().into_iter().map(move |handle| (at, handle))
            })
            .collect()
    }

    /// The replicas that consider themselves leaders.
    fn leaders(&self) -> Vec<(usize, Arc<ReplicaHandle>)> {
        let mut handles = self.handles();
        handles.retain(|(_, handle)| handle.status().is_leader);
        handles
    }

    fn handle(&self, at: usize, range_id: RangeId) -> Option<Arc<ReplicaHandle>> {
        self.nodes[at].running.as_ref()?.store.handle(range_id)
    }
}
