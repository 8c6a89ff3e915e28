//! Opens the stream to placement: finds the leader, registers the node, and persists the identity it gets.

use crate::control::recovery::generation;
use rangedb_host::blocking;
use rangedb_placement_client::{
    Leader, PlacementClient, PlacementError, is_misdirected, placement_client,
};
use rangedb_proto::NODE_REMOVED_METADATA;
use rangedb_proto::internal::v1::node_command::Command;
use rangedb_proto::internal::v1::node_report::Report;
use rangedb_proto::internal::v1::{
    NodeCommand, NodeReport, PersistedLevel, RegisterNode, Registered,
};
use rangedb_service::DataDir;
use rangedb_service::data_dir::DataDirError;
use rangedb_types::{ClusterId, ClusterLevels, NodeId};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status, Streaming};

/// Timeout of one attempt, from finding the leader to its answer.
const OPEN_LIMIT: Duration = Duration::from_secs(3);
/// Maximum number of reports that wait to be sent.
const REPORTS_QUEUED_MAX: usize = 16;
/// Placement of 0.4.0 refuses a removed node with these words, and without the metadata that says so.
const REMOVED: &str = "was removed from the cluster";

/// What a node reports about itself when it registers.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// The address at which others reach the node.
    pub address: String,
    pub region: String,
    pub zone: String,
    pub rack: String,
    pub tier: rangedb_types::Tier,
    /// Sent with the stream. It names the incarnation of the node.
    pub metadata: MetadataMap,
}

/// Why no stream could be opened.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("placement refused this node: {0}")]
    Refused(String),
    #[error("{0}")]
    Removed(String),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("{0}")]
    Unreachable(String),
}

impl SessionError {
    /// True if every further attempt would fail in the same way: the process must end.
    pub const fn is_final(&self) -> bool {
        !matches!(self, Self::Unreachable(_))
    }

    pub(super) fn of_status(status: &Status) -> Self {
        let message = status.message();
        if !is_permanent_refusal(status) {
            Self::Unreachable(format!("placement: {message}"))
        } else if status.metadata().contains_key(NODE_REMOVED_METADATA) || message.contains(REMOVED)
        {
            Self::Removed(message.to_owned())
        } else {
            Self::Refused(message.to_owned())
        }
    }
}

/// True if placement would refuse every further attempt in the same way.
fn is_permanent_refusal(status: &Status) -> bool {
    let code = status.code();
    !is_misdirected(status)
        && matches!(
            code,
            Code::FailedPrecondition
                | Code::InvalidArgument
                | Code::PermissionDenied
                | Code::AlreadyExists
                | Code::Unimplemented
        )
}

/// Opens streams to placement.
pub struct PlacementConnector {
    pub client: Arc<PlacementClient>,
    pub data_dir: Arc<DataDir>,
    pub info: NodeInfo,
}

/// An open stream on which this node is registered.
pub struct PlacementSession {
    pub(super) reports: mpsc::Sender<NodeReport>,
    pub(super) commands: Streaming<NodeCommand>,
    pub(super) leader: Leader,
}

impl PlacementConnector {
    /// Opens a stream and registers. The identity is on disk when this returns.
    pub(super) async fn open(&self) -> Result<PlacementSession, SessionError> {
        let deadline = Instant::now() + OPEN_LIMIT;
        let leader =
            self.client.leader(deadline).await.map_err(|error| self.no_leader_error(&error))?;
        timeout_at(deadline, self.register(&leader)).await.unwrap_or_else(|_| {
            self.client.invalidate(&leader, None);
            let why = format!("{} did not answer the registration", leader.address);
            Err(SessionError::Unreachable(why))
        })
    }

    /// If all addresses belong to other clusters when the node starts, its data folder or its list of addresses is
    /// wrong. Once it has reached its own cluster, it waits for it instead.
    fn no_leader_error(&self, error: &PlacementError) -> SessionError {
        match (self.client.foreign_clusters(), self.client.cluster_id()) {
            (Some(owners), Some(own)) => SessionError::Refused(format!(
                "it belongs to cluster {own}, and the addresses in --placement belong to others ({owners}); correct --placement, or give the node another data folder and {}",
                rangedb_service::advice::KEEP_FOLDER
            )),
            _ => SessionError::Unreachable(error.to_string()),
        }
    }

    /// Records that the stream has failed. The metadata of the status may name the next leader.
    pub(super) fn failed(&self, leader: &Leader, status: &Status) -> SessionError {
        self.client.invalidate(leader, Some(status));
        SessionError::of_status(status)
    }

    async fn register(&self, leader: &Leader) -> Result<PlacementSession, SessionError> {
        let (reports, outgoing) = mpsc::channel(REPORTS_QUEUED_MAX);
        let register = Report::Register(self.registration());
        let queued = reports.try_send(self.report(register));
        queued.expect("the queue is new and has room");
        let mut client = placement_client(leader.channel.clone());
        let mut request = Request::new(ReceiverStream::new(outgoing));
        *request.metadata_mut() = self.info.metadata.clone();
        let failed = |status| self.failed(leader, &status);
        let mut commands = client.node_session(request).await.map_err(failed)?.into_inner();
        let first = commands.message().await.map_err(failed)?.and_then(|command| command.command);
        let Some(Command::Registered(registered)) = first else {
            return Err(failed(Status::unavailable("the stream ended before the registration")));
        };
        self.persist_identity(&registered).await?;
        let stored =
            generation::store(self.data_dir.path(), self.client.placement_generation()).await;
        stored.map_err(|error| SessionError::Unreachable(error.to_string()))?;
        Ok(PlacementSession { reports, commands, leader: leader.clone() })
    }

    fn registration(&self) -> RegisterNode {
        let NodeInfo { address, region, zone, rack, .. } = self.info.clone();
        RegisterNode {
            cluster_id: self.data_dir.cluster_id().map(|id| id.to_string()).unwrap_or_default(),
            node_id: self.data_dir.node_id().map(NodeId::get).unwrap_or_default(),
            store_id: format!("{:032x}", self.data_dir.store_id()),
            address,
            region,
            zone,
            rack,
            cold: !self.info.tier.is_hot(),
            software_version: env!("CARGO_PKG_VERSION").to_owned(),
            levels: Some(self.data_dir.levels().supported().announced().into()),
        }
    }

    /// Adds the feature level that is needed to understand the report.
    pub(super) fn report(&self, report: Report) -> NodeReport {
        let feature_level = self.data_dir.levels().active().get().into();
        NodeReport { report: Some(report), feature_level }
    }

    /// Persists the cluster's feature levels. Returns the report that confirms it.
    pub(super) async fn persist_levels(
        &self,
        levels: ClusterLevels,
    ) -> Result<Report, SessionError> {
        let data_dir = Arc::clone(&self.data_dir);
        let persisted = blocking(move || data_dir.persist_levels(levels)).catch_panic().await;
        persisted.map_err(|error| SessionError::Unreachable(error.to_string()))??;
        let target = self.data_dir.levels().cluster().target;
        Ok(Report::PersistedLevel(PersistedLevel { target: target.get().into() }))
    }

    async fn persist_identity(&self, registered: &Registered) -> Result<(), SessionError> {
        let cluster_id: ClusterId = registered.cluster_id.parse().map_err(|_| {
            SessionError::Unreachable("placement sent an invalid cluster id".to_owned())
        })?;
        let node_id = NodeId(registered.node_id);
        if self.data_dir.cluster_id() == Some(cluster_id)
            && self.data_dir.node_id() == Some(node_id)
        {
            return Ok(());
        }
        let data_dir = Arc::clone(&self.data_dir);
        let persisted = blocking(move || {
            data_dir.set_cluster_id(cluster_id)?;
            data_dir.set_node_id(node_id)
        })
        .catch_panic();
        Ok(persisted.await.map_err(|error| SessionError::Unreachable(error.to_string()))??)
    }
}
