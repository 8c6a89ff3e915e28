//! The public `Admin` service. Most calls are a line of `forward!`, and go to placement's leader; the gateway executes
//! those that use storage nodes. Their permissions are in `auth/needs.rs`.
//!
//! Invariant: a call that changes something is executed at most once; if its answer is lost, the caller receives an
//! unknown outcome.

use crate::api::validation;
use crate::auth::{Authorized, OpenCall, Protected, caller_of};
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_etcd::stores::Stores;
use rangedb_gateway_core::admission::deadline;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::maintenance::{reclaim, verify_range};
use rangedb_gateway_core::reads::slice_bounds;
use rangedb_placement_client::{
    AdminRpc, PlacementClient, PlacementError, admin_client, is_misdirected,
};
use rangedb_proto::internal::gateway::admin_server::Admin;
use rangedb_proto::v1::*;
use rangedb_service::budget::halfway;
use rangedb_types::{RangeId, Span};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};

/// Time limit of a VerifyRange without a deadline: reading a large range takes long.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);
/// Creating or removing an etcd store takes some twenty round trips.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);
/// How many members may refuse a change, because they do not lead or belong to another cluster, before the call
/// fails.
const LEADERS_TRIED_MAX: u32 = 8;

/// The service for administrators.
pub struct AdminService {
    pub placement: Arc<PlacementClient>,
    pub dispatcher: Arc<Dispatcher>,
    pub request_timeout: Duration,
    /// Cancelled when the gateway stops; ends open watches.
    pub stop: CancellationToken,
}

impl AdminService {
    fn deadline(&self, metadata: &MetadataMap) -> Result<Instant, Failure> {
        deadline::for_long_call(metadata, self.request_timeout)
    }

    /// Forwards a call that only reads; it may be retried.
    async fn read<M, T, F, A>(
        &self,
        request: Authorized<M>,
        attempt: F,
    ) -> Result<Response<T>, Status>
    where
        M: Clone + Protected,
        F: Fn(AdminRpc, M) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.deadline(request.metadata())?;
        let message = request.into_inner();
        let attempt = |channel| attempt(admin_client(channel), message.clone());
        Ok(Response::new(self.placement.call_channel(attempt, deadline).await?))
    }

    /// Forwards a call that changes something. It is sent again only if a member refused it because it does not lead.
    async fn change<M, T, F, A>(
        &self,
        request: Authorized<M>,
        attempt: F,
    ) -> Result<Response<T>, Status>
    where
        M: Clone + Debug + Protected,
        F: Fn(AdminRpc, M) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.deadline(request.metadata())?;
        let (caller, message) = request.into_parts();
        caller.record_change(M::NAME, &format!("{message:?}")).await?;
        for _ in 0..LEADERS_TRIED_MAX {
            let leader = self.placement.leader(deadline).await?;
            let sent = attempt(admin_client(leader.channel.clone()), message.clone());
            match timeout_at(deadline, sent).await {
                Ok(Err(status)) if is_misdirected(&status) => {
                    self.placement.invalidate(&leader, Some(&status));
                }
                Ok(Err(status)) if matches!(status.code(), Code::Unavailable | Code::Cancelled) => {
                    self.placement.invalidate(&leader, None);
                    return Err(unknown_change());
                }
                Ok(answer) => return answer,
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

/// Writes the methods that only forward their request by `read` or `change`.
macro_rules! forward {
    ($($kind:ident $method:ident($request:ty) -> $response:ty;)+) => {$(
        async fn $method(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
            let request = Authorized::check(request)?;
            self.$kind(request, |mut rpc, it| async move { rpc.$method(it).await }).await
        }
    )+};
}

impl Admin for AdminService {
    type WatchMetaStream = BoxStream<'static, Result<MetaEvent, Status>>;

    forward! {
        read cluster_status(ClusterStatusRequest) -> ClusterStatusResponse;
        read list_nodes(ListNodesRequest) -> ListNodesResponse;
        read list_call_costs(ListCallCostsRequest) -> ListCallCostsResponse;
        read get_range(GetRangeRequest) -> GetRangeResponse;
        change split_range(SplitRangeRequest) -> RangePlan;
        change split_at_keys(SplitAtKeysRequest) -> SplitAtKeysResponse;
        change merge_range(MergeRangeRequest) -> RangePlan;
        change move_replica(MoveReplicaRequest) -> RangePlan;
        change transfer_leader(TransferLeaderRequest) -> RangePlan;
        change scatter_ranges(ScatterRangesRequest) -> ScatterPlan;
        change drain_node(DrainNodeRequest) -> NodePlan;
        change undrain_node(UndrainNodeRequest) -> NodePlan;
        change remove_node(RemoveNodeRequest) -> NodePlan;
        change recover(RecoverRequest) -> RecoveryStatus;
        read get_recovery(GetRecoveryRequest) -> RecoveryStatus;
        read get_config(GetConfigRequest) -> ConfigEntry;
        change set_config(SetConfigRequest) -> ConfigEntry;
        read list_config(ListConfigRequest) -> ListConfigResponse;
        change hold_version(HoldVersionRequest) -> VersionHold;
        change release_version(ReleaseVersionRequest) -> ReleaseVersionResponse;
        read list_holds(ListHoldsRequest) -> ListHoldsResponse;
        change set_keyspace_tier(SetKeyspaceTierRequest) -> KeyspaceStatus;
        read list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesResponse;
        change remove_keyspace(RemoveKeyspaceRequest) -> RemoveKeyspaceResponse;
        change create_index(CreateIndexRequest) -> IndexStatus;
        read list_indexes(ListIndexesRequest) -> ListIndexesResponse;
        change drop_index(DropIndexRequest) -> DropIndexResponse;
        read list_etcd_stores(ListEtcdStoresRequest) -> ListEtcdStoresResponse;
        read get_meta(GetMetaRequest) -> MetaEntry;
        read list_meta(ListMetaRequest) -> ListMetaResponse;
        read list_placement(ListPlacementRequest) -> ListPlacementResponse;
        change add_placement(AddPlacementRequest) -> ListPlacementResponse;
        change remove_placement(RemovePlacementRequest) -> ListPlacementResponse;
        change grow_placement(GrowPlacementRequest) -> ServerPlan;
        change remove_server(RemoveServerRequest) -> ServerPlan;
        read get_upgrade(GetUpgradeRequest) -> UpgradeStatus;
        change finalise_upgrade(FinaliseUpgradeRequest) -> UpgradeStatus;
    }

    async fn set_keyspace(
        &self,
        request: Request<SetKeyspaceRequest>,
    ) -> Result<Response<KeyspaceStatus>, Status> {
        let request = Authorized::check(request)?;
        // A leader of placement of the previous release would ignore it.
        if request.get_ref().keyspace.as_ref().is_some_and(|it| it.history_ms > 0)
            && !self.dispatcher.levels.is_active(rangedb_types::FeatureLevel::SIXTH)
        {
            let why =
                "a history needs feature level 6; run `rangedb-cli admin upgrade finalise` first";
            return Err(Failure::invalid("keyspace.history_ms", why).into());
        }
        if let SetKeyspaceRequest { keyspace: Some(new), replace: false, .. } = request.get_ref() {
            let list = |mut rpc: AdminRpc| async move {
                rpc.list_keyspaces(ListKeyspacesRequest {}).await
            };
            let listed =
                self.placement.call_admin(list, self.deadline(request.metadata())?).await?;
            let mut stored = listed.keyspaces.into_iter().filter_map(|status| status.keyspace);
            if let Some(old) = stored.find(|old| old.prefix == new.prefix) {
                validation::keeps_rules(&old, new)?;
            }
        }
        self.change(request, |mut rpc, it| async move { rpc.set_keyspace(it).await }).await
    }

    async fn list_ranges(
        &self,
        request: Request<ListRangesRequest>,
    ) -> Result<Response<ListRangesResponse>, Status> {
        let request = Authorized::check(request)?;
        let (deadline, asked) = (self.deadline(request.metadata()), request.get_ref().clone());
        let mut listed =
            self.read(request, |mut rpc, it| async move { rpc.list_ranges(it).await }).await?;
        if asked.with_slices {
            let span = Span { start: asked.start.to_vec(), end: asked.end.to_vec() };
            let (page, deadline) = (listed.get_mut(), halfway(deadline?));
            for range in &page.ranges {
                let bounds = slice_bounds(&self.dispatcher, range, &span, deadline).await;
                page.slice_bounds.extend(bounds);
            }
        }
        Ok(listed)
    }

    async fn verify_range(
        &self,
        request: Request<VerifyRangeRequest>,
    ) -> Result<Response<VerifyRangeResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline = deadline::for_steps(request.metadata(), VERIFY_TIMEOUT)?;
        let range = RangeId(request.into_inner().range_id);
        Ok(Response::new(verify_range(&self.dispatcher, range, deadline).await?))
    }

    async fn reclaim(
        &self,
        request: Request<ReclaimRequest>,
    ) -> Result<Response<ReclaimResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline = deadline::for_steps(request.metadata(), self.request_timeout)?;
        let (caller, ReclaimRequest { prefix, all_keys }) = request.into_parts();
        Failure::check_prefix("prefix", &prefix, all_keys)?;
        caller.record_change("Reclaim", &prefix.escape_ascii().to_string()).await?;
        Ok(Response::new(reclaim(&self.dispatcher, &prefix, deadline).await?))
    }

    async fn create_etcd_store(
        &self,
        request: Request<CreateEtcdStoreRequest>,
    ) -> Result<Response<EtcdStore>, Status> {
        let request = Authorized::check(request)?;
        let deadline =
            deadline::for_long_call(request.metadata(), self.request_timeout.max(STORE_TIMEOUT))?;
        let (caller, request) = request.into_parts();
        caller.record_change("CreateEtcdStore", &format!("{request:?}")).await?;
        Ok(Response::new(Stores(&self.dispatcher).create(request, deadline).await?))
    }

    async fn remove_etcd_store(
        &self,
        request: Request<RemoveEtcdStoreRequest>,
    ) -> Result<Response<RemoveEtcdStoreResponse>, Status> {
        let request = Authorized::check(request)?;
        let deadline =
            deadline::for_long_call(request.metadata(), self.request_timeout.max(STORE_TIMEOUT))?;
        let (caller, RemoveEtcdStoreRequest { prefix }) = request.into_parts();
        caller.record_change("RemoveEtcdStore", &prefix.escape_ascii().to_string()).await?;
        Stores(&self.dispatcher).remove(&prefix, deadline).await?;
        Ok(Response::new(RemoveEtcdStoreResponse {}))
    }

    async fn watch_meta(
        &self,
        request: Request<WatchMetaRequest>,
    ) -> Result<Response<Self::WatchMetaStream>, Status> {
        let open =
            OpenCall::new(caller_of(request.extensions(), "WatchMeta")?, request.get_ref().clone());
        let request = Authorized::check(request)?;
        let opened =
            self.read(request, |mut rpc, it| async move { rpc.watch_meta(it).await }).await?;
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
}
