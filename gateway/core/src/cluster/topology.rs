//! Receives the range map from placement, and then its changes and new leaders.
//!
//! Owns: the last received revision. Invariant: it never makes a lookup, so a change that reaches all gateways at once
//! causes no load on placement.

use crate::cluster::feed::Watch;
use crate::routing::Routes;
use crate::routing::route::Route;
use rangedb_placement_client::PlacementRpc;
use rangedb_proto::internal::v1::{RangeChanges, WatchRangesRequest};
use std::sync::Arc;
use tonic::{Code, Response, Status, Streaming};

pub(super) struct RangeWatch {
    pub routes: Arc<Routes>,
    /// The revision of the last received change; 0: none.
    pub revision: u64,
}

impl Watch for RangeWatch {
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
