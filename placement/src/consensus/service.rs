//! The `Consensus` service: checks the messages of other members before openraft receives them.

use super::core::Core;
use super::error::{Failure, StartError};
use super::metrics::REFUSED;
use super::state_machine;
use super::store::Store;
use super::types::{Campaign, Entry, RaftError, SnapshotMeta, StorageError, TypeConfig};
use crate::state::SnapshotError;
use futures::future::ready;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use openraft::error::{Fatal, InstallSnapshotError};
use openraft::network::snapshot_transport::{Chunked, SnapshotTransport as _, Streaming};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    SnapshotResponse, VoteRequest,
};
use openraft::{AnyError, StorageIOError};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::consensus_server::Consensus as ConsensusService;
use rangedb_types::{PlacementId, WallClock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming as Incoming};

/// Largest snapshot that a member accepts.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 30;

/// The service of one member.
pub struct Service {
    pub(super) core: Arc<Core>,
    pub(super) wall: Arc<dyn WallClock>,
    /// The snapshot that is being received.
    pub(super) receiving: Mutex<Option<Streaming<TypeConfig>>>,
    pub(super) cancel: CancellationToken,
}

impl Service {
    /// Checks the envelope, and decodes the message.
    async fn open<T: DeserializeOwned>(
        &self,
        request: Request<wire::ConsensusRequest>,
    ) -> Result<T, Status> {
        let (metadata, _, request) = request.into_parts();
        self.core.network.folder_check.check_call(&metadata).await?;
        self.check_envelope(&request).await?;
        serde_json::from_slice(&request.payload)
            .map_err(|error| Status::invalid_argument(format!("malformed message: {error}")))
    }

    async fn check_envelope(&self, request: &wire::ConsensusRequest) -> Result<(), Status> {
        let known = self.core.store_of(PlacementId(request.from_id));
        match self.core.own.check_message(request, known) {
            Ok(None) => {}
            Ok(Some(cluster_id)) => {
                let joined = self.core.own.join_cluster(cluster_id).await;
                joined.map_err(|failure| Status::failed_precondition(failure.to_string()))?;
                tracing::info!(%cluster_id, "joined a cluster");
            }
            Err(error) => {
                REFUSED.with_label_values(&[error.label()]).inc();
                return Err(Status::failed_precondition(error.to_string()));
            }
        }
        self.core.network.callers.record_member(PlacementId(request.from_id));
        Ok(())
    }

    fn respond(
        &self,
        result: &impl Serialize,
    ) -> Result<Response<wire::ConsensusResponse>, Status> {
        let payload = serde_json::to_vec(result)
            .map_err(|error| Status::internal(format!("the response cannot be encoded: {error}")))?
            .into();
        let store_id = self.core.own.store_id.to_string();
        let write_times = Some(self.core.network.write_times.own().into());
        Ok(self.response(wire::ConsensusResponse { payload, store_id, write_times }))
    }

    /// A response that names the incarnation of this member.
    fn response<T>(&self, message: T) -> Response<T> {
        Response::from_parts(self.core.network.folder_check.metadata(), message, Default::default())
    }

    async fn receive(
        &self,
        chunk: InstallSnapshotRequest<TypeConfig>,
    ) -> Result<InstallSnapshotResponse<PlacementId>, RaftError<InstallSnapshotError>> {
        let vote = chunk.vote;
        let raft = &self.core.raft;
        let _call = self.core.begin_call()?;
        let (own, _) = self.core.vote_and_membership().await?;
        if vote < own {
            return Ok(InstallSnapshotResponse { vote: own });
        }
        let received = {
            let mut receiving = self.receiving.lock().await;
            Chunked::receive_snapshot(&mut receiving, raft, chunk).await?
        };
        self.core.record_leader_message();
        let Some(snapshot) = received else { return Ok(InstallSnapshotResponse { vote: own }) };
        // Staged on disk first, because openraft may truncate the log before the state machine has the snapshot.
        self.stage(snapshot.meta.clone(), snapshot.snapshot.get_ref().clone()).await?;
        let SnapshotResponse { vote } = raft.install_full_snapshot(vote, snapshot).await?;
        let store = self.core.store().map_err(storage_error)?;
        store.blocking(state_machine::unstage).await.map_err(storage_error)?;
        self.core.record_leader_message();
        Ok(InstallSnapshotResponse { vote })
    }

    async fn stage(&self, meta: SnapshotMeta, data: Vec<u8>) -> Result<(), Fatal<PlacementId>> {
        let store = self.core.store().map_err(storage_error)?;
        let supported = self.core.own.levels().supported();
        let stage = move |store: &Store| Ok(state_machine::stage(store, supported, &meta, &data));
        match store.blocking(stage).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => {
                if let StartError::Snapshot(level @ SnapshotError::Level(_)) = &error {
                    // The leader would send it again and again, and this member would never catch up.
                    self.core.fail(Failure(level.to_string()));
                }
                let error = StorageIOError::write_snapshot(None, AnyError::new(&error));
                Err(Fatal::StorageError(error.into()))
            }
            Err(error) => Err(storage_error(error)),
        }
    }
}

fn storage_error(error: super::store::StoreError) -> Fatal<PlacementId> {
    Fatal::StorageError(StorageError::from(error))
}

/// True if the entries directly follow the previous one and each other.
fn contiguous(previous: Option<u64>, entries: &[Entry]) -> bool {
    let mut next = previous.map_or(0, |previous| previous + 1);
    let mut leader = None;
    entries.iter().all(|entry| {
        let follows = entry.log_id.index == next && leader <= Some(entry.log_id.leader_id);
        next += 1;
        leader = Some(entry.log_id.leader_id);
        follows
    })
}

impl ConsensusService for Service {
    type VoteCheckStream = BoxStream<'static, Result<wire::VoteCheckResponse, Status>>;

    async fn vote_check(
        &self,
        request: Request<Incoming<wire::VoteCheckRequest>>,
    ) -> Result<Response<Self::VoteCheckStream>, Status> {
        let (metadata, _, mut requests) = request.into_parts();
        self.core.network.folder_check.check_call(&metadata).await?;
        let first = requests.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("the stream is empty"))?;
        let envelope = first.envelope.as_ref();
        let envelope = envelope.ok_or_else(|| Status::invalid_argument("no envelope"))?;
        self.check_envelope(envelope).await?;
        let newest_vote = self.core.newest_vote.clone();
        let rounds = requests.map_ok(|request| request.round);
        let rounds = stream::once(ready(Ok(first.round))).chain(rounds);
        let answers = rounds.map_ok(move |round| newest_vote.response(round));
        Ok(self.response(answers.take_until(self.cancel.clone().cancelled_owned()).boxed()))
    }

    async fn probe(
        &self,
        request: Request<wire::ProbeRequest>,
    ) -> Result<Response<wire::ProbeResponse>, Status> {
        self.core.network.record_probe(request.metadata(), request.get_ref());
        let request = request.into_inner();
        let can_be_elected = request.checks_quorum && self.core.can_be_elected().await;
        let from = PlacementId(request.from_id);
        let metrics = self.core.raft.metrics().borrow().clone();
        let known = self.core.store_of(from);
        Ok(Response::new(wire::ProbeResponse {
            cluster_id: self.core.own.cluster_text(),
            id: self.core.own.id.get(),
            store_id: self.core.own.store_id.to_string(),
            leader_id: metrics.current_leader.map_or(0, PlacementId::get),
            leader_alive: self.core.has_live_leader() || self.core.is_in_slow_election(),
            known_store_id: known.map(|known| known.to_string()).unwrap_or_default(),
            last_log_index: metrics.last_log_index.unwrap_or_default(),
            peer_ids: self.core.own.peers.keys().map(|id| id.get()).collect(),
            clock_ms: self.wall.now_ms(),
            levels: Some(self.core.own.levels().supported().announced().into()),
            persisted_level: self.core.own.levels().cluster().target.get().into(),
            software_version: env!("CARGO_PKG_VERSION").to_owned(),
            region: self.core.own.region.clone(),
            callers: Some(self.core.network.callers.count()),
            can_be_elected,
            write_times: Some(self.core.network.write_times.own().into()),
            processor_share_micros: self.core.network.share.reported().0,
        }))
    }

    async fn append_entries(
        &self,
        request: Request<wire::ConsensusRequest>,
    ) -> Result<Response<wire::ConsensusResponse>, Status> {
        let message: AppendEntriesRequest<TypeConfig> = self.open(request).await?;
        if !contiguous(message.prev_log_id.map(|log_id| log_id.index), &message.entries) {
            REFUSED.with_label_values(&["gap"]).inc();
            return Err(Status::invalid_argument("the entries do not follow each other"));
        }
        // The leader cancels the call if a slow disk delays the answer.
        if self.core.newest_vote.is(&message.vote) {
            self.core.record_leader_message();
        }
        let result = match self.core.begin_call() {
            Ok(_call) => self.core.raft.append_entries(message).await,
            Err(stopped) => Err(stopped.into()),
        };
        if !matches!(result, Err(_) | Ok(AppendEntriesResponse::HigherVote(_))) {
            self.core.record_leader_message();
        }
        self.respond(&result)
    }

    async fn vote(
        &self,
        request: Request<wire::ConsensusRequest>,
    ) -> Result<Response<wire::ConsensusResponse>, Status> {
        let message: VoteRequest<PlacementId> = self.open(request).await?;
        let result = match self.core.begin_call() {
            Ok(_call) => self.core.raft.vote(message).await,
            Err(stopped) => Err(stopped.into()),
        };
        if result.as_ref().is_ok_and(|vote| vote.vote_granted) {
            self.core.record_granted_vote();
        }
        self.respond(&result)
    }

    async fn campaign(
        &self,
        request: Request<wire::ConsensusRequest>,
    ) -> Result<Response<wire::ConsensusResponse>, Status> {
        let Campaign { vote: leaders_vote, skips_term } = self.open(request).await?;
        let stopped = |_| Status::unavailable("this member is stopping");
        let _call = self.core.begin_call().map_err(stopped)?;
        // A late call must not depose a later leader.
        let follows = self.core.vote_and_membership().await.map_err(stopped)?.0 == leaders_vote;
        if !follows || self.core.network.watchdog.is_stalled() {
            return Err(Status::aborted("this member does not campaign"));
        }
        super::metrics::CAMPAIGNS.inc();
        for _ in 0..=u8::from(skips_term) {
            self.core.raft.trigger().elect().await.map_err(stopped)?;
        }
        self.respond(&())
    }

    async fn install_snapshot(
        &self,
        request: Request<wire::ConsensusRequest>,
    ) -> Result<Response<wire::ConsensusResponse>, Status> {
        let chunk: InstallSnapshotRequest<TypeConfig> = self.open(request).await?;
        if chunk.offset.saturating_add(chunk.data.len() as u64) > SNAPSHOT_BYTES_MAX {
            return Err(Status::resource_exhausted("the snapshot is too large"));
        }
        self.respond(&self.receive(chunk).await)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::testing::blank_ent;

    #[test]
    fn appends_with_a_gap_are_refused_before_openraft_receives_them() {
        let entry = |term, index| blank_ent::<TypeConfig>(term, PlacementId(1), index);
        assert!(contiguous(None, &[]) && contiguous(Some(7), &[]));
        assert!(contiguous(None, &[entry(0, 0), entry(1, 1)]));
        assert!(contiguous(Some(7), &[entry(1, 8), entry(1, 9)]));
        assert!(!contiguous(None, &[entry(1, 1)]), "a gap at the beginning");
        assert!(!contiguous(Some(7), &[entry(1, 9)]), "a gap after the previous entry");
        assert!(!contiguous(Some(7), &[entry(1, 8), entry(1, 10)]), "a gap between entries");
        assert!(!contiguous(Some(7), &[entry(1, 8), entry(1, 8)]), "the same entry twice");
        assert!(!contiguous(Some(7), &[entry(2, 8), entry(1, 9)]), "a term that goes back");
    }
}
