//! A fake placement member that always leads.

use super::store::Store;
use futures::future::ready;
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_proto::internal::v1::placement_server::{Placement, PlacementServer};
use rangedb_proto::internal::v1::{
    AuthRecords, ClusterLevels, GatewayLevels, HelloRequest, HelloResponse, LookupRangesRequest,
    LookupRangesResponse, NodeAddresses, NodeCommand, NodeReport, RangeChanges, SafePointRequest,
    SafePointResponse, TimestampBatch, TimestampRequest, TokenKeyRequest, TokenKeyResponse,
    WatchAuthRequest, WatchNodesRequest, WatchRangesRequest,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

pub struct FakePlacement {
    address: String,
    store: Arc<Store>,
    cancel: CancellationToken,
}

pub fn service(
    address: String,
    store: Arc<Store>,
    cancel: CancellationToken,
) -> PlacementServer<FakePlacement> {
    PlacementServer::new(FakePlacement { address, store, cancel })
}

impl FakePlacement {
    fn up(&self) -> Result<(), Status> {
        if self.store.placement_down.load(Ordering::SeqCst) {
            return Err(Status::unavailable("a fake outage"));
        }
        Ok(())
    }
}

impl Placement for FakePlacement {
    type NodeSessionStream = BoxStream<'static, Result<NodeCommand, Status>>;
    type TimestampsStream = BoxStream<'static, Result<TimestampBatch, Status>>;
    type WatchNodesStream = BoxStream<'static, Result<NodeAddresses, Status>>;
    type WatchRangesStream = BoxStream<'static, Result<RangeChanges, Status>>;
    type SyncLevelsStream = BoxStream<'static, Result<ClusterLevels, Status>>;
    type WatchAuthStream = BoxStream<'static, Result<AuthRecords, Status>>;

    async fn hello(&self, _: Request<HelloRequest>) -> Result<Response<HelloResponse>, Status> {
        self.up()?;
        Ok(Response::new(HelloResponse {
            generation: 0,
            cluster_id: "f".repeat(32),
            member_id: 1,
            leader_address: self.address.clone(),
            ..HelloResponse::default()
        }))
    }

    async fn node_session(
        &self,
        _: Request<Streaming<NodeReport>>,
    ) -> Result<Response<Self::NodeSessionStream>, Status> {
        Err(Status::unimplemented("the fake accepts no nodes"))
    }

    async fn timestamps(
        &self,
        request: Request<Streaming<TimestampRequest>>,
    ) -> Result<Response<Self::TimestampsStream>, Status> {
        self.up()?;
        let store = Arc::clone(&self.store);
        let batches = request
            .into_inner()
            .map(move |request| {
                let request = request?;
                if store.placement_down.load(Ordering::SeqCst) {
                    return Err(Status::unavailable("a fake outage"));
                }
                let first = store.timestamps(request.count);
                Ok(TimestampBatch {
                    tag: request.tag,
                    first,
                    count: request.count,
                    guarded_job_ids: Vec::new(),
                    allows_overlap: false,
                    busy_percent: 0,
                })
            })
            .take_until(self.cancel.clone().cancelled_owned());
        Ok(Response::new(batches.boxed()))
    }

    async fn lookup_ranges(
        &self,
        request: Request<LookupRangesRequest>,
    ) -> Result<Response<LookupRangesResponse>, Status> {
        self.up()?;
        let request = request.into_inner();
        let routes = self.store.routes(&request.start, request.limit);
        Ok(Response::new(LookupRangesResponse { routes }))
    }

    async fn watch_nodes(
        &self,
        _: Request<WatchNodesRequest>,
    ) -> Result<Response<Self::WatchNodesStream>, Status> {
        self.up()?;
        let lists = WatchStream::new(self.store.addresses.subscribe()).map(Ok);
        Ok(Response::new(lists.take_until(self.cancel.clone().cancelled_owned()).boxed()))
    }

    async fn safe_point(
        &self,
        _: Request<SafePointRequest>,
    ) -> Result<Response<SafePointResponse>, Status> {
        Err(Status::unimplemented("the fake has no safe point"))
    }

    async fn token_key(
        &self,
        _: Request<TokenKeyRequest>,
    ) -> Result<Response<TokenKeyResponse>, Status> {
        self.up()?;
        Ok(Response::new(TokenKeyResponse { key: vec![7; 32].into() }))
    }

    async fn watch_auth(
        &self,
        _: Request<WatchAuthRequest>,
    ) -> Result<Response<Self::WatchAuthStream>, Status> {
        Err(Status::unimplemented("the fake has no users"))
    }

    async fn sync_levels(
        &self,
        reports: Request<Streaming<GatewayLevels>>,
    ) -> Result<Response<Self::SyncLevelsStream>, Status> {
        self.up()?;
        if self.store.levels_down.load(Ordering::SeqCst) {
            return Err(Status::unavailable("a fake outage"));
        }
        let floor = ClusterLevels::from(rangedb_types::ClusterLevels::FLOOR);
        let until_left = reports.into_inner().filter_map(|_| ready(None));
        let levels = stream::iter([Ok(floor)]).chain(until_left);
        Ok(Response::new(levels.take_until(self.cancel.clone().cancelled_owned()).boxed()))
    }

    async fn watch_ranges(
        &self,
        _: Request<WatchRangesRequest>,
    ) -> Result<Response<Self::WatchRangesStream>, Status> {
        self.up()?;
        let changes = WatchStream::new(self.store.changes.subscribe()).map(Ok);
        Ok(Response::new(changes.take_until(self.cancel.clone().cancelled_owned()).boxed()))
    }
}
