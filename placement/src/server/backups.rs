//! The `PlacementBackups` service: what gateways need to execute backup jobs.

use super::holds::now;
use super::status::timestamp_status;
use super::{CALL_TIMEOUT, ResponseStream, Services, not_leader, unexpected};
use crate::state::{
    BACKUP_JOBS, Command, HISTORY_START, Response as CommandResponse, State, settings,
};
use rangedb_backup_jobs::Change;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::placement_backups_server::PlacementBackups;
use rangedb_types::{SupportedLevels, Timestamp};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tonic::{Request, Response, Status};

/// How long ListJobs waits for a change.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Size of one message of an export.
const CHUNK_BYTES: usize = 1 << 20;

#[tonic::async_trait]
impl PlacementBackups for Services {
    type ExportMetadataStream = ResponseStream<wire::MetadataBytes>;

    async fn list_jobs(
        &self,
        request: Request<wire::ListJobsRequest>,
    ) -> Result<Response<wire::ListJobsResponse>, Status> {
        let leader = self.confirmed_leader_state().await?;
        let (after, end) = (request.into_inner().after_revision, Instant::now() + WAIT_MAX);
        let mut revisions = self.consensus.revisions();
        let is_unchanged = |state: &State| {
            [BACKUP_JOBS, HISTORY_START].into_iter().all(|prefix| {
                let events = state.meta_events(prefix, after.saturating_add(1));
                events.is_ok_and(|events| events.is_empty())
            })
        };
        while after > 0 && self.consensus.read(is_unchanged) {
            tokio::select! {
                () = leader.ended().cancelled() => return Err(not_leader(&self.consensus)),
                () = sleep_until(end) => break,
                Ok(()) = revisions.changed() => {}
            }
        }
        Ok(Response::new(self.consensus.read(|state| wire::ListJobsResponse {
            revision: state.revision(),
            jobs: state.meta_list(BACKUP_JOBS, "").map(|entry| entry.value).collect(),
            history_start: state.history_start().0,
        })))
    }

    async fn change_job(
        &self,
        request: Request<wire::ChangeJobRequest>,
    ) -> Result<Response<wire::ChangeJobResponse>, Status> {
        self.leader_state()?;
        let change: Box<Change> = serde_json::from_str(&request.into_inner().change)
            .map_err(|_| Status::invalid_argument("`change` is no change of a job"))?;
        let is_claim = matches!(*change, Change::Claim { .. });
        let command = Command::ChangeBackupJob { change, now: now(self).await? };
        let job = match self.propose(command).await? {
            CommandResponse::BackupJob(job) => job,
            other => return Err(unexpected(&other)),
        };
        let mut encryption_key = Vec::new();
        if is_claim {
            let key = self.consensus.read(|state| state.backup_key(job.id));
            encryption_key = key.ok_or_else(|| Status::failed_precondition("the job has ended"))?.0;
        }
        let job = serde_json::to_string(&job).expect("plain records serialise");
        Ok(Response::new(wire::ChangeJobResponse { job, encryption_key: encryption_key.into() }))
    }

    async fn export_metadata(
        &self,
        request: Request<wire::ExportMetadataRequest>,
    ) -> Result<Response<Self::ExportMetadataStream>, Status> {
        self.confirmed_leader_state().await?;
        let wire::ExportMetadataRequest { with_secrets, portable } = request.into_inner();
        let state = self.consensus.read(State::clone);
        let snapshot = tokio::task::spawn_blocking(move || state.export(with_secrets, portable));
        let snapshot = snapshot.await.map_err(|error| Status::internal(error.to_string()))?;
        let message = |chunk: &[u8]| Ok(wire::MetadataBytes { snapshot: chunk.to_vec().into() });
        let messages: Vec<_> = snapshot.chunks(CHUNK_BYTES).map(message).collect();
        Ok(Response::new(Box::pin(tokio_stream::iter(messages))))
    }

    async fn import_metadata(
        &self,
        request: Request<wire::ImportMetadataRequest>,
    ) -> Result<Response<wire::ImportMetadataResponse>, Status> {
        self.confirmed_leader_state().await?;
        let wire::ImportMetadataRequest { snapshot, with_secrets } = request.into_inner();
        let source = State::from_snapshot(&snapshot, SupportedLevels::THIS_RELEASE)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut skipped = Vec::new();
        for command in self.consensus.read(|state| imports(state, &source, with_secrets)) {
            let proposed = self.consensus.propose(command, Instant::now() + CALL_TIMEOUT).await;
            match proposed.map_err(|error| super::propose_status(&self.consensus, &error))? {
                CommandResponse::Rejected(rejection) => skipped.push(rejection.to_string()),
                _ => tracing::debug!("imported an entry of the metadata"),
            }
        }
        Ok(Response::new(wire::ImportMetadataResponse { skipped }))
    }

    async fn raise_timestamps(
        &self,
        request: Request<wire::RaiseTimestampsRequest>,
    ) -> Result<Response<wire::RaiseTimestampsResponse>, Status> {
        self.leader_state()?;
        let above = Timestamp(request.into_inner().above);
        let raised = self.timestamps.raise_above(above, Instant::now() + CALL_TIMEOUT).await;
        raised.map_err(|error| timestamp_status(&self.consensus, &error))?;
        Ok(Response::new(wire::RaiseTimestampsResponse {}))
    }
}

/// The commands that add what `source` has and `state` lacks.
fn imports(state: &State, source: &State, with_secrets: bool) -> Vec<Command> {
    let is_default = |name: &str| state.setting(name).is_some_and(|own| own.version == 0);
    let mut changed: Vec<_> =
        source.settings().filter(|it| it.version > 0 && is_default(&it.name)).collect();
    // The merge size must stay below the split size after every single command.
    let split_size = |state: &State| state.bytes_setting(settings::RANGE_SPLIT_SIZE);
    let grows = split_size(source) > split_size(state);
    changed.sort_by_key(|it| (it.name == settings::RANGE_SPLIT_SIZE) != grows);
    let changed = changed.into_iter().map(|it| Command::SetConfig {
        name: it.name,
        value: it.value,
        expected_version: 0,
    });
    let keyspaces = source.keyspaces().filter(|it| state.keyspace(&it.prefix.0).is_none());
    let auth = state.auth().imports(source.auth()).into_iter().map(Command::ChangeAuth);
    changed
        .chain(keyspaces.cloned().map(Command::SetKeyspace))
        .chain(auth.filter(|_| with_secrets))
        .collect()
}
