//! Which certificates of other processes and of clients are accepted.
//!
//! Invariants: only certificates of the processes' own authority prove that the peer is a process; both ends of a
//! connection belong to the same cluster; long chains are refused before any signature is verified.

use super::identity::{CertifiedNames, PeerIdentity, ProcessKinds};
use std::net::IpAddr;
use std::sync::Arc;
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};

/// Maximum number of intermediate certificates. Verification tries them in all orders, so many would keep a processor
/// busy for minutes, before the peer has proved anything.
const INTERMEDIATES_MAX: usize = 3;

/// The certificate is valid, but not for this purpose.
const WRONG_NAME: Error =
    Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);

/// Why a certificate that is valid is not accepted.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("the certificate has too many intermediate certificates: {0}")]
    LongChain(usize),
    #[error(
        "the certificate of the server is for: {found}, expected: {expected}; check the address"
    )]
    OtherKind { found: ProcessKinds, expected: ProcessKinds },
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        Self::Other(OtherError(Arc::new(refusal)))
    }
}

/// Refuses a certificate chain that is too long. Must be called before the chain is verified.
pub(super) fn check_length(intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
    match intermediates.len() {
        0..=INTERMEDIATES_MAX => Ok(()),
        length => Err(Refusal::LongChain(length).into()),
    }
}

/// The authorities that a server accepts.
#[derive(Debug)]
pub(super) struct Authorities {
    /// The name of the server's cluster.
    pub(super) cluster: String,
    /// Accepts certificates of processes.
    pub(super) processes: Arc<dyn ClientCertVerifier>,
    /// Accepts certificates of clients; `None` if there are none.
    pub(super) clients: Option<Arc<dyn ClientCertVerifier>>,
}

impl Authorities {
    /// Returns whom a certificate identifies. Fails if no authority signed the certificate, if it is not valid now or
    /// has no name of this cluster, or if the chain is too long.
    pub(super) fn identify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<PeerIdentity, Error> {
        check_length(intermediates)?;
        let now = UnixTime::now();
        let names = CertifiedNames::read(certificate).filter(|it| it.cluster == self.cluster);
        let Err(error) = self.processes.verify_client_cert(certificate, intermediates, now) else {
            let processes = names.map(|names| names.processes).unwrap_or_default();
            let is_process = processes != ProcessKinds::NONE;
            return is_process.then_some(PeerIdentity::Process(processes)).ok_or(WRONG_NAME);
        };
        let clients = self.clients.as_ref().ok_or(error)?;
        clients.verify_client_cert(certificate, intermediates, now)?;
        names.and_then(|names| names.client).map(PeerIdentity::Client).ok_or(WRONG_NAME)
    }
}

/// Checks the certificates of those who connect to a server.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    pub(super) authorities: Arc<Authorities>,
    /// Others than processes cannot connect.
    pub(super) is_internal: bool,
    /// The names of the authorities. Browsers offer certificates of these only.
    pub(super) hints: Vec<DistinguishedName>,
}

impl ClientCertVerifier for PeerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_internal
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.authorities.identify(end_entity, intermediates)? {
            PeerIdentity::Client(_) if self.is_internal => Err(WRONG_NAME),
            PeerIdentity::Client(_) | PeerIdentity::Process(_) => {
                Ok(ClientCertVerified::assertion())
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.processes.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.processes.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.processes.supported_verify_schemes()
    }
}

/// Hosts that stand for several servers, such as the name of a service (`Security::with_shared_hosts`).
pub(super) type SharedHosts = Vec<ServerName<'static>>;

fn is_loopback(host: &ServerName<'_>) -> bool {
    let host = host.to_str();
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|it| it.is_loopback())
}

/// Checks the certificates of servers.
#[derive(Clone, Debug)]
pub(super) struct ServerVerifier {
    /// Checks the authority, the validity and the host name.
    pub(super) hosts: Arc<WebPkiServerVerifier>,
    /// The names in the certificate of this process or client.
    pub(super) own: Option<CertifiedNames>,
    /// The server must be a process of one of these kinds.
    pub(super) expected: ProcessKinds,
    /// A process that is called by an IP address may be certified for one of these instead.
    pub(super) shared_hosts: SharedHosts,
}

impl ServerVerifier {
    /// Processes connect only to processes of their cluster. Clients also connect to gateways whose certificate comes
    /// from a public authority, which cannot contain our names.
    fn check_names(&self, server: Option<&CertifiedNames>) -> Result<(), Error> {
        let own = self.own.as_ref();
        let Some(server) = server else {
            let is_process = own.is_some_and(|own| own.processes != ProcessKinds::NONE);
            return if is_process { Err(WRONG_NAME) } else { Ok(()) };
        };
        if own.is_some_and(|own| own.cluster != server.cluster) {
            return Err(WRONG_NAME);
        }
        let (found, expected) = (server.processes, self.expected);
        if found.intersects(expected) {
            return Ok(());
        }
        Err(Refusal::OtherKind { found, expected }.into())
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_length(intermediates)?;
        let verify = |host: &ServerName<'_>| {
            self.hosts.verify_server_cert(end_entity, intermediates, host, ocsp_response, now)
        };
        let names = CertifiedNames::read(end_entity);
        let may_share = names.is_some() && matches!(server_name, ServerName::IpAddress(_));
        let verified = match verify(server_name) {
            Err(error) if may_share => {
                // The servers of any cluster may be certified for loopback. Only an own certificate tells them apart.
                let mut hosts = self
                    .shared_hosts
                    .iter()
                    .filter(|host| self.own.is_some() || !is_loopback(host));
                hosts.find_map(|host| verify(host).ok()).ok_or(error)?
            }
            verified => verified?,
        };
        self.check_names(names.as_ref()).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.hosts.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.hosts.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.hosts.supported_verify_schemes()
    }
}
