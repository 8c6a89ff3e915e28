//! Certificate authorities.
//!
//! The name of the cluster is the organisation in the name of every authority.

use super::{certificate_path, key_path, pem};
use crate::support::clock::unix_now;
use crate::support::exit::Failure;
use rangedb_host::SystemRandom;
use rangedb_service::grpc::{SUPPORTED_KEYS, text_file, unsupported_key_kind};
use rangedb_types::Random as _;
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use std::path::Path;
use std::time::Duration;
use x509_parser::pem::Pem;

const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_DAYS: u32 = 3650;
/// Certificates are valid from a moment before now, because clocks differ.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(3600);
const CLUSTER_NAME_BYTES_MAX: usize = 40;

/// A certificate authority with its key.
pub struct Authority {
    pub cluster: String,
    /// Its certificate, as PEM text.
    pub certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

/// Whom a certificate is for.
pub struct Subject {
    /// For people only.
    pub name: String,
    /// The names that servers check.
    pub uris: Vec<String>,
    /// Host names and addresses; none for clients.
    pub hosts: Vec<String>,
}

/// Checks the name of a cluster.
pub fn cluster_name(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if (1..=CLUSTER_NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err(format!("use 1 to {CLUSTER_NAME_BYTES_MAX} letters, digits and hyphens"))
}

pub fn random_cluster_name() -> String {
    format!("cluster-{:06x}", SystemRandom.below(1 << 24))
}

fn failed(error: rcgen::Error) -> Failure {
    Failure::other(format!("cannot create a certificate: {error}"))
}

fn new_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)
}

fn parameters(
    hosts: &[String],
    cluster: &str,
    name: &str,
    days: u32,
) -> Result<CertificateParams, Failure> {
    let mut parameters = CertificateParams::new(hosts).map_err(failed)?;
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_now());
    parameters.not_before = now - CLOCK_TOLERANCE;
    parameters.not_after = now + DAY * days;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::OrganizationName, cluster);
    parameters.distinguished_name.push(DnType::CommonName, name);
    Ok(parameters)
}

/// Creates an authority. Returns its certificate and its key as PEM text.
pub fn create(cluster: &str, name: &str) -> Result<(String, String), Failure> {
    // A unique name, which tells an authority from the one that replaces it.
    let name = format!("RangeDB {name} {:08x}", SystemRandom.below(1 << 32));
    let mut parameters = parameters(&[], cluster, &name, AUTHORITY_DAYS)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = new_key()?;
    let certificate = parameters.self_signed(&key).map_err(failed)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

fn read_key(path: &Path) -> Result<KeyPair, String> {
    let shown = path.display();
    let text =
        text_file::read_pem(path).map_err(|error| format!("cannot read {shown}: {error}"))?;
    KeyPair::from_pem(&text).map_err(|error| {
        let mut sections = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok);
        if let Some(kind) = sections.find_map(|section| unsupported_key_kind(&section.contents)) {
            format!("{shown} has a key of a kind that is not supported: {kind}; use {SUPPORTED_KEYS}")
        } else if ["ENCRYPTED", "BEGIN EC ", "BEGIN RSA "].iter().any(|it| text.contains(it)) {
            format!("{shown} must be in PKCS #8 format, without a passphrase; `openssl pkey` converts it")
        } else {
            format!("{shown} is not a key: {error}")
        }
    })
}

impl Authority {
    /// Reads the key of an authority, and the certificate that belongs to it.
    pub fn load(dir: &Path, name: &str) -> Result<Self, Failure> {
        let (path, key_path) = (certificate_path(dir, name), key_path(dir, name));
        let certificates = pem::read(&path)?;
        let key = read_key(&key_path).map_err(Failure::usage)?;
        let found = certificates.into_iter().find_map(|certificate| {
            let cluster = cluster_of_key(&certificate, key.public_key_raw())?;
            Some((cluster, certificate))
        });
        let Some((cluster, certificate)) = found else {
            let (path, key_path) = (path.display(), key_path.display());
            let message = format!("{path} has no certificate of a cluster for {key_path}");
            return Err(Failure::usage(message));
        };
        let issuer = Issuer::from_ca_cert_pem(&certificate, key).map_err(failed)?;
        Ok(Self { cluster, certificate, issuer })
    }

    /// Creates a key and a certificate for it, both as PEM text.
    pub fn sign(&self, subject: &Subject, days: u32) -> Result<(String, String), Failure> {
        let Subject { name, uris, hosts } = subject;
        let mut parameters = parameters(hosts, &self.cluster, name, days)?;
        for uri in uris {
            let uri = Ia5String::try_from(uri.as_str()).map_err(failed)?;
            parameters.subject_alt_names.push(SanType::URI(uri));
        }
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.use_authority_key_identifier_extension = true;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !hosts.is_empty() {
            parameters.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let key = new_key()?;
        let certificate = parameters.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok((certificate.pem(), key.serialize_pem()))
    }
}

/// The cluster of an authority, if its certificate belongs to this public key.
fn cluster_of_key(certificate: &str, public_key: &[u8]) -> Option<String> {
    pem::parse(certificate, |parsed| {
        let is_own = *parsed.public_key().subject_public_key.data == *public_key;
        let organisation = parsed.subject().iter_organization().next()?.as_str().ok()?;
        (is_own && cluster_name(organisation).is_ok()).then(|| organisation.to_owned())
    })?
}
