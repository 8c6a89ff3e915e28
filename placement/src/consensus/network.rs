//! Sends messages to other members: openraft's messages over the `Consensus` service, and probes.

use super::appends::RepeatedAppend;
use super::callers::{Callers, MEMBER_KEPT};
use super::contacts::Contacts;
use super::identity::Identity;
use super::starvation::OwnShare;
use super::types::{Member, RaftError, TypeConfig, Vote};
use super::watchdog::Watchdog;
use super::write_times::WriteTimes;
use crate::state::StoreId;
use openraft::error::{InstallSnapshotError, NetworkError, RPCError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use rangedb_folder_check::FolderCheck;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::consensus_client::ConsensusClient;
use rangedb_service::grpc::{self, PeerChannel, ProcessKind, Security};
use rangedb_types::bandwidth::SMALL_MESSAGE_BYTES_MAX;
use rangedb_types::{PlacementId, planted};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

/// Maximum number of connections that are kept. Members are few; the limit matters only if addresses change all the
/// time.
const CONNECTIONS_MAX: usize = 32;
/// Pause of replication to a member that cannot be reached.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(200);
/// In a probe: the member that it is for. A probe of an address names none.
const MEMBER_METADATA: &str = "rangedb-member";

/// The connections to the other members.
#[derive(Clone)]
pub(super) struct Network {
    own: Arc<Identity>,
    security: Security,
    /// By address, and by whether they are for large messages, behind which heartbeats must not wait.
    connections: Arc<Mutex<HashMap<(String, bool), PeerChannel>>>,
    /// The store ids of the members that openraft has called.
    stores: Arc<Mutex<HashMap<PlacementId, StoreId>>>,
    pub(super) callers: Arc<Callers>,
    pub(super) contacts: Arc<Contacts>,
    pub(super) watchdog: Arc<Watchdog>,
    pub(super) share: Arc<OwnShare>,
    pub(super) write_times: Arc<WriteTimes>,
    pub(super) folder_check: Arc<FolderCheck>,
}

impl Network {
    pub(super) fn new(
        own: Arc<Identity>,
        security: Security,
        folder_check: Arc<FolderCheck>,
        write_times: Arc<WriteTimes>,
    ) -> Self {
        Self {
            own,
            security,
            connections: Arc::default(),
            stores: Arc::default(),
            callers: Arc::default(),
            contacts: Arc::default(),
            watchdog: Arc::default(),
            share: Arc::default(),
            write_times,
            folder_check,
        }
    }

    /// A call that names the incarnation of this member.
    pub(super) fn request<T>(&self, message: T) -> tonic::Request<T> {
        tonic::Request::from_parts(self.folder_check.metadata(), Default::default(), message)
    }

    pub(super) fn client(
        &self,
        address: &str,
    ) -> Result<ConsensusClient<PeerChannel>, grpc::InvalidAddress> {
        self.channel(address, false).map(client)
    }

    fn channel(&self, address: &str, is_large: bool) -> Result<PeerChannel, grpc::InvalidAddress> {
        let (mut connections, key) = (self.connections.lock(), (address.to_owned(), is_large));
        if let Some(channel) = connections.get(&key) {
            return Ok(channel.clone());
        }
        let channel = self.new_channel(address)?;
        if connections.len() >= CONNECTIONS_MAX {
            connections.clear();
        }
        connections.insert(key, channel.clone());
        Ok(channel)
    }

    fn new_channel(&self, address: &str) -> Result<PeerChannel, grpc::InvalidAddress> {
        let endpoint = grpc::endpoint(address)?;
        Ok(PeerChannel::new(endpoint.with_security(&self.security, ProcessKind::Placement)))
    }

    /// True if another member has reached this one in the last seconds. Its own calls prove nothing about its address.
    pub(super) fn is_reached(&self) -> bool {
        !self.callers.members(MEMBER_KEPT).is_empty()
    }

    pub(super) fn record_probe(&self, metadata: &MetadataMap, probe: &wire::ProbeRequest) {
        let own = &self.own;
        let is_for_this = metadata.get(MEMBER_METADATA).is_none_or(|id| *id == own.id.to_string());
        if is_for_this && probe.from_id != own.id.get() && probe.cluster_id == own.cluster_text() {
            self.callers.record_member(PlacementId(probe.from_id));
        }
    }

    /// The envelope of a message to a member.
    pub(super) fn envelope(
        &self,
        to: PlacementId,
        to_store: StoreId,
        payload: tonic::codegen::Bytes,
    ) -> wire::ConsensusRequest {
        wire::ConsensusRequest {
            cluster_id: self.own.cluster_text(),
            from_id: self.own.id.get(),
            from_store_id: self.own.store_id.to_string(),
            to_id: to.get(),
            to_store_id: to_store.to_string(),
            payload,
        }
    }

    /// Makes a member record the cluster in its folder, as any first message does. A vote check changes nothing else.
    /// False if it has not answered in time.
    pub(super) async fn bind(&self, id: PlacementId, member: &Member, timeout: Duration) -> bool {
        let Ok(mut client) = self.client(&member.address) else { return false };
        let envelope = Some(self.envelope(id, member.store_id, Default::default()));
        let checks = futures::stream::iter([wire::VoteCheckRequest { envelope, round: 0 }]);
        let answer = tokio::time::timeout(timeout, client.vote_check(self.request(checks))).await;
        matches!(answer, Ok(Ok(_)))
    }

    /// Asks the process at an address for its identity and state. `None` if it does not answer in time.
    pub(super) async fn probe(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Option<wire::ProbeResponse> {
        self.send_probe(self.new_channel(address).ok()?, MetadataMap::new(), false, timeout).await
    }

    /// Like [`Self::probe`], over the connection that is kept for a member. The answer may be that of another process.
    /// With `checks_quorum` the member first probes the other voters, and reports whether it can be elected.
    pub(super) async fn probe_member(
        &self,
        id: PlacementId,
        address: &str,
        checks_quorum: bool,
        timeout: Duration,
    ) -> Option<wire::ProbeResponse> {
        let (channel, mut metadata) = (self.channel(address, false).ok()?, MetadataMap::new());
        metadata.insert(MEMBER_METADATA, id.get().into());
        let sent = Instant::now();
        let Some(answer) = self.send_probe(channel.clone(), metadata, checks_quorum, timeout).await
        else {
            self.write_times.forget(id);
            return None;
        };
        // Over a long link, a new connection would not open in time for the vote by which a member joins.
        let is_joining = answer.cluster_id.is_empty()
            && self.stores.lock().get(&id).is_some_and(|it| it.to_string() == answer.store_id);
        if answer.id != id.get() || (answer.cluster_id != self.own.cluster_text() && !is_joining) {
            channel.reconnect();
        } else if id != self.own.id {
            self.write_times.record(id, answer.write_times);
            self.contacts.probed(id, sent.elapsed());
        }
        Some(answer)
    }

    async fn send_probe(
        &self,
        channel: PeerChannel,
        metadata: MetadataMap,
        checks_quorum: bool,
        timeout: Duration,
    ) -> Option<wire::ProbeResponse> {
        let request = wire::ProbeRequest {
            cluster_id: self.own.cluster_text(),
            from_id: self.own.id.get(),
            from_store_id: self.own.store_id.to_string(),
            checks_quorum,
        };
        let request = tonic::Request::from_parts(metadata, Default::default(), request);
        let answer = tokio::time::timeout(timeout, client(channel).probe(request)).await;
        Some(answer.ok()?.ok()?.into_inner())
    }
}

fn client(channel: PeerChannel) -> ConsensusClient<PeerChannel> {
    ConsensusClient::new(channel)
        .max_decoding_message_size(grpc::MESSAGE_BYTES_MAX)
        .max_encoding_message_size(grpc::MESSAGE_BYTES_MAX)
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: PlacementId, member: &Member) -> Peer {
        // The configured peers take precedence over the address in the membership, so that a member can move.
        let address = self.own.peers.get(&target).unwrap_or(&member.address).clone();
        let refused = AtomicBool::new(false);
        let (network, member) = (self.clone(), member.clone());
        self.stores.lock().insert(target, member.store_id);
        let callee = Arc::new(CalledMember { network, target, address, member, refused });
        Peer { callee, entries: RepeatedAppend::new(), heartbeats: RepeatedAppend::new() }
    }
}

/// One member, as openraft's connection to it.
pub(super) struct Peer {
    callee: Arc<CalledMember>,
    /// These two are apart, because openraft may send a heartbeat before it repeats an append.
    entries: RepeatedAppend<AppendResult>,
    heartbeats: RepeatedAppend<AppendResult>,
}

struct CalledMember {
    network: Network,
    target: PlacementId,
    address: String,
    member: Member,
    /// True if the last message was refused. Only the first refusal is logged.
    refused: AtomicBool,
}

enum Call {
    Append,
    Vote,
    Snapshot,
}

type CallError<E> = RPCError<PlacementId, Member, RaftError<E>>;
type AppendResult =
    Result<AppendEntriesResponse<PlacementId>, CallError<openraft::error::Infallible>>;

impl CalledMember {
    async fn call<Request, Response, E>(
        &self,
        call: Call,
        request: &Request,
    ) -> Result<Response, CallError<E>>
    where
        Request: Serialize,
        Response: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        if self.network.watchdog.is_stalled() {
            return Err(self.failed(Status::unavailable("this member makes no progress")));
        }
        let payload =
            serde_json::to_vec(request).map_err(|error| NetworkError::new(&error))?.into();
        let request = self.network.envelope(self.target, self.member.store_id, payload);
        let is_large = request.payload.len() > SMALL_MESSAGE_BYTES_MAX;
        let request = self.network.request(request);
        let mut client = self
            .network
            .channel(&self.address, is_large)
            .map(client)
            .map_err(|error| Unreachable::new(&error))?;
        self.network.contacts.sent(self.target, Instant::now());
        let answer = match call {
            Call::Append => client.append_entries(request).await,
            Call::Vote => client.vote(request).await,
            Call::Snapshot => client.install_snapshot(request).await,
        };
        let (metadata, answer, _) = answer.map_err(|status| self.failed(status))?.into_parts();
        self.network.folder_check.check_sender(&metadata).map_err(|status| self.failed(status))?;
        self.network.contacts.answered(self.target, Instant::now());
        self.network.write_times.record(self.target, answer.write_times);
        self.refused.store(false, Ordering::Relaxed);
        let result: Result<Response, RaftError<E>> =
            serde_json::from_slice(&answer.payload).map_err(|error| NetworkError::new(&error))?;
        result.map_err(|error| {
            RPCError::RemoteError(RemoteError::new_with_node(
                self.target,
                self.member.clone(),
                error,
            ))
        })
    }

    /// Converts a status. openraft pauses before it contacts an unreachable member again, or one that refused a
    /// message.
    fn failed<E: std::error::Error>(&self, status: Status) -> CallError<E> {
        let refused = matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied);
        if refused && !self.refused.swap(true, Ordering::Relaxed) {
            tracing::warn!(member = %self.target, reason = status.message(), "a placement member refused a message");
        }
        match status.code() {
            Code::Unavailable | Code::FailedPrecondition | Code::PermissionDenied => {
                RPCError::Unreachable(Unreachable::new(&status))
            }
            _ => RPCError::Network(NetworkError::new(&status)),
        }
    }
}

/// Turns a vote for the sender in a later term than `sent`, which `election` has requested early, into a vote for no
/// member. openraft steps down for that one, and the member campaigns again. It would adopt a vote for itself without
/// stepping down, and then neither have followers nor accept the command to campaign.
fn without_early_vote(answered: Vote, sent: &Vote) -> Vote {
    let (theirs, own) = (answered.leader_id, sent.leader_id);
    let is_early = theirs.term > own.term && theirs.voted_for() == own.voted_for();
    if is_early && !planted!("campaigns-overlap") {
        Vote::new(theirs.term, PlacementId(0))
    } else {
        answered
    }
}

impl RaftNetwork<TypeConfig> for Peer {
    /// openraft repeats an append with all entries that it has by then. The further ones are left out, so that the answer
    /// to the first call serves.
    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> AppendResult {
        let calls = if rpc.entries.is_empty() { &mut self.heartbeats } else { &mut self.entries };
        let is_repeated = |entry: &super::types::Entry| Some(entry.log_id) == calls.unanswered();
        let count = rpc.entries.iter().position(is_repeated).map_or(usize::MAX, |at| at + 1);
        let is_cut = count < rpc.entries.len();
        rpc.entries.truncate(count);
        let last = rpc.entries.last().map(|entry| entry.log_id);
        let (callee, sent) = (Arc::clone(&self.callee), rpc.vote);
        let answer =
            calls.send(rpc, |rpc| async move { callee.call(Call::Append, &rpc).await }).await;
        let answer =
            answer.ok_or_else(|| NetworkError::new(&Status::deadline_exceeded("no answer")))??;
        Ok(match answer {
            AppendEntriesResponse::Success if is_cut => AppendEntriesResponse::PartialSuccess(last),
            AppendEntriesResponse::HigherVote(vote) => {
                AppendEntriesResponse::HigherVote(without_early_vote(vote, &sent))
            }
            answer => answer,
        })
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<PlacementId>, CallError<InstallSnapshotError>> {
        let InstallSnapshotResponse { vote } = self.callee.call(Call::Snapshot, &rpc).await?;
        Ok(InstallSnapshotResponse { vote: without_early_vote(vote, &rpc.vote) })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<PlacementId>,
        _option: RPCOption,
    ) -> Result<VoteResponse<PlacementId>, CallError<openraft::error::Infallible>> {
        let answer: VoteResponse<_> = self.callee.call(Call::Vote, &rpc).await?;
        Ok(VoteResponse { vote: without_early_vote(answer.vote, &rpc.vote), ..answer })
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE))
    }
}
