//! Tells the members of lost servers that a recovery has replaced them. See docs/internals/recovery.md.
//!
//! Lost servers that return as a majority, or were only cut off, have a leader of their own and would never ask the
//! recovered placement. Invariant: only a member of this cluster and of an older generation is told, and thereby stopped.

use crate::consensus::Consensus;
use crate::state::State;
use rangedb_host::{Tasks, join_few};
use rangedb_proto::internal::v1::HelloRequest;
use rangedb_proto::internal::v1::placement_client::PlacementClient;
use rangedb_service::grpc::{self, ProcessKind, Security};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const ROUND_PAUSE: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn announce_generation(tasks: &Tasks, consensus: Arc<Consensus>, security: Security) {
    tasks.every(ROUND_PAUSE, move || {
        let (consensus, security) = (Arc::clone(&consensus), security.clone());
        async move {
            let (cluster_id, generation, addresses) = consensus
                .read(|it| (it.cluster_id(), it.generation().number, addresses_to_call(it)));
            let cluster_id = cluster_id.map(|id| id.to_string()).unwrap_or_default();
            let calls = addresses.iter().map(|address| {
                timeout(CALL_TIMEOUT, announce(address, &cluster_id, generation, &security))
            });
            join_few(calls).await;
        }
    });
}

/// The addresses of the nodes that the last recovery has given up, unless a replacement has taken them. Until it
/// ends, those of all nodes: another survivor may have been recovered too, and each would wait for the other's node.
fn addresses_to_call(state: &State) -> Vec<String> {
    let Some(recovery) = state.recovery().filter(|_| state.generation().number > 0) else {
        return Vec::new();
    };
    if state.unfinished_recovery().is_some() {
        return state.nodes().map(|node| node.address.clone()).collect();
    }
    let is_taken = |address: &String| {
        let mut present = state.present_nodes();
        present.any(|node| node.address == *address && !recovery.lost.contains(&node.node_id))
    };
    let lost = recovery.lost.iter().filter_map(|id| state.node(*id));
    lost.map(|node| node.address.clone()).filter(|address| !is_taken(address)).collect()
}

/// `None` if no member answers, which is the usual case.
async fn announce(
    address: &str,
    cluster_id: &str,
    generation: u64,
    security: &Security,
) -> Option<()> {
    let endpoint = grpc::endpoint(address).ok()?.with_security(security, ProcessKind::Placement);
    let mut client = PlacementClient::new(endpoint.connect_lazy());
    let found = client.hello(HelloRequest::default()).await.ok()?.into_inner();
    if found.cluster_id == cluster_id && found.generation < generation {
        tracing::info!(address, "stopping a placement member that a recovery has replaced");
        client.hello(HelloRequest { generation, caller: None }).await.ok()?;
    }
    Some(())
}
