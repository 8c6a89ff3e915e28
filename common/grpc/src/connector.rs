//! Connects to servers, over TCP and with TLS if there are certificates.

use crate::corked::Corked;
use crate::security::{ProcessKinds, Security, Stream};
use crate::{CONNECT_TIMEOUT, LOOKUP_TIMEOUT};
use futures::FutureExt as _;
use hyper_util::rt::TokioIo;
use rangedb_host::net::{self, Socket};
use std::io::{self, ErrorKind};
use tokio::time::timeout;
use tonic::transport::Uri;
use tower::{BoxError, Service, service_fn};

/// A server expects TLS, and this process has no certificates.
#[derive(Debug, thiserror::Error)]
#[error("an address with https needs certificates; name their folder with --certs-dir")]
struct NoCertificates;

/// Makes connections for one endpoint. `servers` are the kinds of process that the server may be.
///
/// The timeout is here, because only the errors of a connector become a `ConnectError`. From that, callers know that
/// their request was not sent.
pub fn connector(
    security: Security,
    servers: ProcessKinds,
    needs_tls: bool,
) -> impl Service<Uri, Response = TokioIo<Corked<Stream>>, Error = BoxError, Future: Send> {
    service_fn(move |uri: Uri| {
        let security = security.clone();
        let connect = async move {
            if needs_tls && !security.is_enabled() {
                return Err(BoxError::from(NoCertificates));
            }
            let host = uri.host().unwrap_or_default().to_owned();
            let io = net::connect(uri).await?;
            io.limit_unsent();
            let io = security.connect(io, &host, servers).await?;
            Ok(TokioIo::new(Corked::new(io)))
        };
        let timed_out = |_| Err(io::Error::from(ErrorKind::TimedOut).into());
        timeout(CONNECT_TIMEOUT, connect).map(move |ended| ended.unwrap_or_else(timed_out)).boxed()
    })
}

/// Makes TCP connections, to which tonic may add its own TLS.
pub fn plain_connector()
-> impl Service<Uri, Response = TokioIo<Socket>, Error = BoxError, Future: Send> {
    service_fn(|uri: Uri| {
        let looked_up = net::look_up(uri.host().unwrap_or_default(), LOOKUP_TIMEOUT);
        let connect = async move {
            looked_up.await;
            net::connect(uri).await.map(TokioIo::new)
        };
        connect.boxed()
    })
}
