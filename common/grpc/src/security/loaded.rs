//! The TLS settings of all kinds of connections, made from files with certificates.

use super::CertificateError;
use super::files::{
    CA, CLIENT, CLIENT_CA, Certified, Files, NODE, PUBLIC, PortFiles, TrustedAuthorities,
};
use super::foreign::ForeignVerifier;
use super::handshake::Port;
use super::identity::{CertifiedNames, CommonName, PeerIdentity, ProcessKinds};
use super::used::CertificateExpiry;
use super::verifier::{Authorities, PeerVerifier, ServerVerifier, SharedHosts, check_length};
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};

const SUPPORTED: &str = "the provider supports the default versions of TLS";
const NOT_EMPTY: &str = "a file without an authority was refused";

const HTTP_2: &[u8] = b"h2";
const HTTP_1: &[u8] = b"http/1.1";

/// Whose certificates the files are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Process,
    Client,
    Port(PortFiles),
}

impl Role {
    pub(super) fn read(&self, folder: &Path) -> Files {
        match self {
            Self::Process => Files::read(folder, &[NODE, PUBLIC]),
            Self::Client => Files::read(folder, &[CLIENT]),
            Self::Port(port) => Files::of_port(port),
        }
    }
}

/// Certificates in use.
pub(super) struct Loaded {
    /// For outgoing connections, each of which gets its own copy of the verifier; `None` for a port.
    client: Option<(ClientConfig, ServerVerifier)>,
    /// For accepted connections; `None` for clients.
    pub(super) server: Option<ServerSide>,
    /// The names of this process; `None` for clients.
    pub(super) names: Option<CertifiedNames>,
    /// The certificate for applications that connect to a host name.
    pub(super) public: Option<Certified>,
    /// There are files for `public` that cannot be used.
    pub(super) is_public_refused: bool,
    /// What is wrong with files that are not needed.
    ignored: Vec<CertificateError>,
    /// What a client shows; `None` for processes and ports.
    pub(super) client_certificate: Option<Certified>,
    /// One for each file.
    pub(super) expiries: Vec<CertificateExpiry>,
    /// The certificates of all authorities.
    authorities: Vec<CertificateDer<'static>>,
}

/// TLS settings for accepted connections.
pub(super) enum ServerSide {
    Process {
        authorities: Arc<Authorities>,
        internal: Arc<ServerConfig>,
        applications: Arc<ServerConfig>,
        http: Arc<ServerConfig>,
    },
    Port {
        clients: Option<Arc<ForeignVerifier>>,
        http: Arc<ServerConfig>,
    },
}

impl ServerSide {
    /// `None` if the certificates are not for such a port.
    pub(super) const fn settings(&self, port: Port) -> Option<&Arc<ServerConfig>> {
        match (self, port) {
            (Self::Process { internal, .. }, Port::Internal) => Some(internal),
            (Self::Process { applications, .. }, Port::Applications) => Some(applications),
            (Self::Process { http, .. } | Self::Port { http, .. }, Port::Http) => Some(http),
            (Self::Port { .. }, Port::Internal | Port::Applications) => None,
        }
    }

    /// What a chain proves: an identity in the cluster, or a foreign name. `None` if it is not accepted.
    pub(super) fn identify(
        &self,
        chain: &[CertificateDer<'_>],
    ) -> Option<(Option<PeerIdentity>, Option<CommonName>)> {
        let (first, rest) = chain.split_first()?;
        Some(match self {
            Self::Process { authorities, .. } => {
                (Some(authorities.identify(first, rest).ok()?), None)
            }
            Self::Port { clients, .. } => {
                (None, Some(clients.as_ref()?.identify(first, rest).ok()?))
            }
        })
    }
}

impl Loaded {
    /// `previous` are the certificates in use, if any.
    pub(super) fn new(
        files: &Files,
        role: &Role,
        previous: Option<&Self>,
    ) -> Result<Self, CertificateError> {
        #[expect(deprecated, reason = "`ring` is our one library for cryptography")]
        let provider = Arc::new(ring::default_provider());
        match role {
            Role::Process => Self::of_process(files, &provider, previous),
            Role::Client => Self::of_client(files, &provider, previous),
            Role::Port(port) => Self::of_port(files, port, &provider),
        }
    }

    fn of_port(
        files: &Files,
        port: &PortFiles,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, CertificateError> {
        let own = files.certified(PUBLIC, provider)?;
        let mut ignored = Vec::new();
        let trusted =
            port.client_authorities.as_ref().map(|_| files.authorities(CLIENT_CA, &mut ignored));
        let mut expiries = vec![own.expiry()];
        let clients = trusted.transpose()?.map(|trusted| {
            expiries.push(trusted.expiry);
            Arc::new(ForeignVerifier {
                chains: peer_verifier(provider, trusted.roots),
                authorities: trusted.certificates,
                algorithms: provider.signature_verification_algorithms,
            })
        });
        let (verifier, authorities): (Arc<dyn ClientCertVerifier>, _) = match &clients {
            Some(clients) => (clients.clone(), clients.authorities.clone()),
            None => (WebPkiClientVerifier::no_client_auth(), Vec::new()),
        };
        let shown = Arc::new(SingleCertAndKey::from(own.key));
        let http = server_settings(provider, verifier, Port::Http, shown);
        Ok(Self {
            client: None,
            server: Some(ServerSide::Port { clients, http }),
            names: None,
            public: None,
            is_public_refused: false,
            ignored,
            client_certificate: None,
            expiries,
            authorities,
        })
    }

    fn of_client(
        files: &Files,
        provider: &Arc<CryptoProvider>,
        previous: Option<&Self>,
    ) -> Result<Self, CertificateError> {
        let mut ignored = Vec::new();
        let TrustedAuthorities { certificates, roots, expiry } =
            files.authorities(CA, &mut ignored)?;
        // A pair that has vanished is being replaced.
        let had_pair = previous.is_some_and(|it| it.client_certificate.is_some());
        let own = (had_pair || files.has_pair(CLIENT))
            .then(|| files.certified(CLIENT, provider))
            .transpose()?;
        let names = own.as_ref().and_then(|own| own.names.clone());
        let servers = server_verifier(provider, roots, names);
        Ok(Self {
            client: Some((client_settings(provider, &servers, own.as_ref()), servers)),
            server: None,
            names: None,
            public: None,
            is_public_refused: false,
            ignored,
            expiries: own.iter().map(Certified::expiry).chain([expiry]).collect(),
            client_certificate: own,
            authorities: certificates,
        })
    }

    fn of_process(
        files: &Files,
        provider: &Arc<CryptoProvider>,
        previous: Option<&Self>,
    ) -> Result<Self, CertificateError> {
        let mut ignored = Vec::new();
        let trusted = files.authorities(CA, &mut ignored)?;
        let (mut authorities, roots) = (trusted.certificates, trusted.roots);
        let own = files.certified(NODE, provider)?;
        let names = own.process_names()?;
        check_process(&own, &names, previous)?;
        let mut expiries = vec![own.expiry(), trusted.expiry];
        let mut hints = roots.subjects();
        let clients = client_authorities(files, &mut ignored)?.map(|clients| {
            hints.extend(clients.roots.subjects());
            authorities.extend(clients.certificates);
            expiries.push(clients.expiry);
            peer_verifier(provider, clients.roots)
        });
        let accepted = Arc::new(Authorities {
            cluster: names.cluster.clone(),
            processes: peer_verifier(provider, Arc::clone(&roots)),
            clients,
        });
        check_authority(files, &own, &accepted)?;
        let public = files.has_pair(PUBLIC).then(|| files.certified(PUBLIC, provider)).transpose();
        let is_public_refused = public.is_err();
        let public = public.unwrap_or_else(|error| {
            ignored.push(error);
            previous.and_then(|previous| previous.public.clone())
        });
        expiries.extend(public.as_ref().map(Certified::expiry));
        let node = Arc::new(SingleCertAndKey::from(Arc::clone(&own.key)));
        let shown: Arc<dyn ResolvesServerCert> = match &public {
            Some(public) => {
                Arc::new(PublicCertificate { public: public.key.clone(), node: own.key.clone() })
            }
            None => node.clone(),
        };
        let settings = |port: Port, shown: Arc<dyn ResolvesServerCert>| {
            let is_internal = port == Port::Internal;
            let authorities = Arc::clone(&accepted);
            let verifier = PeerVerifier { authorities, is_internal, hints: hints.clone() };
            server_settings(provider, Arc::new(verifier), port, shown)
        };
        let server = ServerSide::Process {
            internal: settings(Port::Internal, node),
            applications: settings(Port::Applications, Arc::clone(&shown)),
            http: settings(Port::Http, shown),
            authorities: Arc::clone(&accepted),
        };
        let servers = server_verifier(provider, roots, Some(names.clone()));
        Ok(Self {
            client: Some((client_settings(provider, &servers, Some(&own)), servers)),
            server: Some(server),
            names: Some(names),
            public,
            is_public_refused,
            ignored,
            client_certificate: None,
            expiries,
            authorities,
        })
    }

    const fn client(&self) -> &(ClientConfig, ServerVerifier) {
        self.client.as_ref().expect("a port opens no connections")
    }

    /// Checks the certificates of servers of these kinds.
    pub(super) fn server_verifier(
        &self,
        expected: ProcessKinds,
        shared_hosts: SharedHosts,
    ) -> ServerVerifier {
        ServerVerifier { expected, shared_hosts, ..self.client().1.clone() }
    }

    /// The settings for a connection to a server of one of these kinds.
    pub(super) fn client_settings(
        &self,
        expected: ProcessKinds,
        shared_hosts: SharedHosts,
    ) -> Arc<ClientConfig> {
        let mut settings = self.client().0.clone();
        let verifier = Arc::new(self.server_verifier(expected, shared_hosts));
        settings.dangerous().set_certificate_verifier(verifier);
        Arc::new(settings)
    }

    pub(super) fn warn_about_ignored(&self) {
        for reason in &self.ignored {
            tracing::warn!(%reason, "a certificate is ignored");
        }
    }

    /// True if `before` had an authority that is missing here.
    pub(super) fn lacks_authority_of(&self, before: &Self) -> bool {
        before.authorities.iter().any(|authority| !self.authorities.contains(authority))
    }
}

/// A process keeps its cluster and its kinds until it ends.
fn check_process(
    own: &Certified,
    names: &CertifiedNames,
    previous: Option<&Loaded>,
) -> Result<(), CertificateError> {
    match previous.and_then(|previous| previous.names.as_ref()) {
        Some(used) if !names.includes(used) => {
            let used = format!("{} of the cluster {}", used.processes, used.cluster);
            Err(CertificateError::OtherProcess { path: own.path.clone(), used })
        }
        _ => Ok(()),
    }
}

/// `None` if no certificates of clients are accepted.
fn client_authorities(
    files: &Files,
    ignored: &mut Vec<CertificateError>,
) -> Result<Option<TrustedAuthorities>, CertificateError> {
    match files.authorities(CLIENT_CA, ignored) {
        Ok(authorities) => Ok(Some(authorities)),
        Err(CertificateError::Missing { .. }) => Ok(None),
        Err(
            unusable @ (CertificateError::Expired { .. } | CertificateError::UnsupportedKey { .. }),
        ) => {
            ignored.push(unusable);
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Other processes would refuse a certificate that this process itself does not accept.
fn check_authority(
    files: &Files,
    own: &Certified,
    accepted: &Authorities,
) -> Result<(), CertificateError> {
    let [certificate, intermediates @ ..] = own.key.cert.as_slice() else { return Ok(()) };
    let verified = check_length(intermediates).and_then(|()| {
        accepted.processes.verify_client_cert(certificate, intermediates, UnixTime::now())
    });
    verified.map(|_| ()).map_err(|error| CertificateError::OtherAuthority {
        path: own.path.clone(),
        ca: files.path(CA),
        reason: error.to_string(),
    })
}

fn peer_verifier(
    provider: &Arc<CryptoProvider>,
    authorities: Arc<RootCertStore>,
) -> Arc<dyn ClientCertVerifier> {
    let verifier = WebPkiClientVerifier::builder_with_provider(authorities, Arc::clone(provider));
    verifier.build().expect(NOT_EMPTY)
}

/// A verifier that expects no kind of server yet.
fn server_verifier(
    provider: &Arc<CryptoProvider>,
    authorities: Arc<RootCertStore>,
    own: Option<CertifiedNames>,
) -> ServerVerifier {
    let hosts = WebPkiServerVerifier::builder_with_provider(authorities, Arc::clone(provider));
    let hosts = hosts.build().expect(NOT_EMPTY);
    ServerVerifier { hosts, own, expected: ProcessKinds::NONE, shared_hosts: SharedHosts::new() }
}

fn client_settings(
    provider: &Arc<CryptoProvider>,
    verifier: &ServerVerifier,
    certified: Option<&Certified>,
) -> ClientConfig {
    let settings = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()
        .expect(SUPPORTED)
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier.clone()));
    let mut settings = match certified {
        Some(certified) => {
            let resolver = SingleCertAndKey::from(Arc::clone(&certified.key));
            settings.with_client_cert_resolver(Arc::new(resolver))
        }
        None => settings.with_no_client_auth(),
    };
    settings.alpn_protocols = vec![HTTP_2.to_vec()];
    settings.resumption = Resumption::disabled();
    settings
}

fn server_settings(
    provider: &Arc<CryptoProvider>,
    verifier: Arc<dyn ClientCertVerifier>,
    port: Port,
    shown: Arc<dyn ResolvesServerCert>,
) -> Arc<ServerConfig> {
    let mut settings = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_safe_default_protocol_versions()
        .expect(SUPPORTED)
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(shown);
    settings.alpn_protocols = match port {
        Port::Internal | Port::Applications => vec![HTTP_2.to_vec()],
        Port::Http => vec![HTTP_2.to_vec(), HTTP_1.to_vec()],
    };
    settings.session_storage = Arc::new(NoServerSessionStorage {});
    settings.send_tls13_tickets = 0;
    Arc::new(settings)
}

/// Shows the public certificate to those who connect to a host name.
#[derive(Debug)]
struct PublicCertificate {
    public: Arc<CertifiedKey>,
    node: Arc<CertifiedKey>,
}

impl ResolvesServerCert for PublicCertificate {
    fn resolve(&self, client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // Clients do not send IP addresses (RFC 6066, section 3).
        let shown = if client_hello.server_name().is_some() { &self.public } else { &self.node };
        Some(Arc::clone(shown))
    }
}
