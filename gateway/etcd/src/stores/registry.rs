//! The list of stores in placement. Every call can be repeated.

use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use rangedb_placement_client::{AdminRpc, PlacementClient, PlacementError};
use rangedb_proto::internal::v1::AddEtcdStoreRequest;
use rangedb_proto::v1::{EtcdStore, ListEtcdStoresRequest, RemoveEtcdStoreRequest};
use tokio::time::Instant;

fn failure(error: PlacementError) -> Failure {
    match error.refusal() {
        Some(status) => {
            Failure::ChangeRefused { code: status.code(), message: status.message().to_owned() }
        }
        None => Failure::PlacementUnavailable { why: error.to_string() },
    }
}

/// All stores that were added before this call, ordered by prefix.
pub async fn list(
    placement: &PlacementClient,
    deadline: Instant,
) -> Result<Vec<EtcdStore>, Failure> {
    let list =
        |mut rpc: AdminRpc| async move { rpc.list_etcd_stores(ListEtcdStoresRequest {}).await };
    let listed = placement.call_admin(list, deadline).await;
    Ok(listed.map_err(|error| Failure::PlacementUnavailable { why: error.to_string() })?.stores)
}

/// Adds a store, or changes its retention unless that is 0.
pub async fn add(
    placement: &PlacementClient,
    request: &AddEtcdStoreRequest,
    deadline: Instant,
) -> Result<EtcdStore, Failure> {
    let add = |mut rpc: AdminRpc| async move { rpc.add_etcd_store(request.clone()).await };
    placement.call_admin(add, deadline).await.map_err(failure)
}

pub(super) async fn remove(
    placement: &PlacementClient,
    prefix: Bytes,
    deadline: Instant,
) -> Result<(), Failure> {
    let request = &RemoveEtcdStoreRequest { prefix };
    let remove = |mut rpc: AdminRpc| async move { rpc.remove_etcd_store(request.clone()).await };
    placement.call_admin(remove, deadline).await.map(drop).map_err(failure)
}
