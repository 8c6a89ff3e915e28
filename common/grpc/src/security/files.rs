//! Reads the files with certificates. Each error says what is wrong with a file, and what to do.

use super::identity::{CertifiedNames, ProcessKinds};
use super::key_kind::{self, RSA_CHECKING_BITS_MAX, RSA_SIGNING_BITS_MAX, SUPPORTED_KEYS};
use super::used::CertificateExpiry;
use crate::text_file;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{Error, RootCertStore};
use x509_parser::time::ASN1Time;
use x509_parser::x509::X509Version;

pub(super) const CA: &str = "ca.crt";
pub(super) const CLIENT_CA: &str = "client-ca.crt";
/// Files with a certificate and its key, without their endings.
pub(super) const NODE: &str = "node";
pub(super) const CLIENT: &str = "client";
pub(super) const PUBLIC: &str = "public";

/// Why certificates cannot be used, in one line that says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    #[error("{path} is missing; `rangedb-cli cert` creates certificates, or correct --certs-dir")]
    Missing { path: String },
    #[error("cannot read {path}: {reason}")]
    Unreadable { path: String, reason: ErrorKind },
    #[error("cannot read {path}: {why}")]
    NotText { path: String, why: String },
    #[error("{path} contains no valid {what} in PEM format; create it again, or copy it again")]
    Malformed { path: String, what: &'static str },
    #[error(
        "{path} is binary (DER or PKCS #12); convert it to PEM format, for example with openssl"
    )]
    Binary { path: String },
    #[error(
        "{path} is encrypted with a passphrase; decrypt it with `openssl pkey -in FILE -out NEW_FILE`"
    )]
    Encrypted { path: String },
    #[error("{path} has a key of a kind that is not supported: {kind}; use {SUPPORTED_KEYS}")]
    UnsupportedKey { path: String, kind: String },
    #[error("{key} is not the key of {certificate}; copy both files of the same certificate")]
    OtherKey { certificate: String, key: String },
    #[error(
        "{path} has expired: it was valid until {until}, and the clock of this machine shows {now}; create a new one, \
         or correct the clock"
    )]
    Expired { path: String, until: String, now: String },
    #[error(
        "{path} is not valid yet: it is valid from {from}, and the clock of this machine shows {now}; correct the clock"
    )]
    NotYetValid { path: String, from: String, now: String },
    #[error(
        "{path} does not name a process of a cluster; create it with `rangedb-cli cert create-node`"
    )]
    NoName { path: String },
    #[error("{path} contains a certificate that is not one of an authority; copy the right file")]
    NoAuthority { path: String },
    #[error(
        "{path} is not for {used}, as the certificate in use is; copy the right one, or restart the process if it has \
         changed"
    )]
    OtherProcess { path: String, used: String },
    #[error(
        "{path} is not accepted by the authorities in {ca} ({reason}); copy both of one cluster"
    )]
    OtherAuthority { path: String, ca: String, reason: String },
}

/// The files of a port that does not use the cluster's certificates, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortFiles {
    /// The port's certificate, followed by those of intermediate authorities.
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// Every client needs a certificate of one of these authorities. `None`: no client is asked for one.
    pub client_authorities: Option<PathBuf>,
}

/// The content of a file, or why it has none.
type Content = Result<Vec<u8>, ErrorKind>;

/// The content of all files in a folder.
#[derive(PartialEq, Eq)]
pub(super) struct Files {
    folder: PathBuf,
    /// The files of a port, under the names of those that they replace.
    given: Vec<(String, PathBuf)>,
    contents: Vec<(String, Content)>,
}

/// The authorities of a file.
pub(super) struct TrustedAuthorities {
    pub(super) certificates: Vec<CertificateDer<'static>>,
    pub(super) roots: Arc<RootCertStore>,
    /// That of the last authority. The others are being replaced.
    pub(super) expiry: CertificateExpiry,
}

/// A certificate with its key.
#[derive(Clone)]
pub(super) struct Certified {
    pub(super) path: String,
    pub(super) key: Arc<CertifiedKey>,
    pub(super) names: Option<CertifiedNames>,
    valid_until: ASN1Time,
}

impl Files {
    /// Reads the files that exist. `own` are the names of this process's certificates.
    pub(super) fn read(folder: &Path, own: &[&str]) -> Self {
        let pairs = own.iter().flat_map(|name| [certificate_file(name), key_file(name)]);
        let names = [CA.to_owned(), CLIENT_CA.to_owned()].into_iter().chain(pairs);
        let read = |name: String| {
            let content = text_file::read_bytes(&text_file::find(folder, &name));
            let content = content.map_err(|error| error.kind());
            (name, content)
        };
        Self { folder: folder.to_owned(), given: Vec::new(), contents: names.map(read).collect() }
    }

    /// Reads the files of a port as [`PUBLIC`] and [`CLIENT_CA`].
    pub(super) fn of_port(port: &PortFiles) -> Self {
        let PortFiles { certificate, key, client_authorities } = port.clone();
        let mut given = vec![(certificate_file(PUBLIC), certificate), (key_file(PUBLIC), key)];
        given.extend(client_authorities.map(|path| (CLIENT_CA.to_owned(), path)));
        let read = |(name, path): &(String, PathBuf)| {
            (name.clone(), text_file::read_bytes(path).map_err(|error| error.kind()))
        };
        Self { folder: PathBuf::new(), contents: given.iter().map(read).collect(), given }
    }

    /// The files of a client, from their contents. An empty one does not exist.
    pub(super) fn of_client_texts(ca: &str, certificate: &str, key: &str) -> Self {
        let names = [CA.to_owned(), certificate_file(CLIENT), key_file(CLIENT)];
        let texts = names.into_iter().zip([ca, certificate, key]).filter(|it| !it.1.is_empty());
        let contents = texts.map(|(name, text)| (name, Ok(text.as_bytes().to_vec()))).collect();
        Self { folder: PathBuf::new(), given: Vec::new(), contents }
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.find(name).display().to_string()
    }

    fn find(&self, name: &str) -> PathBuf {
        let given = self.given.iter().find(|(file, _)| file == name);
        given.map_or_else(|| text_file::find(&self.folder, name), |(_, path)| path.clone())
    }

    /// True if the certificate or its key exists.
    pub(super) fn has_pair(&self, name: &str) -> bool {
        [certificate_file(name), key_file(name)].iter().any(|file| self.exists(file))
    }

    fn exists(&self, name: &str) -> bool {
        !matches!(self.content(name), Err(ErrorKind::NotFound))
    }

    fn content(&self, name: &str) -> Result<&[u8], ErrorKind> {
        match self.contents.iter().find(|(file, _)| file == name) {
            Some((_, Ok(content))) => Ok(content),
            Some((_, Err(reason))) => Err(*reason),
            None => Err(ErrorKind::NotFound),
        }
    }

    fn pem(&self, name: &str) -> Result<String, CertificateError> {
        let path = || self.path(name);
        let bytes = self.content(name).map_err(|reason| match reason {
            ErrorKind::NotFound if self.given.is_empty() => {
                CertificateError::Missing { path: path() }
            }
            _ => CertificateError::Unreadable { path: path(), reason },
        })?;
        text_file::decode_pem(bytes).map_err(|error| match bytes.first() {
            // DER begins with the tag of a sequence.
            Some(0x30) => CertificateError::Binary { path: path() },
            _ => CertificateError::NotText { path: path(), why: error.to_string() },
        })
    }

    fn private_key(&self, name: &str) -> Result<PrivateKeyDer<'static>, CertificateError> {
        let text = self.pem(name)?;
        PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
            if text.contains("BEGIN ENCRYPTED") || text.contains("Proc-Type: 4,ENCRYPTED") {
                CertificateError::Encrypted { path: self.path(name) }
            } else {
                self.malformed(name, "private key")
            }
        })
    }

    fn malformed(&self, name: &str, what: &'static str) -> CertificateError {
        CertificateError::Malformed { path: self.path(name), what }
    }

    /// All certificates of a file.
    pub(super) fn certificates(
        &self,
        name: &str,
    ) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let text = self.pem(name)?;
        let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
        let certificates = read.unwrap_or_default();
        if certificates.is_empty() || certificates.iter().any(|it| validity(it).is_none()) {
            return Err(self.malformed(name, "certificate"));
        }
        Ok(certificates)
    }

    /// The authorities of a file. If some of them have expired, they are left out, and `ignored` tells of it. At least
    /// one has a key of a supported kind.
    pub(super) fn authorities(
        &self,
        name: &str,
        ignored: &mut Vec<CertificateError>,
    ) -> Result<TrustedAuthorities, CertificateError> {
        let no_authority = || CertificateError::NoAuthority { path: self.path(name) };
        let (mut certificates, mut roots) = (Vec::new(), RootCertStore::empty());
        let (now, mut expired) = (ASN1Time::now(), None);
        for certificate in self.certificates(name)? {
            if !is_authority(&certificate) {
                return Err(no_authority());
            }
            match validity(&certificate) {
                Some((_, until)) if now > until => {
                    let (until, now) = (until.to_string(), now.to_string());
                    expired = Some(CertificateError::Expired { path: self.path(name), until, now });
                }
                _ => {
                    roots.add(certificate.clone()).map_err(|_| no_authority())?;
                    certificates.push(certificate);
                }
            }
        }
        let unsupported =
            |it: &CertificateDer<'_>| key_kind::unsupported_in(it, RSA_CHECKING_BITS_MAX);
        let kinds: Option<Vec<String>> = certificates.iter().map(unsupported).collect();
        if let Some(kind) = kinds.and_then(|mut kinds| kinds.pop()) {
            return Err(CertificateError::UnsupportedKey { path: self.path(name), kind });
        }
        match expired {
            Some(error) if certificates.is_empty() => Err(error),
            expired => {
                ignored.extend(expired);
                let last = certificates.iter().map(expires_at).max().unwrap_or_default();
                let expiry = CertificateExpiry { expires_at: last, name: self.path(name) };
                Ok(TrustedAuthorities { certificates, roots: Arc::new(roots), expiry })
            }
        }
    }

    /// A certificate that is valid now, with its key.
    pub(super) fn certified(
        &self,
        name: &str,
        provider: &CryptoProvider,
    ) -> Result<Certified, CertificateError> {
        let (certificate, key) = (certificate_file(name), key_file(name));
        let path = self.path(&certificate);
        let chain = self.certificates(&certificate)?;
        let private = self.private_key(&key)?;
        let (from, until) =
            validity(&chain[0]).ok_or_else(|| self.malformed(&certificate, "certificate"))?;
        let now = ASN1Time::now();
        if now > until {
            let (until, now) = (until.to_string(), now.to_string());
            return Err(CertificateError::Expired { path, until, now });
        }
        if now < from {
            let (from, now) = (from.to_string(), now.to_string());
            return Err(CertificateError::NotYetValid { path, from, now });
        }
        let names = CertifiedNames::read(&chain[0]);
        let unsupported = key_kind::unsupported_key_kind(private.secret_der())
            .or_else(|| key_kind::unsupported_in(&chain[0], RSA_SIGNING_BITS_MAX));
        let certified =
            CertifiedKey::from_der(chain, private, provider).map_err(|error| match error {
                Error::InconsistentKeys(_) => {
                    CertificateError::OtherKey { certificate: path.clone(), key: self.path(&key) }
                }
                Error::InvalidCertificate(_) => {
                    self.malformed(&certificate, "certificate of X.509 version 3")
                }
                _ => match unsupported {
                    Some(kind) => CertificateError::UnsupportedKey { path: self.path(&key), kind },
                    None => self.malformed(&key, "private key"),
                },
            })?;
        Ok(Certified { path, key: Arc::new(certified), names, valid_until: until })
    }

    /// Logs if other users of this machine can read a key.
    pub(super) fn warn_about_permissions(&self) {
        use std::os::unix::fs::PermissionsExt as _;
        const OTHERS_MAY_READ: u32 = 0o004;
        for (name, _) in self.contents.iter().filter(|(name, _)| name.ends_with(".key")) {
            let path = self.find(name);
            let mode = std::fs::metadata(&path).map(|file| file.permissions().mode());
            if mode.is_ok_and(|mode| mode & OTHERS_MAY_READ != 0) {
                let path = path.display();
                tracing::warn!(%path, "every user of this machine can read this key; run chmod 600");
            }
        }
    }
}

impl Certified {
    /// That of the first certificate of the chain to expire. Chains may carry expired ones that no peer needs.
    pub(super) fn expiry(&self) -> CertificateExpiry {
        let now = ASN1Time::now().timestamp();
        let chain = self.key.cert.iter().map(expires_at).filter(|at| *at > now);
        let first = chain.fold(self.valid_until.timestamp(), i64::min);
        CertificateExpiry { expires_at: first, name: self.path.clone() }
    }

    /// Fails if the certificate has expired since it was loaded.
    pub(super) fn check_expiry(&self) -> Result<(), CertificateError> {
        let now = ASN1Time::now();
        if now < self.valid_until {
            return Ok(());
        }
        let (until, now) = (self.valid_until.to_string(), now.to_string());
        Err(CertificateError::Expired { path: self.path.clone(), until, now })
    }

    /// The names in the certificate, if it identifies a process.
    pub(super) fn process_names(&self) -> Result<CertifiedNames, CertificateError> {
        let names = self.names.clone().filter(|names| names.processes != ProcessKinds::NONE);
        names.ok_or_else(|| CertificateError::NoName { path: self.path.clone() })
    }
}

/// Unix time in seconds at which a certificate expires.
pub(super) fn expires_at(certificate: &CertificateDer<'_>) -> i64 {
    validity(certificate).map_or(0, |(_, until)| until.timestamp())
}

fn certificate_file(name: &str) -> String {
    format!("{name}.crt")
}

fn key_file(name: &str) -> String {
    format!("{name}.key")
}

/// X.509 version 1 has no mark for authorities, so one that is its own issuer counts.
fn is_authority(certificate: &CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(certificate).is_ok_and(|(_, it)| {
        it.is_ca()
            || (it.version() == X509Version::V1 && it.subject().as_raw() == it.issuer().as_raw())
    })
}

/// The times between which a certificate is valid; `None` if it is malformed.
fn validity(certificate: &CertificateDer<'_>) -> Option<(ASN1Time, ASN1Time)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let validity = certificate.validity();
    Some((validity.not_before, validity.not_after))
}
