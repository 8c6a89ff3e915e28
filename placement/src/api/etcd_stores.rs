//! The stores of the etcd API as gateways and administrators see them.

use super::Services;
use crate::leader::LeaderState;
use crate::state::{Command, EtcdStore, State, StoredKey};
use rangedb_auth::StoreUsers;
use rangedb_proto::internal::v1::AddEtcdStoreRequest;
use rangedb_proto::v1 as wire;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Status;

/// The time in which gateways learn that a prefix was closed or opened. They learn of stores on another stream.
const ANNOUNCEMENT_TIME: Duration = Duration::from_millis(500);

/// A store without what the leader knows about its use.
pub(super) fn to_wire(state: &State, store: EtcdStore) -> wire::EtcdStore {
    let EtcdStore { prefix, retention_ms, id } = store;
    let StoreUsers { requires_login, awaits_users, .. } = state.auth().store(&prefix.0);
    let prefix = prefix.0.into();
    wire::EtcdStore { prefix, retention_ms, id, requires_login, awaits_users, ..Default::default() }
}

/// As in the gateways: a login that no credentials could pass is enforced only in a closed store. This does not apply to
/// the state in a backup, which may lack the signing keys.
fn enforces_login(state: &State, prefix: &[u8]) -> bool {
    let StoreUsers { requires_login, awaits_users, signing_key, .. } = state.auth().store(prefix);
    let has_credentials = signing_key.is_some() || state.auth().signing_keys().next().is_some();
    requires_login && (has_credentials || awaits_users)
}

/// All stores with their sizes and gateways, ordered by prefix.
pub(super) fn list(leader: &LeaderState) -> Vec<wire::EtcdStore> {
    let mut stores: Vec<_> = leader.with_state(|state, view, _| {
        let with_size = |store: EtcdStore| {
            let size_bytes = super::keyspaces::size_of_ranges(state, view, &store.prefix.0);
            let requires_login = enforces_login(state, &store.prefix.0);
            wire::EtcdStore { size_bytes, requires_login, ..to_wire(state, store) }
        };
        state.etcd_stores().into_iter().map(with_size).collect()
    });
    let mut gateways = leader.etcd_gateways();
    // A gateway that has connected again may still have its old stream.
    gateways.sort_by(|a, b| a.etcd_url.cmp(&b.etcd_url));
    gateways.dedup_by(|a, b| (&a.etcd_url, &a.etcd_store) == (&b.etcd_url, &b.etcd_store));
    for gateway in gateways {
        if let Some(store) = stores.iter_mut().find(|store| store.prefix == gateway.etcd_store) {
            let (address, url) = (gateway.address, gateway.etcd_url);
            store.gateways.push(wire::EtcdGateway { address, url });
        }
    }
    stores
}

fn find(leader: &LeaderState, prefix: &[u8]) -> Result<wire::EtcdStore, Status> {
    list(leader).into_iter().find(|store| store.prefix == prefix).ok_or_else(|| {
        let prefix = prefix.escape_ascii();
        Status::not_found(format!(
            "there is no etcd store `{prefix}`; `admin etcd list` shows them"
        ))
    })
}

pub(super) async fn add(
    services: &Services,
    request: AddEtcdStoreRequest,
) -> Result<wire::EtcdStore, Status> {
    let leader = services.confirmed_leader_state().await?;
    let AddEtcdStoreRequest { prefix, retention_ms, new_id, close, open } = request;
    let (is_listed, users) = services
        .consensus
        .read(|state| (state.has_etcd_store(&prefix), state.auth().store(&prefix)));
    let is_closed = close && !open && !is_listed;
    let changes_login = is_closed || (open && users.requires_login);
    let stored = || StoredKey(prefix.to_vec());
    if changes_login {
        services.propose(Command::SetEtcdStoreClosed { prefix: stored(), is_closed }).await?;
        sleep(ANNOUNCEMENT_TIME).await;
    }
    services.propose(Command::AddEtcdStore { prefix: stored(), retention_ms, new_id }).await?;
    find(&leader, &prefix)
}

/// Also succeeds if there is no such store, so that the call can be repeated.
pub(super) async fn remove(services: &Services, prefix: &[u8]) -> Result<(), Status> {
    let leader = services.confirmed_leader_state().await?;
    if find(&leader, prefix).is_ok() {
        services.propose(Command::RemoveEtcdStore { prefix: StoredKey(prefix.to_vec()) }).await?;
    }
    Ok(())
}
