//! Keeps a member whose data folder is lost from founding a second cluster.
//!
//! Its command line may name none of the processes that have joined since. They keep calling its address, so the member
//! that would found a cluster listens first. See docs/internals/placement.md.

use super::{Server, StartError, start_within};
use crate::settings::Settings;
use rangedb_folder_check::listen_for_former_cluster;
use rangedb_host::blocking;
use rangedb_service::data_dir::IDENTITY_FILE;
use rangedb_service::grpc::{ProcessKind, Security};
use rangedb_service::server::{GrpcPort, Ports, PortsError, SharedProcess};
use rangedb_types::text::printable;
use std::time::Duration;

pub use rangedb_folder_check::{Callers, listen_for_callers};

/// Longer than the time between two calls of a peer.
const LISTENING_TIME: Duration = Duration::from_millis(1500);
/// Callers that a message names.
const NAMED_MAX: usize = 3;

/// The beginning of a sentence about the cluster that expects a server at `address`. `None` if none calls.
pub async fn former_cluster(port: GrpcPort, address: &str, security: &Security) -> Option<String> {
    let callers = listen_for_former_cluster(port, address, security, LISTENING_TIME).await;
    let cluster_id = callers.values().next()?;
    let named = callers.iter().filter(|(_, id)| *id == cluster_id).take(NAMED_MAX);
    let named: Vec<_> = named.map(|(caller, _)| printable(caller)).collect();
    Some(format!("cluster {cluster_id} still calls {address} (from {})", named.join(", ")))
}

/// As [`start`](super::start), for the program of a separate member.
pub async fn start_unless_lost(settings: Settings) -> Result<Server, StartError> {
    let (id, peers) = (settings.member_id()?, settings.peer_map()?);
    let identity = settings.data_dir.join(IDENTITY_FILE);
    // Only the member with the lowest id forms a quorum.
    let may_found = peers.keys().next().is_none_or(|lowest| *lowest == id);
    if !may_found || blocking(move || identity.exists()).await {
        return super::start(settings).await;
    }
    let listen = (settings.listen.as_str(), settings.http_listen.as_str());
    let certs_dir = settings.certs_dir.as_deref();
    let ports = Ports::bind(ProcessKind::Placement, listen, certs_dir, settings.insecure)?;
    let address = settings.advertised(peers.get(&id), ports.grpc_address)?;
    let listener = ports.grpc.into_listener();
    let early = GrpcPort::Own(listener.try_clone().map_err(PortsError::from)?);
    if let Some(calls) = former_cluster(early, &address, &ports.security).await {
        let folder = settings.data_dir.display().to_string();
        return Err(StartError::LostFolder { calls, folder, id });
    }
    let ports = Some(Ports { grpc: GrpcPort::Own(listener), ..ports });
    start_within(settings, SharedProcess { ports, ..SharedProcess::default() }).await
}
