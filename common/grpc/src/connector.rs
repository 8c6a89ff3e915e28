//! Connects to servers, over TCP and with TLS if there are certificates.
//!
//! Owns: the TCP options, and the order of the steps. Must not know: what is sent.

use crate::TCP_KEEPALIVE;
use crate::corked::Corked;
use crate::security::{ProcessKinds, Security, Stream};
use futures::FutureExt as _;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tonic::transport::Uri;
use tower::{BoxError, Service, ServiceExt as _, service_fn};

/// A server expects TLS, and this process has no certificates.
#[derive(Debug, thiserror::Error)]
#[error("an address with https needs certificates; name their folder with --certs-dir")]
struct NoCertificates;

/// Makes connections for one endpoint. `servers` are the kinds of process that the server may be.
pub fn connector(
    security: Security,
    servers: ProcessKinds,
    needs_tls: bool,
) -> impl Service<Uri, Response = TokioIo<Corked<Stream>>, Error = BoxError, Future: Send> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_keepalive(Some(TCP_KEEPALIVE));
    service_fn(move |uri: Uri| {
        let (tcp, security) = (tcp.clone(), security.clone());
        let connect = async move {
            if needs_tls && !security.is_enabled() {
                return Err(BoxError::from(NoCertificates));
            }
            let host = uri.host().unwrap_or_default().to_owned();
            let io = tcp.oneshot(uri).await?.into_inner();
            let io = security.connect(io, &host, servers).await?;
            Ok(TokioIo::new(Corked::new(io)))
        };
        connect.boxed()
    })
}
