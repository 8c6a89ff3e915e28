//! Certificates of test clusters, good ones and others.
//!
//! This module creates certificate authorities, and the folders that `--certs-dir` names. Invariant: a file is replaced
//! as a whole, so a server never reads half of one.

use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Host names of all test servers.
const HOSTS: [&str; 2] = ["localhost", "127.0.0.1"];

/// A certificate and its key in PEM.
#[derive(Clone)]
pub struct Issued {
    pub certificate: String,
    pub key: String,
}

/// A certificate authority.
pub struct Authority {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn new(name: &str) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        let pem = params.self_signed(&key)?.pem();
        Ok(Self { pem, issuer: Issuer::new(params, key) })
    }

    /// Its own certificate.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Issues a certificate for all hosts of tests and these URIs.
    pub fn issue(&self, uris: &[&str]) -> Result<Issued> {
        self.issue_until(uris, date_time_ymd(4000, 1, 1).into())
    }

    /// As [`Self::issue`], but the certificate has expired.
    pub fn issue_expired(&self, uris: &[&str]) -> Result<Issued> {
        self.issue_until(uris, date_time_ymd(2020, 1, 1).into())
    }

    /// As [`Self::issue`], but the certificate expires at this time.
    pub fn issue_until(&self, uris: &[&str], end: SystemTime) -> Result<Issued> {
        let mut params = CertificateParams::new(HOSTS.map(str::to_owned))?;
        params.distinguished_name.push(DnType::CommonName, "test");
        for uri in uris {
            params.subject_alt_names.push(SanType::URI((*uri).try_into()?));
        }
        params.not_after = end.into();
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?.pem();
        Ok(Issued { certificate, key: key.serialize_pem() })
    }
}

/// The certificates of a cluster, in one folder for each kind of process.
pub struct Certificates {
    folder: PathBuf,
    /// The name of the cluster in its certificates.
    cluster: String,
    /// Certifies processes.
    pub processes: Authority,
    /// Certifies clients.
    pub clients: Authority,
}

impl Certificates {
    /// The kinds of processes, as certificates name them.
    pub const KINDS: [&'static str; 3] = ["placement", "storage-node", "gateway"];

    /// Writes the certificates of all kinds of processes below `folder`.
    pub fn create(folder: PathBuf, cluster: &str) -> Result<Self> {
        let processes = Authority::new(&format!("processes of {cluster}"))?;
        let clients = Authority::new(&format!("clients of {cluster}"))?;
        let certificates = Self { folder, cluster: cluster.to_owned(), processes, clients };
        for kind in Self::KINDS {
            let folder = certificates.folder_of(kind);
            fs::create_dir_all(&folder)?;
            replace(&folder.join("client-ca.crt"), certificates.clients.pem())?;
        }
        certificates.trust(&[&certificates.processes])?;
        certificates.certify(&certificates.processes)?;
        Ok(certificates)
    }

    /// The folder of all processes of a kind.
    pub fn folder_of(&self, kind: &str) -> PathBuf {
        self.folder.join(kind)
    }

    /// The name of a process in its certificate.
    pub fn process_uri(&self, kind: &str) -> String {
        format!("rangedb://{}/{kind}", self.cluster)
    }

    /// The name of a client in its certificate.
    pub fn client_uri(&self, user: &str) -> String {
        format!("rangedb://{}/client/{user}", self.cluster)
    }

    /// Lets all processes trust exactly these authorities.
    pub fn trust(&self, authorities: &[&Authority]) -> Result<()> {
        let bundle: String = authorities.iter().map(|authority| authority.pem()).collect();
        Self::KINDS
            .iter()
            .try_for_each(|kind| replace(&self.folder_of(kind).join("ca.crt"), &bundle))
    }

    /// Gives all processes new certificates of an authority.
    pub fn certify(&self, authority: &Authority) -> Result<()> {
        for kind in Self::KINDS {
            let issued = authority.issue(&[&self.process_uri(kind)])?;
            write_pair(&self.folder_of(kind), "node", &issued)?;
        }
        Ok(())
    }

    /// Creates a folder for a client that trusts these authorities and has the given certificate, if any.
    pub fn client_folder(
        &self,
        name: &str,
        authorities: &[&Authority],
        identity: Option<&Issued>,
    ) -> Result<PathBuf> {
        let folder = self.folder.join("clients").join(name);
        fs::create_dir_all(&folder)?;
        let bundle: String = authorities.iter().map(|authority| authority.pem()).collect();
        replace(&folder.join("ca.crt"), &bundle)?;
        if let Some(identity) = identity {
            write_pair(&folder, "client", identity)?;
        }
        Ok(folder)
    }
}

/// Writes `NAME.key` and `NAME.crt`.
pub fn write_pair(folder: &Path, name: &str, issued: &Issued) -> Result<()> {
    replace(&folder.join(format!("{name}.key")), &issued.key)?;
    replace(&folder.join(format!("{name}.crt")), &issued.certificate)
}

/// Replaces a file as a whole. Only its owner can read it.
fn replace(path: &Path, content: &str) -> Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    let new = path.with_extension("new");
    fs::write(&new, content).with_context(|| new.display().to_string())?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o600))?;
    Ok(fs::rename(&new, path)?)
}
