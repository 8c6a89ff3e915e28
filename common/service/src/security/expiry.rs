//! When the credentials expire that this process has loaded, or that its callers have lately used. The metrics and the
//! report for `admin doctor` come from the same list.

pub use rangedb_report::{CredentialExpiry, CredentialKind};

use crate::grpc::{CertificateExpiry, Security};
use parking_lot::Mutex;
use std::sync::Arc;

rangedb_types::metrics! {
    static OWN: IntGauge("rangedb_certificate_expires_seconds"),
        "Unix time at which the first certificate of this process expires";
    static OTHERS: GaugeVec("rangedb_credential_expires_seconds", &["kind"]),
        "Unix time at which the first credential of a link or recent caller expires; infinite without any";
}

/// The values of the label `kind`.
const LABELS: [(CredentialKind, &str); 3] = [
    (CredentialKind::ClientCertificate, "client_certificate"),
    (CredentialKind::ApiKey, "api_key"),
    (CredentialKind::LinkCertificate, "link_certificate"),
];

/// Returns `None` once its owner is gone.
type Lister = Box<dyn Fn() -> Option<Vec<CredentialExpiry>> + Send>;

/// Part of the metrics registry, which all servers of a process share.
static LISTERS: Mutex<Vec<Lister>> = Mutex::new(Vec::new());

/// Reports the certificates of a server or port, and those of its clients, until the process ends.
pub fn report_certificates(security: &Security) {
    let security = security.clone();
    add_lister(Box::new(move || {
        let mut all = of_kind(CredentialKind::OwnCertificate, security.own_expiries());
        all.extend(of_kind(CredentialKind::ClientCertificate, security.client_expiries()));
        Some(all)
    }));
}

/// Reports credentials as long as their owner exists.
pub fn report_credentials<T: Send + Sync + 'static>(
    owner: &Arc<T>,
    list: fn(&T) -> Vec<CredentialExpiry>,
) {
    let owner = Arc::downgrade(owner);
    add_lister(Box::new(move || owner.upgrade().as_deref().map(list)));
}

pub fn of_kind(
    kind: CredentialKind,
    certificates: Vec<CertificateExpiry>,
) -> Vec<CredentialExpiry> {
    let convert = |CertificateExpiry { expires_at, name }: CertificateExpiry| CredentialExpiry {
        expires_at: u64::try_from(expires_at).unwrap_or_default(),
        kind,
        name,
    };
    certificates.into_iter().map(convert).collect()
}

/// All credentials, in the order in which they expire.
pub(crate) fn credentials() -> Vec<CredentialExpiry> {
    let mut all: Vec<_> = LISTERS.lock().iter().filter_map(|list| list()).flatten().collect();
    all.sort();
    all.dedup();
    all
}

fn add_lister(lister: Lister) {
    let mut listers = LISTERS.lock();
    listers.retain(|list| list().is_some());
    listers.push(lister);
}

/// Only a process that reports credentials has these metrics.
pub(crate) fn update_metrics() {
    if LISTERS.lock().is_empty() {
        return;
    }
    let all = credentials();
    let first = |kind: CredentialKind| all.iter().find(|it| it.kind == kind);
    for (kind, label) in LABELS {
        let expires_at = first(kind).map_or(f64::INFINITY, |it| it.expires_at as f64);
        OTHERS.with_label_values(&[label]).set(expires_at);
    }
    if let Some(own) = first(CredentialKind::OwnCertificate) {
        OWN.set(own.expires_at.cast_signed());
    }
}
