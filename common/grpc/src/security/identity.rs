//! Names in certificates: URIs such as `rangedb://CLUSTER/gateway` for processes, and `rangedb://CLUSTER/client/USER`
//! for clients. A client's may also have `rangedb://CLUSTER/issued/UNIX_MS`.
//!
//! Invariant: a certificate with names of several clusters has no valid name.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;

const SCHEME: &str = "rangedb://";
const CLIENT: &str = "client/";
const ISSUED: &str = "issued/";

/// A kind of process. The values are bits of [`ProcessKinds`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessKind {
    Placement = 1,
    StorageNode = 2,
    Gateway = 4,
}

impl ProcessKind {
    const ALL: [Self; 3] = [Self::Placement, Self::StorageNode, Self::Gateway];

    /// The name in certificates.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Placement => "placement",
            Self::StorageNode => "storage-node",
            Self::Gateway => "gateway",
        }
    }
}

impl fmt::Display for ProcessKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A set of kinds of processes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ProcessKinds(u8);

impl ProcessKinds {
    /// No kind at all.
    pub const NONE: Self = Self(0);
    pub const ALL: Self =
        Self::of(ProcessKind::Placement).and(ProcessKind::StorageNode).and(ProcessKind::Gateway);

    pub const fn of(kind: ProcessKind) -> Self {
        Self(kind as u8)
    }

    pub const fn and(self, kind: ProcessKind) -> Self {
        Self(self.0 | kind as u8)
    }

    /// True if both sets have a kind in common.
    pub const fn intersects(self, others: Self) -> bool {
        self.0 & others.0 != 0
    }

    pub const fn contains(self, kind: ProcessKind) -> bool {
        self.intersects(Self::of(kind))
    }

    /// True if no kind of the others is missing here.
    pub const fn includes(self, others: Self) -> bool {
        self.0 & others.0 == others.0
    }
}

impl From<ProcessKind> for ProcessKinds {
    fn from(kind: ProcessKind) -> Self {
        Self::of(kind)
    }
}

impl fmt::Display for ProcessKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let contained = ProcessKind::ALL.into_iter().filter(|kind| self.contains(*kind));
        f.pad(&contained.map(ProcessKind::name).collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Debug for ProcessKinds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProcessKinds({self})")
    }
}

/// Whom a certificate identifies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerIdentity {
    /// A process of the same cluster.
    Process(ProcessKinds),
    /// The name of a user.
    Client(String),
}

/// The common name in a client's certificate that a port's own authority has issued: any text, empty if there is none.
/// It is in the extensions of the client's requests, whose [`ConnectionInfo`] has no `peer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommonName(pub Arc<str>);

/// The other end of a connection. It is in the extensions of every request, over gRPC and HTTP.
#[derive(Clone, Debug, Default)]
pub struct ConnectionInfo {
    pub address: Option<SocketAddr>,
    /// `None` without a certificate.
    pub peer: Option<PeerIdentity>,
    pub is_encrypted: bool,
    /// The Unix time before which the certificate of a client was not issued; 0 without one.
    pub certified_at_ms: u64,
}

/// The names in one certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CertifiedNames {
    pub(super) cluster: String,
    pub(super) processes: ProcessKinds,
    pub(super) client: Option<String>,
    /// Unix time. The start of the validity stands in for a missing name, and may be earlier.
    pub(super) issued_at_ms: u64,
}

impl CertifiedNames {
    /// True if a process with these names can replace one with the others.
    pub(super) fn includes(&self, others: &Self) -> bool {
        self.cluster == others.cluster && self.processes.includes(others.processes)
    }

    /// `None` if the certificate has no names of RangeDB, or those of several clusters.
    pub(super) fn read(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        let uris = names.value.general_names.iter().filter_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix(SCHEME),
            _ => None,
        });
        let mut names = Self::parse(uris)?;
        let valid_from = u64::try_from(certificate.validity().not_before.timestamp()).unwrap_or(0);
        names.issued_at_ms = names.issued_at_ms.max(valid_from.saturating_mul(1000));
        Some(names)
    }

    fn parse<'a>(uris: impl Iterator<Item = &'a str>) -> Option<Self> {
        let mut names = Self::default();
        for uri in uris {
            let (cluster, name) = uri.split_once('/')?;
            if cluster.is_empty() || (!names.cluster.is_empty() && names.cluster != cluster) {
                return None;
            }
            cluster.clone_into(&mut names.cluster);
            if let Some(user) = name.strip_prefix(CLIENT).filter(|user| !user.is_empty()) {
                names.client = Some(user.to_owned());
            }
            if let Some(time) = name.strip_prefix(ISSUED) {
                names.issued_at_ms = time.parse().ok()?;
            }
            // Later releases may have other kinds.
            if let Some(kind) = ProcessKind::ALL.into_iter().find(|kind| kind.name() == name) {
                names.processes = names.processes.and(kind);
            }
        }
        (!names.cluster.is_empty()).then_some(names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_one_cluster_are_read() {
        let parse = |uris: &[&str]| CertifiedNames::parse(uris.iter().copied());
        let names = parse(&["c1/gateway", "c1/placement", "c1/archive"]).unwrap();
        assert_eq!((names.cluster.as_str(), names.client), ("c1", None));
        assert_eq!(names.processes.to_string(), "placement, gateway");
        assert_eq!(parse(&["c1/client/ann"]).unwrap().client.as_deref(), Some("ann"));
        for malformed in [&["c1/gateway", "c2/gateway"][..], &["gateway"], &["/gateway"], &[]] {
            assert_eq!(parse(malformed), None, "{malformed:?}");
        }
    }
}
