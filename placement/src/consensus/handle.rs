//! One running member of the quorum, as the rest of the process uses it: start, proposals, reads, shutdown.

use super::confirm::{Confirmer, uses_lease};
use super::core::Core;
use super::error::{Failure, LeadershipError, ProposeError, StartError};
use super::identity::Identity;
use super::leadership::{Leadership, Term};
use super::log_store::LogStore;
use super::network::Network;
use super::newest_vote::NewestVote;
use super::propose::propose;
use super::service::Service;
use super::state_machine::StateMachine;
use super::store::{Store, StoreOptions};
use super::tuning::{MEMBERS_MAX, Tuning};
use super::types::Raft;
use super::{folder_check, formation, metadata_sync, pre_vote, slow_disks, watchdog};
use crate::state::{Command, Response, State, StoreId};
use openraft::error::Fatal;
use parking_lot::{MappedRwLockReadGuard, Mutex};
use rangedb_folder_check::{FolderCheck, FolderCheckOptions};
use rangedb_host::{Tasks, blocking};
use rangedb_proto::internal::v1::consensus_server::ConsensusServer;
use rangedb_service::DataDir;
use rangedb_service::grpc::{self, ProcessKind, Security};
use rangedb_types::{ClusterLevels, NodeId, PlacementId, SupportedLevels, WallClock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a stopping member waits until its database is no longer in use.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a member needs to start.
pub struct Options {
    pub id: PlacementId,
    /// All members of the first quorum, this one included.
    pub peers: BTreeMap<PlacementId, String>,
    /// The address at which other members reach this one. It takes precedence over its own entry in `peers`.
    pub advertise: String,
    /// The address on which it listens, for messages.
    pub listen: String,
    /// Empty if it has none.
    pub region: String,
    /// True in a [`crate::Deployment::Dev`].
    pub is_dev: bool,
    /// The cluster exists, so this member never forms a quorum, even if `peers` has no other member.
    pub joins: bool,
    /// For connections to the other members.
    pub security: Security,
    pub data_dir: Arc<DataDir>,
    pub tuning: Tuning,
    /// The clock that other members compare theirs with.
    pub wall: Arc<dyn WallClock>,
    /// Stops the member's background tasks when cancelled.
    pub cancel: CancellationToken,
}

/// One member of the quorum.
pub struct Consensus {
    pub(super) core: Arc<Core>,
    wall: Arc<dyn WallClock>,
    confirmer: Confirmer,
    leadership: watch::Receiver<Leadership>,
    tasks: Tasks,
    /// Held during a change of the membership: two never run at once.
    pub(super) membership_change: tokio::sync::Mutex<()>,
    stopped: Mutex<bool>,
}

impl Consensus {
    /// Recovers the member's state and starts it. Returns before the quorum is formed, because that requires the
    /// service of every member to be reachable.
    pub async fn start(options: Options) -> Result<Arc<Self>, StartError> {
        let Options { id, mut peers, security, data_dir, tuning, .. } = options;
        check_peers(id, &peers)?;
        peers.insert(id, options.advertise.clone());
        let config = Arc::new(tuning.config()?);
        data_dir.set_node_id(NodeId(id.get()))?;
        let path = data_dir.private_dir(super::DATABASE_DIR)?;
        let had_cluster = data_dir.cluster_id().is_some();
        let own = Arc::new(Identity::new(id, peers, options.region, Arc::clone(&data_dir)));
        let store_id = own.store_id;
        let supported = own.levels().supported();
        let store = StoreOptions::of(&data_dir);
        let opened = blocking(move || open(&path, &store, (id, store_id), had_cluster, supported));
        let (store, machine) = opened.await?;
        let shared = machine.shared();
        let folder_check = FolderCheckOptions {
            kind: ProcessKind::Placement,
            address: options.advertise,
            listen: options.listen,
            security: security.clone(),
            is_enabled: !options.is_dev,
        };
        let network = Network::new(
            Arc::clone(&own),
            security,
            FolderCheck::open(&data_dir, folder_check).await?,
            Arc::clone(&store.write_times),
        );
        let newest_vote = NewestVote::default();
        let log = LogStore::new(store.clone(), id, newest_vote.clone());
        let raft = Raft::new(id, config, network.clone(), log, machine).await;
        let raft = raft.map_err(|error| StartError::Raft(error.to_string()))?;
        let core = Arc::new(Core::new(own, raft, shared, network, tuning, store, newest_vote));
        Ok(Self::spawn(core, options.wall, options.joins, options.cancel.child_token()))
    }

    fn spawn(
        core: Arc<Core>,
        wall: Arc<dyn WallClock>,
        joins: bool,
        cancel: CancellationToken,
    ) -> Arc<Self> {
        let tasks = Tasks { cancel, ..Tasks::default() };
        let (confirmer, confirming) = Confirmer::new(Arc::clone(&core));
        tasks.run(confirming);
        let (publish, leadership) = watch::channel(core.leadership());
        tasks.spawn(|stop| publish_leadership(Arc::clone(&core), publish, stop));
        tasks.spawn(|stop| folder_check::run(Arc::clone(&core), stop));
        tasks.run(formation::run(Arc::clone(&core), joins));
        tasks.run(pre_vote::run(Arc::clone(&core)));
        tasks.run(metadata_sync::run(Arc::clone(&core)));
        tasks.run(report_failure(Arc::clone(&core)));
        tasks.run(persist_levels(Arc::clone(&core)));
        let watched = Arc::clone(&core);
        tasks.run(async move { watchdog::run(&watched).await });
        let share = Arc::clone(&core.network.share);
        tasks.run(async move { share.meter.run().await });
        tasks.run(slow_disks::run(Arc::clone(&core)));
        let membership_change = tokio::sync::Mutex::new(());
        let stopped = Mutex::new(false);
        Arc::new(Self { core, wall, confirmer, leadership, tasks, membership_change, stopped })
    }

    /// The service for other members. The process's gRPC server must serve it.
    pub fn grpc_service(&self) -> ConsensusServer<Service> {
        let (core, wall) = (Arc::clone(&self.core), Arc::clone(&self.wall));
        let cancel = self.tasks.cancel.clone();
        ConsensusServer::new(Service { core, wall, receiving: Default::default(), cancel })
            .max_decoding_message_size(grpc::MESSAGE_BYTES_MAX)
            .max_encoding_message_size(grpc::MESSAGE_BYTES_MAX)
    }

    /// The members in `--peers`, this one included.
    pub(crate) fn configured_members(&self) -> &BTreeMap<PlacementId, String> {
        &self.core.own.peers
    }

    /// The addresses in the quorum's membership, whatever `--peers` says.
    pub(crate) fn stored_addresses(&self) -> Vec<(PlacementId, String)> {
        self.core.membership().nodes().map(|(id, member)| (*id, member.address.clone())).collect()
    }

    /// The folder check of this member. The process's gRPC server must serve its service, too.
    pub fn folder_check(&self) -> &Arc<FolderCheck> {
        &self.core.network.folder_check
    }

    /// Executes a command through the quorum. Check `State::would_change` first: a command without effect still takes a
    /// log entry.
    /// An error tells whether the command may still take effect. Slow disks extend the deadline.
    pub async fn propose(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<Response, ProposeError> {
        propose(&self.core, command, deadline).await.map(|(response, _)| response)
    }

    /// As [`Self::propose`]; also returns the term in which the command was appended to the log.
    pub(crate) async fn propose_in_term(
        &self,
        command: Command,
        deadline: Instant,
    ) -> Result<(Response, Term), ProposeError> {
        propose(&self.core, command, deadline).await
    }

    /// Confirms that this member leads at some moment after the call, and that `read` now returns everything that any
    /// caller received as an answer before the call. Callers share quorum rounds. Slow disks extend the deadline.
    pub async fn confirm_leadership(&self, deadline: Instant) -> Result<Term, LeadershipError> {
        self.confirmer.confirm(deadline + self.core.disk_delay()).await
    }

    /// As [`Self::confirm_leadership`], and then waits until no earlier leader hands out timestamps under its lease.
    pub(crate) async fn confirm_for_timestamps(
        &self,
        deadline: Instant,
    ) -> Result<Term, LeadershipError> {
        let deadline = deadline + self.core.disk_delay();
        let term = self.confirmer.confirm(deadline).await?;
        self.confirmer.outwait_leases(deadline).await?;
        Ok(term)
    }

    /// The term of this member's lease, if it holds: no later leader has handed out a timestamp yet. One may have been
    /// elected and have changed the state, so the lease says nothing about `read`. Only a sole voter uses its lease,
    /// unless the cluster has `lease_reads`.
    pub(crate) fn leased_term(&self) -> Option<Term> {
        uses_lease(&self.core).then(|| self.confirmer.leased_term())?
    }

    /// Reads the applied state. Keep it short: no command is applied meanwhile.
    pub fn read<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        read(&self.state())
    }

    /// The applied state. No command is applied while the guard lives.
    pub(crate) fn state(&self) -> MappedRwLockReadGuard<'_, State> {
        self.core.shared.state()
    }

    /// [`State::guarded_job_ids`] of the applied state, without waiting for its lock.
    pub fn guarded_job_ids(&self) -> Vec<u64> {
        self.core.shared.guarded_job_ids.lock().clone()
    }

    /// The present leader, and its changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// The metadata revision of the applied state, as it grows. `State::meta_events` returns the changes themselves, or
    /// tells a reader that is too far behind to list again.
    pub fn revisions(&self) -> watch::Receiver<u64> {
        self.core.shared.revisions()
    }

    /// True once this member belongs to a formed quorum.
    pub fn is_formed(&self) -> bool {
        self.core.is_formed() && self.core.own.cluster_id().is_some()
    }

    /// False if this member has received nothing from a leader for longer than a lease.
    pub fn has_live_leader(&self) -> bool {
        self.core.has_live_leader()
    }

    /// This member's id.
    pub fn id(&self) -> PlacementId {
        self.core.own.id
    }

    /// The address of this member in the quorum.
    pub(crate) fn own_address(&self) -> Option<String> {
        self.core.address_of(self.id())
    }

    /// This member's region; empty if it has none.
    pub(crate) fn region(&self) -> &str {
        &self.core.own.region
    }

    /// The feature levels that this member supports.
    pub fn supported(&self) -> SupportedLevels {
        self.core.own.levels().supported()
    }

    /// The cluster that this member belongs to, if any.
    pub fn cluster_id(&self) -> Option<rangedb_types::ClusterId> {
        self.core.own.cluster_id()
    }

    /// The same as text; empty if there is none.
    pub(crate) fn cluster_text(&self) -> String {
        self.core.own.cluster_text()
    }

    /// Makes the member stop, because the replicated state is wrong.
    pub(crate) fn halt(&self, reason: String) {
        self.core.fail(Failure(reason));
    }

    /// Returns the reason when the member must stop because of a failure.
    pub async fn failed(&self) -> Failure {
        let mut failures = self.core.failures();
        let failure = failures.wait_for(Option::is_some).await.expect("the core keeps the sender");
        failure.clone().expect("the wait ends with a failure")
    }

    /// Stops the member: its tasks, the calls to openraft, openraft, and then its database. Unless it has handed over,
    /// the other members elect a new leader after the lease has expired.
    pub async fn shutdown(&self) {
        let first = !std::mem::replace(&mut *self.stopped.lock(), true);
        self.tasks.stop().await;
        if !first {
            return;
        }
        self.core.drain_calls().await;
        if let Err(error) = self.core.raft.shutdown().await {
            tracing::warn!(%error, "consensus did not stop cleanly");
        }
        let Some(store) = self.core.take_store() else { return };
        // Tasks of openraft may end later. The next start needs the lock of the database.
        let closed = async {
            while !store.is_last_handle() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
            tracing::warn!("the database is still in use by a task that does not end");
        }
        // Closing blocks on the disk.
        blocking(move || drop(store)).await;
    }
}

fn check_peers(id: PlacementId, peers: &BTreeMap<PlacementId, String>) -> Result<(), StartError> {
    if !peers.contains_key(&id) {
        return Err(StartError::NotInPeers { id });
    }
    if peers.len() > MEMBERS_MAX {
        return Err(StartError::TooManyPeers { count: peers.len(), max: MEMBERS_MAX });
    }
    for (peer, address) in peers.iter().filter(|(peer, _)| **peer != id) {
        grpc::endpoint(address).map_err(|source| StartError::Address { id: *peer, source })?;
    }
    if peers.len().is_multiple_of(2) {
        tracing::warn!(
            members = peers.len(),
            "an even number of placement members survives no more failures than one less"
        );
    }
    Ok(())
}

fn open(
    path: &std::path::Path,
    options: &StoreOptions,
    (id, store_id): (PlacementId, StoreId),
    had_cluster: bool,
    supported: SupportedLevels,
) -> Result<(Store, StateMachine), StartError> {
    let store =
        Store::open(path, options, id, store_id, had_cluster).map_err(|error| error.at(path))?;
    let machine = StateMachine::open(store.clone(), supported).map_err(|error| match error {
        StartError::Store(error) => StartError::Store(error.at(path)),
        other => other,
    })?;
    // A command that raised the levels may have been applied just before this member stopped.
    machine.shared().read(|state| {
        supported.check(state.written_level())?;
        state.check_process_levels(supported)
    })?;
    Ok((store, machine))
}

async fn publish_leadership(
    core: Arc<Core>,
    publish: watch::Sender<Leadership>,
    cancel: CancellationToken,
) {
    let mut changes = core.raft.server_metrics();
    loop {
        changes.mark_unchanged();
        let now = core.leadership();
        publish.send_if_modified(|published| {
            let changed = *published != now;
            if changed {
                let leader = now.leader_id.map_or(0, PlacementId::get);
                tracing::info!(leader, term = now.term.0, is_leader = now.is_leader, "leadership");
                *published = now;
            }
            changed
        });
        tokio::select! {
            () = cancel.cancelled() => break,
            changed = changes.changed() => if changed.is_err() { break },
        }
    }
    publish.send_modify(|published| published.is_leader = false);
}

/// Copies the cluster's feature levels to the data folder after every change (`docs/internals/feature-levels.md`).
async fn persist_levels(core: Arc<Core>) {
    let mut revisions = core.shared.revisions();
    loop {
        revisions.borrow_and_update();
        let levels = core.shared.read(State::levels);
        if levels.at_least(ClusterLevels::FLOOR) != core.own.levels().cluster()
            && let Err(failure) = core.own.persist_levels(levels).await
        {
            return core.fail(failure);
        }
        if revisions.changed().await.is_err() {
            return;
        }
    }
}

/// Reports a failure when openraft stops, which it does at the first storage error. The process must then be restarted.
async fn report_failure(core: Arc<Core>) {
    let mut metrics = core.raft.metrics();
    let stopped = metrics.wait_for(|metrics| metrics.running_state.is_err());
    let reason = match stopped.await {
        Ok(metrics) => metrics.running_state.clone().err(),
        Err(_) => Some(Fatal::Panicked),
    };
    if let Some(reason) = core.shared.halt_reason() {
        return core.fail(Failure(reason.clone()));
    }
    let reason = reason.map(|fatal| fatal.to_string()).unwrap_or_default();
    core.fail(Failure(format!(
        "placement's consensus stopped ({reason}); start the process again"
    )));
}
