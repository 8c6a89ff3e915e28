//! A link without a network, for tests that play the storage node: they take the requests, and determine their
//! outcomes.
//!
//! Owns: nothing; it gives access to the other end of a link. Must not know: what requests mean.

use super::{Link, complete_all, drain};
use crate::metrics::Metrics;
use crate::nodes::{Node, Nodes, RequestOutcome};
use rangedb_proto::destination::Destination;
use rangedb_proto::internal::v1::DataRequest;
use rangedb_service::grpc::{self, PeerChannel, Security};
use rangedb_types::NodeId;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::interceptor::InterceptedService;

const STALL_TIMEOUT: Duration = Duration::from_secs(60);

impl Link {
    pub fn manual() -> Arc<Self> {
        Self::new(STALL_TIMEOUT, Metrics::shared())
    }

    /// The requests submitted since the last call. From here on they count as sent.
    pub fn take_sent(&self) -> Vec<DataRequest> {
        drain(&mut self.state.lock(), &mut Vec::new(), Instant::now())
    }

    /// Ends a request, unless it has ended already.
    pub fn end(&self, tag: u64, outcome: RequestOutcome) {
        let pending = self.state.lock().table.remove(tag);
        complete_all(pending.map(|pending| (pending.waiter, outcome)), Instant::now());
    }
}

impl Nodes {
    /// Storage nodes with one link each. Their channel, for calls that transactions do not make, never connects.
    pub fn manual<'a>(listed: impl IntoIterator<Item = (NodeId, &'a Arc<Link>)>) -> Arc<Self> {
        let channel = PeerChannel::new(grpc::endpoint("unused.invalid:1").expect("an address"));
        let cancel = CancellationToken::new();
        let nodes = Self::new(
            STALL_TIMEOUT,
            1,
            Security::default(),
            Metrics::shared(),
            TaskTracker::new(),
            cancel,
        );
        let listed = listed.into_iter().map(|(node, link)| {
            let listed = Node {
                address: String::new(),
                links: vec![Arc::clone(link)],
                next: AtomicUsize::new(0),
                channel: InterceptedService::new(channel.clone(), Destination::default()),
                cancel: CancellationToken::new(),
            };
            (node, Arc::new(listed))
        });
        nodes.by_id.write().extend(listed);
        nodes
    }
}
