//! The `PlacementBackups` service: what gateways need to execute backup jobs.

use super::feed::while_leading;
use super::holds::now;
use super::status::leadership_status;
use super::{
    CALL_TIMEOUT, ResponseStream, Services, etcd_stores, metadata_import, replication, unexpected,
};
use crate::state::{
    BACKUP_JOBS, Command, ETCD_STORES, HISTORY_START, LINKS, REMOVED_LINKS,
    Response as CommandResponse, State,
};
use rangedb_host::{blocking, until_next_calls};
use rangedb_jobs::backup::Change;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::placement_backups_server::PlacementBackups;
use rangedb_proto::v1::ListEtcdStoresResponse;
use rangedb_types::Timestamp;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Size of one message of an export.
const CHUNK_BYTES: usize = 1 << 20;
/// How long a call that follows the metadata waits for a change.
const FOLLOW_WAIT_MAX: Duration = Duration::from_secs(1);

impl PlacementBackups for Services {
    type ExportMetadataStream = ResponseStream<wire::MetadataBytes>;

    async fn list_jobs(
        &self,
        request: Request<wire::ListJobsRequest>,
    ) -> Result<Response<wire::ListJobsResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let after = request.into_inner().after_revision;
        let followed = [BACKUP_JOBS, HISTORY_START, ETCD_STORES, rangedb_auth::STORE_LOGINS, LINKS];
        let is_unchanged = |state: &State| {
            after > 0 && !followed.iter().any(|it| state.may_have_changed(it, after))
        };
        // All gateways are answered together, so their next calls share the confirmations of the leadership.
        tokio::select! {
            biased;
            waited = self.wait_while(&leader, until_next_calls(), is_unchanged) => { waited?; }
            () = leader.folder_probes.next_probe() => {}
        }
        let mut listed = self.consensus.read(|state| wire::ListJobsResponse {
            revision: state.revision(),
            jobs: state.meta_list(BACKUP_JOBS, "").map(|entry| entry.value).collect(),
            history_start: state.history_start().0,
            etcd_stores: Vec::new(),
            links: state.meta_list(LINKS, "").map(|entry| entry.value).collect(),
            removed_links: state.meta_list(REMOVED_LINKS, "").map(|entry| entry.value).collect(),
            encrypted_job_ids: (state.backup_jobs().into_iter().map(|job| job.id))
                .filter(|id| state.backup_key(*id).is_some_and(|key| !key.0.is_empty()))
                .collect(),
            has_users: state.auth().has_users(),
            ..wire::ListJobsResponse::default()
        });
        listed.folder_probes = leader.folder_probes.open();
        // Only requests need the number, so the polls of all gateways do not count them.
        listed.probed_gateways = if after == 0 { leader.probed_gateways() as u64 } else { 0 };
        // Read later, so that they are at least as new as the revision and the jobs.
        listed.etcd_stores = etcd_stores::list(&leader);
        Ok(Response::new(listed))
    }

    async fn change_job(
        &self,
        request: Request<wire::ChangeJobRequest>,
    ) -> Result<Response<wire::ChangeJobResponse>, Status> {
        let leader = self.leader_state()?;
        let change: Box<Change> = serde_json::from_str(&request.into_inner().change)
            .map_err(|_| Status::invalid_argument("`change` is no change of a job"))?;
        let is_claim = matches!(*change, Change::Claim { .. });
        let command = Command::ChangeBackupJob { change, now: now(self).await? };
        let job = match self.propose(command).await? {
            CommandResponse::BackupJob(job) => job,
            other => return Err(unexpected(&other)),
        };
        // At once, because a node accepts no write while it lacks the guard of a job.
        self.consensus.read(|state| leader.write_guards.publish(state));
        let mut encryption_key = Vec::new();
        if is_claim {
            let key = self.consensus.read(|state| state.backup_key(job.id));
            encryption_key = key.ok_or_else(|| Status::failed_precondition("the job has ended"))?.0;
        }
        let job = super::convert::json(&job);
        Ok(Response::new(wire::ChangeJobResponse { job, encryption_key: encryption_key.into() }))
    }

    async fn list_replication(
        &self,
        request: Request<wire::ListReplicationRequest>,
    ) -> Result<Response<wire::ReplicationRecords>, Status> {
        self.confirmed_leader_state().await?;
        let link_id = request.into_inner().credentials_of;
        Ok(Response::new(self.consensus.read(|state| replication::list(state, link_id))))
    }

    async fn change_replication(
        &self,
        request: Request<wire::ChangeReplicationRequest>,
    ) -> Result<Response<wire::ReplicationRecords>, Status> {
        replication::change(self, request.into_inner()).await.map(Response::new)
    }

    async fn export_metadata(
        &self,
        request: Request<wire::ExportMetadataRequest>,
    ) -> Result<Response<Self::ExportMetadataStream>, Status> {
        self.confirmed_leader_state().await?;
        let wire::ExportMetadataRequest { with_secrets, portable } = request.into_inner();
        let snapshot = export(self.consensus.read(State::clone), with_secrets, portable).await?;
        let message = |chunk: &[u8]| Ok(wire::MetadataBytes { snapshot: chunk.to_vec().into() });
        let messages: Vec<_> = snapshot.chunks(CHUNK_BYTES).map(message).collect();
        Ok(Response::new(Box::pin(tokio_stream::iter(messages))))
    }

    async fn follow_metadata(
        &self,
        request: Request<wire::FollowMetadataRequest>,
    ) -> Result<Response<wire::FollowMetadataResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let wire::FollowMetadataRequest { after_revision, with_secrets } = request.into_inner();
        let is_unchanged =
            |state: &State| !state.has_portable_changes(after_revision, with_secrets);
        let has_waited = self.wait_while(&leader, FOLLOW_WAIT_MAX, is_unchanged).await?;
        // Before the state is read, so that it has all changes up to this timestamp.
        let version = now(self).await?.0;
        let (revision, changed) = self
            .consensus
            .read(|state| (state.revision(), (!is_unchanged(state)).then(|| state.clone())));
        let snapshot = match changed {
            Some(state) => export(state, with_secrets, true).await?.into(),
            None => Default::default(),
        };
        Ok(Response::new(wire::FollowMetadataResponse { revision, version, snapshot, has_waited }))
    }

    async fn import_metadata(
        &self,
        request: Request<wire::ImportMetadataRequest>,
    ) -> Result<Response<wire::ImportMetadataResponse>, Status> {
        metadata_import::import(self, request.into_inner()).await.map(Response::new)
    }

    async fn probe_folder(
        &self,
        request: Request<wire::FolderProbe>,
    ) -> Result<Response<wire::ProbeFolderResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let problems = while_leading(&leader, leader.probe_folder(request.into_inner())).await?;
        let problems =
            problems.ok_or_else(|| Status::unavailable("too many backups are starting"))?;
        Ok(Response::new(wire::ProbeFolderResponse { problems }))
    }

    async fn answer_folder_probe(
        &self,
        request: Request<wire::FolderProbeAnswer>,
    ) -> Result<Response<wire::AnswerFolderProbeResponse>, Status> {
        self.leader_state()?.folder_probes.answer(request.into_inner());
        Ok(Response::new(wire::AnswerFolderProbeResponse {}))
    }

    async fn import_store_users(
        &self,
        request: Request<wire::ImportStoreUsersRequest>,
    ) -> Result<Response<wire::ImportMetadataResponse>, Status> {
        let skipped =
            Vec::from_iter(super::auth::import_store_users(self, request.into_inner()).await?);
        Ok(Response::new(wire::ImportMetadataResponse { skipped, ..Default::default() }))
    }

    async fn check_write_guards(
        &self,
        _request: Request<wire::CheckWriteGuardsRequest>,
    ) -> Result<Response<wire::CheckWriteGuardsResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        Ok(Response::new(leader.with_state(|state, view, _| {
            let nodes = leader.write_guards.unconfirmed(state);
            wire::CheckWriteGuardsResponse {
                guarded_job_ids: state.guarded_job_ids(),
                any_connected: nodes.iter().any(|node| view.is_connected(*node)),
                unconfirmed_node_ids: nodes.iter().map(|node| node.get()).collect(),
            }
        })))
    }

    async fn read_etcd_stores(
        &self,
        request: Request<wire::MetadataBytes>,
    ) -> Result<Response<ListEtcdStoresResponse>, Status> {
        let source = super::convert::backed_up_state(&request.get_ref().snapshot)?;
        let stores = source.etcd_stores().into_iter();
        let stores = stores.map(|store| etcd_stores::to_wire(&source, store)).collect();
        Ok(Response::new(ListEtcdStoresResponse { stores }))
    }

    async fn raise_timestamps(
        &self,
        request: Request<wire::RaiseTimestampsRequest>,
    ) -> Result<Response<wire::RaiseTimestampsResponse>, Status> {
        self.leader_state()?;
        let above = Timestamp(request.into_inner().above);
        let raised = self.timestamps.raise_above(above, Instant::now() + CALL_TIMEOUT).await;
        raised.map_err(|error| leadership_status(&self.consensus, &error))?;
        Ok(Response::new(wire::RaiseTimestampsResponse {}))
    }
}

async fn export(state: State, with_secrets: bool, portable: bool) -> Result<Vec<u8>, Status> {
    let snapshot = blocking(move || state.export(with_secrets, portable)).catch_panic();
    snapshot.await.map_err(|error| Status::internal(error.to_string()))
}
