//! The public `Admin` service: forwards calls to placement.
//!
//! Owns: finding placement's leader. Must not know: what the calls mean, except those that use
//! storage nodes. Invariant: a call that changes something is executed at most once; if its answer is lost, the
//! caller receives an unknown outcome.

use crate::auth::{Authorized, OpenCall, Protected, caller_of};
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_etcd::stores::Stores;
use rangedb_gateway_core::admission::deadline;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::maintenance::{reclaim, verify_range};
use rangedb_placement_client::{
    AdminRpc, PlacementClient, PlacementError, admin_client, is_misdirected,
};
use rangedb_proto::v1::admin_server::Admin;
use rangedb_proto::v1::{
    AddPlacementRequest, ClusterStatusRequest, ClusterStatusResponse, ConfigEntry,
    CreateEtcdStoreRequest, CreateIndexRequest, DrainNodeRequest, DropIndexRequest,
    DropIndexResponse, EtcdStore, FinaliseUpgradeRequest, GetConfigRequest, GetMetaRequest,
    GetRangeRequest, GetRangeResponse, GetRecoveryRequest, GetUpgradeRequest, GrowPlacementRequest,
    HoldVersionRequest, IndexStatus, KeyspaceStatus, ListConfigRequest, ListConfigResponse,
    ListEtcdStoresRequest, ListEtcdStoresResponse, ListHoldsRequest, ListHoldsResponse,
    ListIndexesRequest, ListIndexesResponse, ListKeyspacesRequest, ListKeyspacesResponse,
    ListMetaRequest, ListMetaResponse, ListNodesRequest, ListNodesResponse, ListPlacementRequest,
    ListPlacementResponse, ListRangesRequest, ListRangesResponse, MergeRangeRequest, MetaEntry,
    MetaEvent, MoveReplicaRequest, NodePlan, RangePlan, ReclaimRequest, ReclaimResponse,
    RecoverRequest, RecoveryStatus, ReleaseVersionRequest, ReleaseVersionResponse,
    RemoveEtcdStoreRequest, RemoveEtcdStoreResponse, RemoveKeyspaceRequest, RemoveKeyspaceResponse,
    RemoveNodeRequest, RemovePlacementRequest, RemoveServerRequest, ScatterPlan,
    ScatterRangesRequest, ServerPlan, SetConfigRequest, SetKeyspaceRequest, SetKeyspaceTierRequest,
    SplitAtKeysRequest, SplitAtKeysResponse, SplitRangeRequest, TransferLeaderRequest,
    UndrainNodeRequest, UpgradeStatus, VerifyRangeRequest, VerifyRangeResponse, VersionHold,
    WatchMetaRequest,
};
use rangedb_types::RangeId;
use std::fmt::Debug;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

/// Time limit of a VerifyRange without a deadline: reading a large range takes long.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);
/// How many members may refuse a change, because they do not lead or belong to another cluster, before the call
/// fails.
const LEADERS_TRIED_MAX: u32 = 8;

/// The service for administrators.
pub struct AdminService {
    placement: Arc<PlacementClient>,
    dispatcher: Arc<Dispatcher>,
    stores: Stores,
    request_timeout: Duration,
    /// Cancelled when the gateway stops; ends open watches.
    stop: CancellationToken,
}

impl AdminService {
    #[must_use]
    pub const fn new(
        placement: Arc<PlacementClient>,
        dispatcher: Arc<Dispatcher>,
        stores: Stores,
        request_timeout: Duration,
        stop: CancellationToken,
    ) -> Self {
        Self { placement, dispatcher, stores, request_timeout, stop }
    }

    fn deadline(&self, metadata: &MetadataMap) -> Result<Instant, Failure> {
        deadline::for_long_call(metadata, self.request_timeout)
    }

    /// Forwards a call that only reads; it may be retried.
    async fn read<M, T, F, A>(&self, request: Request<M>, attempt: F) -> Result<Response<T>, Status>
    where
        M: Clone + Protected,
        F: Fn(AdminRpc, M) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let request = Authorized::check(request)?;
        let deadline = self.deadline(request.metadata())?;
        let message = request.into_inner();
        let answer = self.placement.call_admin(|rpc| attempt(rpc, message.clone()), deadline).await;
        Ok(Response::new(answer?))
    }

    /// Forwards a call that changes something. It is sent again only if a member refused it because it does not lead.
    async fn change<M, T, F, A>(
        &self,
        request: Request<M>,
        attempt: F,
    ) -> Result<Response<T>, Status>
    where
        M: Clone + Debug + Protected,
        F: Fn(AdminRpc, M) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let request = Authorized::check(request)?;
        let deadline = self.deadline(request.metadata())?;
        let (caller, message) = request.into_parts();
        caller.record_change(M::NAME, &format!("{message:?}")).await?;
        for _ in 0..LEADERS_TRIED_MAX {
            let leader = self.placement.leader(deadline).await?;
            let sent = attempt(admin_client(leader.channel.clone()), message.clone());
            match timeout_at(deadline, sent).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(status)) if is_misdirected(&status) => {
                    self.placement.invalidate(&leader, Some(&status));
                }
                Ok(Err(status)) => {
                    if matches!(status.code(), Code::Unavailable | Code::Cancelled) {
                        self.placement.invalidate(&leader, None);
                        return Err(unknown_change());
                    }
                    return Err(status);
                }
                Err(_) => return Err(unknown_change()),
            }
        }
        Err(PlacementError::NoLeader { reason: "no member stays leader".to_owned() }.into())
    }
}

fn unknown_change() -> Status {
    Status::unknown(
        "no answer from placement: the change may have been made; check before you repeat it",
    )
}

macro_rules! pass_on {
    ($self:ident.$kind:ident($request:ident) => $method:ident) => {
        $self.$kind($request, |mut rpc, message| async move { rpc.$method(message).await }).await
    };
}

#[tonic::async_trait]
impl Admin for AdminService {
    type WatchMetaStream = BoxStream<'static, Result<MetaEvent, Status>>;

    async fn cluster_status(
        &self,
        request: Request<ClusterStatusRequest>,
    ) -> Result<Response<ClusterStatusResponse>, Status> {
        pass_on!(self.read(request) => cluster_status)
    }

    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<ListNodesResponse>, Status> {
        pass_on!(self.read(request) => list_nodes)
    }

    async fn list_ranges(
        &self,
        request: Request<ListRangesRequest>,
    ) -> Result<Response<ListRangesResponse>, Status> {
        pass_on!(self.read(request) => list_ranges)
    }

    async fn verify_range(
        &self,
        request: Request<VerifyRangeRequest>,
    ) -> Result<Response<VerifyRangeResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline = deadline::for_long_call(request.metadata(), VERIFY_TIMEOUT)?;
        let range = RangeId(request.into_inner().range_id);
        Ok(Response::new(verify_range(&self.dispatcher, range, deadline).await?))
    }

    async fn get_range(
        &self,
        request: Request<GetRangeRequest>,
    ) -> Result<Response<GetRangeResponse>, Status> {
        pass_on!(self.read(request) => get_range)
    }

    async fn split_range(
        &self,
        request: Request<SplitRangeRequest>,
    ) -> Result<Response<RangePlan>, Status> {
        pass_on!(self.change(request) => split_range)
    }

    async fn split_at_keys(
        &self,
        request: Request<SplitAtKeysRequest>,
    ) -> Result<Response<SplitAtKeysResponse>, Status> {
        pass_on!(self.change(request) => split_at_keys)
    }

    async fn merge_range(
        &self,
        request: Request<MergeRangeRequest>,
    ) -> Result<Response<RangePlan>, Status> {
        pass_on!(self.change(request) => merge_range)
    }

    async fn move_replica(
        &self,
        request: Request<MoveReplicaRequest>,
    ) -> Result<Response<RangePlan>, Status> {
        pass_on!(self.change(request) => move_replica)
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<RangePlan>, Status> {
        pass_on!(self.change(request) => transfer_leader)
    }

    async fn scatter_ranges(
        &self,
        request: Request<ScatterRangesRequest>,
    ) -> Result<Response<ScatterPlan>, Status> {
        pass_on!(self.change(request) => scatter_ranges)
    }

    async fn drain_node(
        &self,
        request: Request<DrainNodeRequest>,
    ) -> Result<Response<NodePlan>, Status> {
        pass_on!(self.change(request) => drain_node)
    }

    async fn undrain_node(
        &self,
        request: Request<UndrainNodeRequest>,
    ) -> Result<Response<NodePlan>, Status> {
        pass_on!(self.change(request) => undrain_node)
    }

    async fn remove_node(
        &self,
        request: Request<RemoveNodeRequest>,
    ) -> Result<Response<NodePlan>, Status> {
        pass_on!(self.change(request) => remove_node)
    }

    async fn recover(
        &self,
        request: Request<RecoverRequest>,
    ) -> Result<Response<RecoveryStatus>, Status> {
        pass_on!(self.change(request) => recover)
    }

    async fn get_recovery(
        &self,
        request: Request<GetRecoveryRequest>,
    ) -> Result<Response<RecoveryStatus>, Status> {
        pass_on!(self.read(request) => get_recovery)
    }

    async fn get_config(
        &self,
        request: Request<GetConfigRequest>,
    ) -> Result<Response<ConfigEntry>, Status> {
        pass_on!(self.read(request) => get_config)
    }

    async fn set_config(
        &self,
        request: Request<SetConfigRequest>,
    ) -> Result<Response<ConfigEntry>, Status> {
        pass_on!(self.change(request) => set_config)
    }

    async fn list_config(
        &self,
        request: Request<ListConfigRequest>,
    ) -> Result<Response<ListConfigResponse>, Status> {
        pass_on!(self.read(request) => list_config)
    }

    async fn hold_version(
        &self,
        request: Request<HoldVersionRequest>,
    ) -> Result<Response<VersionHold>, Status> {
        pass_on!(self.change(request) => hold_version)
    }

    async fn release_version(
        &self,
        request: Request<ReleaseVersionRequest>,
    ) -> Result<Response<ReleaseVersionResponse>, Status> {
        pass_on!(self.change(request) => release_version)
    }

    async fn list_holds(
        &self,
        request: Request<ListHoldsRequest>,
    ) -> Result<Response<ListHoldsResponse>, Status> {
        pass_on!(self.read(request) => list_holds)
    }

    async fn reclaim(
        &self,
        request: Request<ReclaimRequest>,
    ) -> Result<Response<ReclaimResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline = self.deadline(request.metadata())?;
        let (caller, ReclaimRequest { prefix }) = request.into_parts();
        caller.record_change("Reclaim", &prefix.escape_ascii().to_string()).await?;
        let reclaimed = reclaim(&self.placement, &self.dispatcher, &prefix, deadline).await;
        Ok(Response::new(reclaimed?))
    }

    async fn set_keyspace(
        &self,
        request: Request<SetKeyspaceRequest>,
    ) -> Result<Response<KeyspaceStatus>, Status> {
        pass_on!(self.change(request) => set_keyspace)
    }

    async fn set_keyspace_tier(
        &self,
        request: Request<SetKeyspaceTierRequest>,
    ) -> Result<Response<KeyspaceStatus>, Status> {
        pass_on!(self.change(request) => set_keyspace_tier)
    }

    async fn list_keyspaces(
        &self,
        request: Request<ListKeyspacesRequest>,
    ) -> Result<Response<ListKeyspacesResponse>, Status> {
        pass_on!(self.read(request) => list_keyspaces)
    }

    async fn remove_keyspace(
        &self,
        request: Request<RemoveKeyspaceRequest>,
    ) -> Result<Response<RemoveKeyspaceResponse>, Status> {
        pass_on!(self.change(request) => remove_keyspace)
    }

    async fn create_index(
        &self,
        request: Request<CreateIndexRequest>,
    ) -> Result<Response<IndexStatus>, Status> {
        pass_on!(self.change(request) => create_index)
    }

    async fn list_indexes(
        &self,
        request: Request<ListIndexesRequest>,
    ) -> Result<Response<ListIndexesResponse>, Status> {
        pass_on!(self.read(request) => list_indexes)
    }

    async fn drop_index(
        &self,
        request: Request<DropIndexRequest>,
    ) -> Result<Response<DropIndexResponse>, Status> {
        pass_on!(self.change(request) => drop_index)
    }

    async fn create_etcd_store(
        &self,
        request: Request<CreateEtcdStoreRequest>,
    ) -> Result<Response<EtcdStore>, Status> {
        let request = Authorized::check(request)?;
        let deadline = self.deadline(request.metadata())?;
        let (caller, request) = request.into_parts();
        caller.record_change("CreateEtcdStore", &format!("{request:?}")).await?;
        Ok(Response::new(self.stores.create(request, deadline).await?))
    }

    async fn list_etcd_stores(
        &self,
        request: Request<ListEtcdStoresRequest>,
    ) -> Result<Response<ListEtcdStoresResponse>, Status> {
        pass_on!(self.read(request) => list_etcd_stores)
    }

    async fn remove_etcd_store(
        &self,
        request: Request<RemoveEtcdStoreRequest>,
    ) -> Result<Response<RemoveEtcdStoreResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline = self.deadline(request.metadata())?;
        let (caller, RemoveEtcdStoreRequest { prefix }) = request.into_parts();
        caller.record_change("RemoveEtcdStore", &prefix.escape_ascii().to_string()).await?;
        self.stores.remove(&prefix, deadline).await?;
        Ok(Response::new(RemoveEtcdStoreResponse {}))
    }

    async fn get_meta(
        &self,
        request: Request<GetMetaRequest>,
    ) -> Result<Response<MetaEntry>, Status> {
        pass_on!(self.read(request) => get_meta)
    }

    async fn list_meta(
        &self,
        request: Request<ListMetaRequest>,
    ) -> Result<Response<ListMetaResponse>, Status> {
        pass_on!(self.read(request) => list_meta)
    }

    async fn watch_meta(
        &self,
        request: Request<WatchMetaRequest>,
    ) -> Result<Response<Self::WatchMetaStream>, Status> {
        let open = OpenCall::new(caller_of(&request, "WatchMeta")?, request.get_ref().clone());
        let opened: Response<tonic::Streaming<MetaEvent>> =
            pass_on!(self.read(request) => watch_meta)?;
        let events = stream::unfold(Some((opened.into_inner(), open)), |watch| async move {
            let (mut events, mut open) = watch?;
            let event = events.next().await?;
            match open.check().await {
                Ok(()) => Some((event, Some((events, open)))),
                Err(failure) => Some((Err(failure.into()), None)),
            }
        });
        Ok(Response::new(events.take_until(self.stop.clone().cancelled_owned()).boxed()))
    }

    async fn list_placement(
        &self,
        request: Request<ListPlacementRequest>,
    ) -> Result<Response<ListPlacementResponse>, Status> {
        pass_on!(self.read(request) => list_placement)
    }

    async fn add_placement(
        &self,
        request: Request<AddPlacementRequest>,
    ) -> Result<Response<ListPlacementResponse>, Status> {
        pass_on!(self.change(request) => add_placement)
    }

    async fn remove_placement(
        &self,
        request: Request<RemovePlacementRequest>,
    ) -> Result<Response<ListPlacementResponse>, Status> {
        pass_on!(self.change(request) => remove_placement)
    }

    async fn grow_placement(
        &self,
        request: Request<GrowPlacementRequest>,
    ) -> Result<Response<ServerPlan>, Status> {
        pass_on!(self.change(request) => grow_placement)
    }

    async fn remove_server(
        &self,
        request: Request<RemoveServerRequest>,
    ) -> Result<Response<ServerPlan>, Status> {
        pass_on!(self.change(request) => remove_server)
    }

    async fn get_upgrade(
        &self,
        request: Request<GetUpgradeRequest>,
    ) -> Result<Response<UpgradeStatus>, Status> {
        pass_on!(self.read(request) => get_upgrade)
    }

    async fn finalise_upgrade(
        &self,
        request: Request<FinaliseUpgradeRequest>,
    ) -> Result<Response<UpgradeStatus>, Status> {
        pass_on!(self.change(request) => finalise_upgrade)
    }
}
