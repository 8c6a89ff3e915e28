//! Connects to servers, over TCP and with TLS if there are certificates.
//!
//! Owns: the TCP options, and the order of the steps. Must not know: what is sent.

use crate::TCP_KEEPALIVE;
use crate::corked::Corked;
use crate::security::{ProcessKinds, Security, Stream};
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use std::error::Error;
use std::task::{Context, Poll};
use tonic::transport::Uri;
use tower::Service;

/// A server expects TLS, and this process has no certificates.
#[derive(Debug, thiserror::Error)]
#[error("an address with https needs certificates; name their folder with --certs-dir")]
struct NoCertificates;

/// Makes connections for one endpoint.
pub struct Connector {
    tcp: HttpConnector,
    security: Security,
    /// The kinds of process that the server may be.
    servers: ProcessKinds,
    needs_tls: bool,
}

impl Connector {
    pub fn new(security: Security, servers: ProcessKinds, needs_tls: bool) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(TCP_KEEPALIVE));
        Self { tcp, security, servers, needs_tls }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Corked<Stream>>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let host = uri.host().unwrap_or_default().to_owned();
        let (connecting, security) = (self.tcp.call(uri), self.security.clone());
        let servers = self.servers;
        let lacks_tls = self.needs_tls && !security.is_enabled();
        Box::pin(async move {
            if lacks_tls {
                return Err(Self::Error::from(NoCertificates));
            }
            let io = connecting.await?.into_inner();
            let io = security.connect(io, &host, servers).await?;
            Ok(TokioIo::new(Corked::new(io)))
        })
    }
}
