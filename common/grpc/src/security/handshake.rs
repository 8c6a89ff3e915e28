//! TLS handshakes on both ends of a connection.
//!
//! A connection ends when its certificate is no longer accepted.

use super::files;
use super::identity::ProcessKinds;
use super::loaded::Loaded;
use super::stream::Stream;
use super::{Security, Shared};
use crate::Endpoint;
use rangedb_host::SystemRandom;
use rangedb_host::net::Socket;
use rangedb_types::Random as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::ServerCertVerifier as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
#[cfg(feature = "server")]
use {
    super::identity::{CertifiedNames, CommonName, ConnectionInfo, PeerIdentity},
    super::used::CertificateExpiry,
    crate::connections::{COUNTS, ConnectionSlot},
    rangedb_types::text::excerpt,
    tokio::time::timeout,
    tokio_rustls::TlsAcceptor,
};

/// Maximum time for the handshake of an accepted connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time from the removal of an authority to the end of a connection that relies on it. Clients connect again
/// before. A random time of up to the same length is added.
const RETIREMENT_DELAY: Duration =
    if cfg!(test) { Duration::from_millis(100) } else { Duration::from_secs(60) };

/// Who connects to a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Only processes of the cluster, over gRPC.
    Internal,
    /// Everybody, over gRPC.
    Applications,
    /// Everybody, over HTTP/1 or HTTP/2.
    Http,
}

impl Security {
    /// Completes the handshake of an accepted connection. `None` if it fails, takes too long, or the slot is needed.
    #[cfg(feature = "server")]
    pub(crate) async fn accept(
        &self,
        io: Socket,
        slot: &ConnectionSlot,
        port: Port,
    ) -> Option<(Stream, ConnectionInfo, Option<CommonName>)> {
        let shared = self.0.as_ref()?;
        let removals = shared.removals.subscribe();
        let loaded = shared.loaded();
        let server = loaded.server.as_ref()?;
        let address = io.peer_addr().ok();
        let handshake = TlsAcceptor::from(Arc::clone(server.settings(port)?)).accept(io);
        let accepted = tokio::select! {
            accepted = timeout(HANDSHAKE_TIMEOUT, handshake) => accepted,
            () = slot.ended() => return None,
        };
        let io = match accepted {
            Ok(Ok(io)) => io,
            Ok(Err(error)) => {
                tracing::debug!(?address, %error, "a TLS handshake failed");
                return None;
            }
            Err(_) => {
                COUNTS.count_ended();
                return None;
            }
        };
        let chain = io.get_ref().1.peer_certificates().map(<[_]>::to_vec);
        let names = chain.as_ref().and_then(|chain| CertifiedNames::read(chain.first()?));
        let certified_at_ms = names.map_or(0, |names| names.issued_at_ms);
        let (peer, common_name, end) = match chain {
            None => (None, None, None),
            Some(chain) => {
                let (peer, common_name) = server.identify(&chain)?;
                // Processes get new certificates while their connections stay open.
                let name = client_name(peer.as_ref(), common_name.as_ref());
                let expiry = chain.first().zip(name).map(|(certificate, name)| {
                    let shown =
                        CertificateExpiry { expires_at: files::expires_at(certificate), name };
                    (valid_for(certificate), shared.clients.begin_use(shown))
                });
                let is_trusted = move |loaded: &Loaded| {
                    loaded.server.as_ref().is_some_and(|server| server.identify(&chain).is_some())
                };
                let distrust = wait_for_distrust(Arc::clone(shared), removals, is_trusted);
                let end = async move {
                    match expiry {
                        None => distrust.await,
                        Some((valid, _in_use)) => tokio::select! {
                            () = distrust => {}
                            () = sleep(valid) => {}
                        },
                    }
                };
                (peer, common_name, Some(Box::pin(end) as super::stream::EndSignal))
            }
        };
        let info = ConnectionInfo { address, peer, is_encrypted: true, certified_at_ms };
        Some((Stream::encrypted(io.into(), end), info, common_name))
    }

    /// The same certificates, for calls to further servers behind `endpoints`. Pods share one certificate, which cannot
    /// name their addresses. So a process that is called by an IP address may be certified for the host of one of these
    /// endpoints instead. The same certificate would be accepted at that endpoint. A loopback host says nothing about a
    /// server on another machine, so it counts only for a client whose own certificate names the cluster.
    #[must_use]
    pub fn with_shared_hosts(&self, endpoints: &[Endpoint]) -> Self {
        let hosts = endpoints.iter().filter_map(|it| server_name(it.endpoint.uri().host()?).ok());
        Self(self.0.clone(), hosts.collect())
    }

    /// Completes the handshake with a server, which must be a process of one of these kinds.
    pub(crate) async fn connect(
        &self,
        io: Socket,
        host: &str,
        servers: ProcessKinds,
    ) -> io::Result<Stream> {
        let Some(shared) = &self.0 else { return Ok(Stream::plain(io)) };
        self.refresh();
        let removals = shared.removals.subscribe();
        let mut renewals = shared.renewals.subscribe();
        let in_use = shared.loaded();
        if let Some(own) = &in_use.client_certificate {
            // The server would only close the connection.
            own.check_expiry().map_err(io::Error::other)?;
        }
        let (name, shared_hosts) = (server_name(host)?, self.1.clone());
        let connector = TlsConnector::from(in_use.client_settings(servers, shared_hosts.clone()));
        let io = connector.connect(name.clone(), io).await?;
        let chain = io.get_ref().1.peer_certificates().map(<[_]>::to_vec).unwrap_or_default();
        let is_trusted = move |loaded: &Loaded| {
            let verifier = loaded.server_verifier(servers, shared_hosts.clone());
            let now = UnixTime::now();
            chain.split_first().is_some_and(|(certificate, intermediates)| {
                verifier.verify_server_cert(certificate, intermediates, &name, &[], now).is_ok()
            })
        };
        let distrust = wait_for_distrust(Arc::clone(shared), removals, is_trusted);
        let security = self.clone();
        // Nothing else may read the files of a client.
        let end = async move {
            tokio::select! {
                () = distrust => {}
                _renewed = renewals.changed() => {}
                () = security.keep_reading() => {}
            }
        };
        Ok(Stream::encrypted(io.into(), Some(Box::pin(end))))
    }
}

/// URIs have IPv6 addresses in brackets.
fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    ServerName::try_from(host).map_err(io::Error::other)
}

/// A printable name. `None` for a process.
#[cfg(feature = "server")]
fn client_name(peer: Option<&PeerIdentity>, common_name: Option<&CommonName>) -> Option<String> {
    let name = match peer {
        Some(PeerIdentity::Client(user)) => user.as_bytes(),
        _ => common_name?.0.as_bytes(),
    };
    Some(format!("`{}`", excerpt(name)))
}

/// The time until a certificate expires.
fn valid_for(certificate: &CertificateDer<'_>) -> Duration {
    let expires_at = u64::try_from(files::expires_at(certificate)).unwrap_or_default();
    Duration::from_secs(expires_at.saturating_sub(UnixTime::now().as_secs()))
}

/// Resolves some time after the authority of a peer's certificate was removed. The time is random, so that connections
/// do not all end at once.
async fn wait_for_distrust(
    shared: Arc<Shared>,
    mut removals: watch::Receiver<u64>,
    is_trusted: impl Fn(&Loaded) -> bool,
) {
    // The sender exists as long as `shared`.
    while removals.changed().await.is_ok() {
        sleep(RETIREMENT_DELAY + SystemRandom.jitter(RETIREMENT_DELAY)).await;
        if !is_trusted(&shared.loaded()) {
            return;
        }
    }
}
