//! A client for placement that finds its leader.

use crate::check_result::CheckResult;
use crate::cluster_selection::SelectionError;
use crate::outage_log::OutageLog;
use crate::{LEADER_METADATA, PlacementError};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rangedb_host::Backoff;
use rangedb_proto::destination::{Destination, refusing_cluster};
use rangedb_proto::internal::v1::placement_admin_client::PlacementAdminClient;
use rangedb_proto::internal::v1::placement_client::PlacementClient as WireClient;
use rangedb_service::grpc::{MESSAGE_BYTES_MAX, PeerChannel, ProcessKind, Security, endpoint};
use rangedb_service::server::DirectCalls;
use rangedb_service::traces::Propagation;
use rangedb_types::ClusterId;
use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Response, Status};

/// A connection to a placement member. Every call names the destination cluster.
pub type MemberChannel = InterceptedService<PeerChannel, Propagation<Destination>>;
/// The API for storage nodes and gateways.
pub type PlacementRpc = WireClient<MemberChannel>;
/// The administration API, which gateways forward.
pub type AdminRpc = PlacementAdminClient<MemberChannel>;

/// Maximum time of one attempt before another member is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// First and longest pause between attempts.
const BACKOFF_FIRST: Duration = Duration::from_millis(15);
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// A search that ends earlier without an answer is not logged, because its time was too short.
const SEARCH_SHORTEST: Duration = Duration::from_millis(500);
/// After this time without a leader an administrator must act.
const OUTAGE_WARNED_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of known member addresses, including the configured ones.
const ADDRESSES_MAX: usize = 32;
/// Maximum number of addresses that are recorded as belonging to another cluster, so that each is logged only once.
const FOREIGN_ADDRESSES_MAX: usize = 64;

/// The member that placement reported as its leader.
#[derive(Clone, Debug)]
pub struct Leader {
    pub address: String,
    pub channel: MemberChannel,
    /// Distinguishes this result from those of earlier and later searches.
    generation: u64,
}

/// Finds placement's leader and uses it until a call fails. Connects at the first call.
///
/// Invariant: the client belongs to one cluster from the first contact on, or earlier. Every call names that cluster,
/// and addresses of other clusters are ignored.
pub struct PlacementClient {
    given: Vec<String>,
    security: Security,
    direct: DirectCalls,
    state: Mutex<State>,
    /// As the leader last reported them.
    members: watch::Sender<Vec<String>>,
    /// Held during a search, so that concurrent callers share one search.
    pub(crate) search: tokio::sync::Mutex<()>,
    pub(crate) last_check: watch::Sender<CheckResult>,
}

#[derive(Default)]
struct State {
    /// Never changes once it is set.
    cluster_id: Option<ClusterId>,
    /// The newest generation of placement that was seen. Members of older ones are ignored.
    placement_generation: u64,
    /// When a member first responded while the cluster was not known.
    first_answer_at: Option<Instant>,
    /// The last logged reason why no cluster was selected.
    selection_error: Option<(SelectionError, bool)>,
    /// Addresses of other clusters that were already logged.
    foreign_addresses: HashMap<String, ClusterId>,
    outage_log: OutageLog,
    leader: Option<Leader>,
    generation: u64,
    /// The address of the leader that failed last. Other members that claim to lead are preferred.
    failed: Option<String>,
    /// Addresses from the responses of members.
    discovered: Vec<String>,
    /// Addresses from before the last restart, for the case that no configured address responds.
    fallback_members: Vec<String>,
    channels: HashMap<String, PeerChannel>,
}

/// The addresses of all members, with notifications of changes.
pub type Members = watch::Receiver<Vec<String>>;

impl PlacementClient {
    /// A client with these initial addresses (`HOST:PORT`), which discovers the others. The first contact determines
    /// its cluster.
    pub fn new(addresses: Vec<String>) -> Arc<Self> {
        Self::of_cluster(addresses, None)
    }

    /// Like [`Self::new`], for a process that already knows its cluster.
    pub fn of_cluster(addresses: Vec<String>, cluster_id: Option<ClusterId>) -> Arc<Self> {
        Self::within(addresses, cluster_id, Security::default(), DirectCalls::default())
    }

    /// Like [`Self::of_cluster`], with TLS if `security` has certificates, and in a process with other servers.
    pub fn within(
        addresses: Vec<String>,
        cluster_id: Option<ClusterId>,
        security: Security,
        direct: DirectCalls,
    ) -> Arc<Self> {
        Arc::new(Self {
            given: addresses,
            security,
            direct,
            state: Mutex::new(State { cluster_id, ..State::default() }),
            members: watch::Sender::default(),
            search: tokio::sync::Mutex::new(()),
            last_check: watch::Sender::default(),
        })
    }

    /// The servers of this process.
    pub const fn direct_calls(&self) -> &DirectCalls {
        &self.direct
    }

    /// The cluster of this client; `None` before the first contact.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.state.lock().cluster_id
    }

    /// The newest known generation of placement. Each recovery of placement begins a new one.
    pub fn placement_generation(&self) -> u64 {
        self.state.lock().placement_generation
    }

    /// Ignores members of older generations from now on.
    pub fn raise_placement_generation(&self, generation: u64) {
        let mut state = self.state.lock();
        state.placement_generation = state.placement_generation.max(generation);
    }

    /// Sets the addresses of all members, as reported by the leader before or after the last restart. They are used in
    /// addition to the configured ones.
    pub fn set_members(&self, members: &[String]) {
        let changed = self.members.send_if_modified(|known| {
            let changed = !members.is_empty() && known != members;
            if changed {
                known.clear();
                known.extend(members.iter().take(ADDRESSES_MAX).cloned());
            }
            changed
        });
        if changed {
            members.iter().for_each(|address| self.add_member(address));
        }
    }

    /// Sets the addresses from before the last restart. They are only used if no configured address responds: if the
    /// configured addresses belong to another cluster, the process must report that instead of joining its old cluster.
    pub fn set_fallback_members(&self, members: &[String]) {
        self.state.lock().fallback_members = members.iter().take(ADDRESSES_MAX).cloned().collect();
    }

    /// Called when no configured address led to a member.
    pub(crate) fn use_fallback_members(&self) {
        if self.foreign_clusters().is_none() {
            let fallback_members = std::mem::take(&mut self.state.lock().fallback_members);
            fallback_members.iter().for_each(|address| self.add_member(address));
        }
    }

    /// The addresses of all members, as the leader last reported them. Empty before the first report.
    pub fn members(&self) -> Members {
        self.members.subscribe()
    }

    /// The addresses of all members; before the first report of a leader, those that the search for it uses.
    pub fn known_members(&self) -> Vec<String> {
        let reported = self.members.borrow().clone();
        if reported.is_empty() { self.addresses() } else { reported }
    }

    /// A connection to one member, whether it leads or not; `None` if the address is not that of a known member. It is a
    /// new one, because a kept one may lead to another member, which would answer in its place.
    pub fn known_member_channel(
        &self,
        address: &str,
    ) -> Option<InterceptedService<PeerChannel, Destination>> {
        let address = self.addresses().into_iter().find(|known| known == address)?;
        let destination = Destination::placement(self.cluster_id());
        Some(InterceptedService::new(self.new_channel(&address).ok()?, destination))
    }

    /// If all configured addresses belong to other clusters, and this client never reached its own: those addresses
    /// with their clusters. Then the configuration is wrong, or the data directory belongs to another cluster.
    pub fn foreign_clusters(&self) -> Option<String> {
        let state = self.state.lock();
        let owner = |address: &String| {
            let other = state.foreign_addresses.get(address)?;
            Some(format!("{address} to cluster {other}"))
        };
        let owners: Vec<String> = self.given.iter().map(owner).collect::<Option<_>>()?;
        (state.generation == 0 && !owners.is_empty()).then(|| owners.join(", "))
    }

    /// Returns the known leader, or searches for it until the deadline.
    pub fn leader(&self, deadline: Instant) -> BoxFuture<'_, Result<Leader, PlacementError>> {
        Box::pin(async move {
            if let Some(leader) = self.known_leader() {
                return Ok(leader);
            }
            let no_leader = |reason: &str| PlacementError::NoLeader { reason: reason.to_owned() };
            let Ok(_searching) = timeout_at(deadline, self.search.lock()).await else {
                return Err(no_leader("no leader was found before the deadline"));
            };
            let began = Instant::now();
            let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
            let mut reason = String::from("no member responded before the deadline");
            loop {
                if let Some(leader) = self.known_leader() {
                    return Ok(leader);
                }
                match timeout_at(deadline, self.search_once()).await {
                    Ok(Ok(leader)) => return Ok(leader),
                    Ok(Err(why)) => reason = why,
                    Err(_) => {
                        if began.elapsed() >= SEARCH_SHORTEST {
                            self.log_no_leader(&reason);
                        }
                        return Err(no_leader(&reason));
                    }
                }
                self.log_no_leader(&reason);
                pause(&mut backoff, deadline).await.map_err(|()| no_leader(&reason))?;
            }
        })
    }

    /// The address of the leader, if it is known.
    pub fn leader_address(&self) -> Option<String> {
        self.state.lock().leader.as_ref().map(|leader| leader.address.clone())
    }

    /// Discards the known leader, so that the next call searches again.
    pub fn invalidate_leader(&self) {
        if let Some(leader) = self.known_leader() {
            self.invalidate(&leader, None);
        }
    }

    /// Discards this leader, unless a later search has found another one. The error that it returned may contain the
    /// address of the new leader.
    pub fn invalidate(&self, leader: &Leader, refusal: Option<&Status>) {
        let mut state = self.state.lock();
        if state.leader.as_ref().is_some_and(|known| known.generation == leader.generation) {
            state.leader = None;
            state.failed = Some(leader.address.clone());
        }
        drop(state);
        if let Some(address) = refusal.and_then(named_leader) {
            self.add_member(&address);
        }
    }

    /// Calls the leader. Retries on the next leader if the failure has nothing to do with the request. The call must be
    /// idempotent.
    /// `NoLeader` means that no attempt succeeded before the deadline.
    pub async fn call<T, F, A>(&self, attempt: F, deadline: Instant) -> Result<T, PlacementError>
    where
        F: Fn(PlacementRpc) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_channel(|channel| attempt(placement_client(channel)), deadline).await
    }

    /// [`Self::call`] for the administration API.
    pub async fn call_admin<T, F, A>(
        &self,
        attempt: F,
        deadline: Instant,
    ) -> Result<T, PlacementError>
    where
        F: Fn(AdminRpc) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_channel(|channel| attempt(admin_client(channel)), deadline).await
    }

    /// As [`Self::call`], for any service of the leader.
    pub async fn call_channel<T, F, A>(
        &self,
        attempt: F,
        deadline: Instant,
    ) -> Result<T, PlacementError>
    where
        F: Fn(MemberChannel) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        loop {
            let leader = self.leader(deadline).await?;
            let limit = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
            let reason = match timeout_at(limit, attempt(leader.channel.clone())).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) if !is_member_failure(&status) => {
                    return Err(PlacementError::Refused(Box::new(status)));
                }
                Ok(Err(status)) => {
                    self.invalidate(&leader, Some(&status));
                    format!("{} answered: {}", leader.address, status.message())
                }
                Err(_) => {
                    self.invalidate(&leader, None);
                    format!("{} did not respond in time", leader.address)
                }
            };
            if pause(&mut backoff, deadline).await.is_err() {
                return Err(PlacementError::NoLeader { reason });
            }
        }
    }

    pub(crate) fn known_leader(&self) -> Option<Leader> {
        self.state.lock().leader.clone()
    }

    /// All known addresses.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let state = self.state.lock();
        self.given.iter().chain(&state.discovered).cloned().collect()
    }

    pub(crate) fn failed_address(&self) -> Option<String> {
        self.state.lock().failed.clone()
    }

    /// Adds a member that is not among the configured addresses.
    pub(crate) fn add_member(&self, address: &str) {
        let mut state = self.state.lock();
        let known = self.given.iter().chain(&state.discovered).any(|other| other == address);
        if !known && !address.is_empty() {
            if self.given.len() + state.discovered.len() >= ADDRESSES_MAX
                && !state.discovered.is_empty()
            {
                let oldest = state.discovered.remove(0);
                state.channels.remove(&oldest);
            }
            state.discovered.push(address.to_owned());
        }
    }

    /// Binds the client to this cluster.
    pub(crate) fn set_cluster(&self, cluster_id: ClusterId) {
        self.state.lock().cluster_id = Some(cluster_id);
        tracing::info!(%cluster_id, "found placement");
    }

    /// When members first responded while the cluster was not known.
    pub(crate) fn first_answer_at(&self) -> Instant {
        *self.state.lock().first_answer_at.get_or_insert_with(Instant::now)
    }

    /// Logs why no cluster was selected: once for each reason, and again if it persists.
    pub(crate) fn log_selection_error(&self, why: &SelectionError, lasts: bool) {
        let logged = Some((why.clone(), lasts));
        if std::mem::replace(&mut self.state.lock().selection_error, logged.clone()) == logged {
            return;
        }
        match why {
            SelectionError::Disagreement { .. } => tracing::warn!("{why}"),
            SelectionError::FewAddresses { .. } if lasts => tracing::warn!("{why}"),
            SelectionError::Unformed | SelectionError::FewAddresses { .. } => {
                tracing::info!("{why}")
            }
        }
    }

    /// Logs an address that belongs to another cluster, once for each cluster that is found there.
    pub(crate) fn add_foreign_address(&self, address: &str, own: ClusterId, other: ClusterId) {
        let mut state = self.state.lock();
        if state.foreign_addresses.len() >= FOREIGN_ADDRESSES_MAX
            && !state.foreign_addresses.contains_key(address)
        {
            state.foreign_addresses.clear();
        }
        if state.foreign_addresses.insert(address.to_owned(), other) != Some(other) {
            tracing::warn!(
                address, own_cluster = %own, other_cluster = %other,
                "ignored a placement address that belongs to another cluster; if this persists, correct --placement"
            );
        }
    }

    /// A member of this client's cluster responded at the address.
    pub(crate) fn remove_foreign_address(&self, address: &str) {
        self.state.lock().foreign_addresses.remove(address);
    }

    /// Logs that there is no leader: immediately, and then at growing intervals.
    fn log_no_leader(&self, reason: &str) {
        let Some(lasted) = self.state.lock().outage_log.record_failure(Instant::now()) else {
            return;
        };
        let addresses = self.addresses().join(", ");
        // Expected while a cluster starts, and during an election.
        if lasted < OUTAGE_WARNED_AFTER {
            tracing::info!(addresses, reason, ?lasted, "no leader of placement responds");
        } else {
            tracing::warn!(
                addresses,
                reason,
                ?lasted,
                "no leader of placement responds; check that its members are running and that --placement has their addresses"
            );
        }
    }

    pub(crate) fn set_leader(&self, address: &str, channel: PeerChannel) -> Leader {
        let mut state = self.state.lock();
        if let Some(lasted) = state.outage_log.record_success(Instant::now()) {
            tracing::info!(address, ?lasted, "found the leader of placement");
        }
        let channel = member_channel(channel, state.cluster_id);
        state.generation += 1;
        let leader = Leader { address: address.to_owned(), channel, generation: state.generation };
        state.leader = Some(leader.clone());
        leader
    }

    /// Returns a connection to one member, which is opened at the first use.
    pub(crate) fn channel(&self, address: &str) -> Result<PeerChannel, String> {
        let mut state = self.state.lock();
        if let Some(channel) = state.channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.new_channel(address)?;
        state.channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    fn new_channel(&self, address: &str) -> Result<PeerChannel, String> {
        let endpoint = endpoint(address).map_err(|error| error.to_string())?;
        Ok(PeerChannel::new(endpoint.with_security(&self.security, ProcessKind::Placement)))
    }
}

/// Adds the destination to a connection: placement of this cluster, or of any cluster if `cluster_id` is `None`.
pub fn member_channel(channel: PeerChannel, cluster_id: Option<ClusterId>) -> MemberChannel {
    InterceptedService::new(channel, Propagation(Destination::placement(cluster_id)))
}

/// A client for the API of storage nodes and gateways, with RangeDB's message limits.
pub fn placement_client(channel: MemberChannel) -> PlacementRpc {
    WireClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// A client for the administration API, with RangeDB's message limits.
pub fn admin_client(channel: MemberChannel) -> AdminRpc {
    PlacementAdminClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

/// The address of the leader, if the error contains it.
fn named_leader(status: &Status) -> Option<String> {
    let address = status.metadata().get(LEADER_METADATA)?.to_str().ok()?;
    (!address.is_empty()).then(|| address.to_owned())
}

/// True if the call reached the wrong process: a member that is not the leader, or a process of another cluster. The
/// call had no effect and may succeed on another member.
pub fn is_misdirected(refusal: &Status) -> bool {
    refusal.metadata().contains_key(LEADER_METADATA) || refusing_cluster(refusal).is_some()
}

/// True if the member or the connection caused the failure, not the request.
pub(crate) fn is_member_failure(status: &Status) -> bool {
    is_misdirected(status)
        || matches!(status.code(), Code::Unavailable | Code::Cancelled | Code::Unknown)
}

/// Waits for the next pause. Fails immediately if the wait would exceed the deadline.
async fn pause(backoff: &mut Backoff, deadline: Instant) -> Result<(), ()> {
    let until = Instant::now() + backoff.pause();
    if until >= deadline {
        return Err(());
    }
    sleep_until(until).await;
    Ok(())
}
