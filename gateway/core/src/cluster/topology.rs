//! The feeds that say where the data is: the addresses of storage nodes, and the range map.

use super::StreamFeed;
use crate::nodes::Nodes;
use crate::routing::{Route, Routes};
use rangedb_placement_client::{PlacementClient, PlacementRpc};
use rangedb_proto::internal::v1::{
    NodeAddresses, RangeChanges, WatchNodesRequest, WatchRangesRequest,
};
use std::sync::Arc;
use tonic::{Code, Response, Status, Streaming};

/// Applies the node list that placement sends.
pub(super) struct AddressFeed {
    pub nodes: Arc<Nodes>,
    pub placement: Arc<PlacementClient>,
}

impl StreamFeed for AddressFeed {
    type Message = NodeAddresses;

    const NAME: &'static str = "node addresses";

    async fn open(
        &self,
        mut rpc: PlacementRpc,
    ) -> Result<Response<Streaming<NodeAddresses>>, Status> {
        rpc.watch_nodes(WatchNodesRequest {}).await
    }

    fn receive(&mut self, list: NodeAddresses) {
        // The client has verified the cluster id of the member that sent the list.
        if let Some(cluster_id) = self.placement.cluster_id() {
            self.placement.set_members(&list.placement);
            self.nodes.apply(&list, cluster_id, self.placement.direct_calls());
        }
    }
}

/// Receives the range map, and then its changes and new leaders. It never makes a lookup, so a change that reaches all
/// gateways at once causes no load on placement.
pub(super) struct RangeFeed {
    pub routes: Arc<Routes>,
    /// The revision of the last received change; 0: none.
    pub revision: u64,
}

impl StreamFeed for RangeFeed {
    type Message = RangeChanges;

    const NAME: &'static str = "range changes";

    async fn open(
        &self,
        mut rpc: PlacementRpc,
    ) -> Result<Response<Streaming<RangeChanges>>, Status> {
        rpc.watch_ranges(WatchRangesRequest { after_revision: self.revision, whole_map: true })
            .await
    }

    fn receive(&mut self, changes: RangeChanges) {
        self.routes.apply_changes(Route::all_of(&changes.routes));
        self.revision = self.revision.max(changes.revision);
    }

    fn refused(&mut self, status: &Status) {
        if status.code() == Code::OutOfRange {
            // The requested revision is too old. The next stream begins with the whole map.
            self.revision = 0;
        }
    }
}
