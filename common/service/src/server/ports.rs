//! The two ports of a server, and whether they use TLS.

use super::SharedPort;
use crate::grpc::{self, Port, ProcessKind, Security};
use crate::net::{BindError, bind_for};
use crate::security::{self, SecurityError, restrict_callers};
use futures::future::{BoxFuture, FutureExt as _};
use rangedb_host::net::Listener;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// Why a server cannot listen, in one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum PortsError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error("the address of a listener cannot be read: {0}")]
    Address(#[from] std::io::Error),
}

/// The ports of a server, before it serves them.
pub struct Ports {
    pub grpc: GrpcPort,
    pub grpc_address: SocketAddr,
    /// `None` if another server of the process serves `http_address`.
    pub http: Option<Listener>,
    pub http_address: SocketAddr,
    pub security: Security,
}

impl Ports {
    /// Opens the addresses of `--listen` and `--http-listen`, and loads the certificates.
    pub fn bind(
        kind: ProcessKind,
        (listen, http_listen): (&str, &str),
        certs_dir: Option<&Path>,
        insecure: bool,
    ) -> Result<Self, PortsError> {
        let (grpc, http) = (bind_for(listen, "--listen")?, bind_for(http_listen, "--http-listen")?);
        let (grpc_address, http_address) = (grpc.local_addr()?, http.local_addr()?);
        let security = security::open(certs_dir, insecure, kind, &[grpc_address, http_address])?;
        let (grpc, http) = (GrpcPort::Own(grpc), Some(http));
        Ok(Self { grpc, grpc_address, http, http_address, security })
    }
}

/// Where a server receives its calls.
pub enum GrpcPort {
    Own(Listener),
    Shared(SharedPort),
}

impl GrpcPort {
    /// The port of a server for applications.
    ///
    /// # Panics
    /// If the port is shared, which only ports for other servers are.
    pub fn into_listener(self) -> Listener {
        let Self::Own(listener) = self else { panic!("applications never use a shared port") };
        listener
    }

    /// Serves the processes of the cluster that may call these services, until `stop` is cancelled. With a port of its
    /// own, the future then waits for open calls without a limit.
    pub fn serve(
        self,
        kind: ProcessKind,
        services: Routes,
        security: Security,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let services = Arc::new(restrict_callers(services, &security).prepare());
        match self {
            Self::Own(listener) => {
                grpc::serve_port(services, listener, Port::Internal, security, stop)
            }
            Self::Shared(port) => port.attach(kind, services, stop).boxed(),
        }
    }
}
