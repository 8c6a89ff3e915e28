//! The three ports of `server`. Invariant: all are open before anything is written or sent, so a wrong address leaves
//! no trace.

use super::settings::Settings;
use crate::error::ServerError;
use rangedb_host::net::Listener;
use rangedb_service::grpc::{ProcessKind, Security};
use rangedb_service::net::{BindError, bind_for};
use rangedb_service::security;
use rangedb_service::server::{GrpcPort, Ports, PortsError, SharedPort};
use std::net::SocketAddr;

const HTTP_DEFAULT: &str = "127.0.0.1:8080";
const HTTP_ANY_PORT: &str = "127.0.0.1:0";

/// The open ports.
pub struct Listeners {
    pub peer: Listener,
    /// The client address and the HTTP address.
    pub gateway: Ports,
    /// The same socket as the gateway's, for health checks until the gateway runs.
    pub early_http: Listener,
    pub internal: InternalPorts,
}

/// The ports as the placement member and the storage node see them.
pub struct InternalPorts {
    pub shared: SharedPort,
    pub security: Security,
    peer_address: SocketAddr,
    http_address: SocketAddr,
}

impl InternalPorts {
    /// Fails if the certificate is not for this kind of process.
    pub fn of(&self, kind: ProcessKind) -> Result<Ports, ServerError> {
        if self.security.is_enabled() && !self.security.kinds().contains(kind) {
            return Err(ServerError::Other(format!(
                "the certificate of this server is not for a {kind}; create one with `rangedb-cli cert create-node HOST`, without --kind"
            )));
        }
        Ok(Ports {
            grpc: GrpcPort::Shared(self.shared.clone()),
            grpc_address: self.peer_address,
            http: None,
            http_address: self.http_address,
            security: self.security.clone(),
        })
    }
}

impl Listeners {
    pub fn open(settings: &Settings) -> Result<Self, PortsError> {
        let peer = match &settings.peer_listen {
            Some(address) => bind_for(address, "--peer-listen")?,
            None => bind_for(settings.peer_address(), "--peer-address")?,
        };
        let client = open_client_port(&settings.client_address)?;
        let http = bind_http(settings.http_listen.as_deref())?;
        let addresses = [peer.local_addr()?, client.local_addr()?, http.local_addr()?];
        let (certs_dir, insecure) = (settings.certs_dir.as_deref(), settings.insecure);
        let security = security::open(certs_dir, insecure, ProcessKind::Gateway, &addresses)?;
        if let Some(mut etcd) = settings.gateway.etcd_port() {
            (etcd.has_certificates, etcd.insecure) = (certs_dir.is_some(), insecure);
            // Only a trial: the gateway opens this port itself.
            etcd.bind()?;
        }
        let [peer_address, grpc_address, http_address] = addresses;
        let early_http = http.try_clone()?;
        let (grpc, http) = (GrpcPort::Own(client), Some(http));
        let gateway = Ports { grpc, grpc_address, http, http_address, security: security.clone() };
        let internal =
            InternalPorts { shared: SharedPort::default(), security, peer_address, http_address };
        Ok(Self { peer, gateway, early_http, internal })
    }
}

pub fn open_client_port(address: &str) -> Result<Listener, BindError> {
    bind_for(address, "--client-address")
}

/// Takes a free port if the default address is in use, so that several servers fit on one machine.
fn bind_http(given: Option<&str>) -> Result<Listener, PortsError> {
    match bind_for(given.unwrap_or(HTTP_DEFAULT), "--http-listen") {
        Err(BindError::InUse { .. }) if given.is_none() => {
            let listener = bind_for(HTTP_ANY_PORT, "--http-listen")?;
            let http = listener.local_addr()?;
            tracing::info!(%http, "{HTTP_DEFAULT} is in use, so HTTP takes a free port; --http-listen sets one");
            Ok(listener)
        }
        bound => Ok(bound?),
    }
}
