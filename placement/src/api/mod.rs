//! The gRPC services of a placement member for nodes, gateways and administrators.
//!
//! Invariants: a call for another cluster is refused before it has any effect. Only the leader answers calls other than
//! Hello; all other members answer FAILED_PRECONDITION with the leader's address in `rangedb-placement-leader`, and so
//! does a member that stops leading while it serves a stream. Every call ends in bounded time.

mod admin;
mod auth;
mod auth_watch;
mod backups;
mod caller_reports;
mod convert;
mod etcd_stores;
mod feed;
mod holds;
mod indexes;
pub mod inspection;
mod keyspaces;
mod leader_region;
mod levels;
mod lookup;
mod meta_watch;
mod metadata_import;
mod namespace;
mod node;
mod node_requests;
mod placement;
mod range_requests;
mod range_watch;
mod recovery;
mod replication;
mod seats;
mod setting_value;
mod status;
mod timestamps;

use crate::consensus::Consensus;
use crate::leader::{CurrentLeaderState, LeaderState};
use crate::oracle::TimestampService;
use crate::state::{Command, Response};
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::placement_admin_server::PlacementAdminServer;
use rangedb_proto::internal::v1::placement_backups_server::PlacementBackupsServer;
use rangedb_proto::internal::v1::placement_server::PlacementServer;
use rangedb_proto::internal::v1::servers_server::ServersServer;
use rangedb_service::grpc::MESSAGE_BYTES_MAX;
use status::{leadership_status, not_leader, propose_status, rejection_status};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::Stream;
use tokio_util::task::TaskTracker;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes};
use tonic::{Request, Status};

/// How long one call may wait for the quorum.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change of the quorum's members may take. A new member first receives the log.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(60);

/// The responses of a streaming call.
type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;
/// The sending side of a `ResponseStream`.
type ResponseSender<T> = mpsc::Sender<Result<T, Status>>;

/// Refuses calls that are meant for another cluster.
#[derive(Clone)]
struct ClusterCheck(Arc<Consensus>);

impl Interceptor for ClusterCheck {
    fn call(&mut self, call: Request<()>) -> Result<Request<()>, Status> {
        Destination::placement(self.0.cluster_id()).admit(call.metadata())?;
        Ok(call)
    }
}

/// Implements all services. Clones share their state.
#[derive(Clone)]
pub(crate) struct Services {
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) timestamps: Arc<TimestampService>,
    pub(crate) leader: CurrentLeaderState,
    /// The tasks of open streams; they end with the leadership term.
    pub(crate) tasks: TaskTracker,
}

impl Services {
    /// All services, each behind the [`ClusterCheck`].
    pub(crate) fn routes(self) -> Routes {
        let check = ClusterCheck(Arc::clone(&self.consensus));
        let placement = PlacementServer::new(self.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let admin = PlacementAdminServer::new(self.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let backups =
            PlacementBackupsServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Routes::new(InterceptedService::new(placement, check.clone()))
            .add_service(InterceptedService::new(admin, check.clone()))
            .add_service(InterceptedService::new(ServersServer::new(self), check.clone()))
            .add_service(InterceptedService::new(backups, check))
    }

    /// The state of the leadership term, if this member leads.
    fn leader_state(&self) -> Result<Arc<LeaderState>, Status> {
        let leader = self.leader.borrow().clone();
        leader.ok_or_else(|| not_leader(&self.consensus))
    }

    /// The same, after leadership was confirmed during this call: the state that is read next is up to date.
    async fn confirmed_leader_state(&self) -> Result<Arc<LeaderState>, Status> {
        let leader = self.leader_state()?;
        let deadline = Instant::now() + CALL_TIMEOUT;
        match self.consensus.confirm_leadership(deadline).await {
            Ok(_) => Ok(leader),
            Err(error) => Err(leadership_status(&self.consensus, &error)),
        }
    }

    /// Executes a command. A rejection becomes a status.
    async fn propose(&self, command: Command) -> Result<Response, Status> {
        match self.execute(command).await? {
            Response::Rejected(rejection) => Err(rejection_status(&rejection)),
            response => Ok(response),
        }
    }

    /// As [`Self::propose`], but a rejection is a response.
    async fn execute(&self, command: Command) -> Result<Response, Status> {
        if let Command::SetKeyspace(rules) = &command
            && let Err(rejection) = self.consensus.read(|state| state.check_history(rules))
        {
            return Ok(Response::Rejected(rejection));
        }
        let proposed = self.consensus.propose(command, Instant::now() + CALL_TIMEOUT).await;
        proposed.map_err(|error| propose_status(&self.consensus, &error))
    }
}

/// The state machine returned a response that does not belong to the command.
fn unexpected(response: &Response) -> Status {
    tracing::error!(?response, "unexpected response of the state machine");
    Status::internal("placement's state machine gave an unexpected response; see its log")
}
