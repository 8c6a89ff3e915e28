//! The certificates with which clients have connected, so that their expiry can be reported.
//!
//! A certificate counts while it has a connection, and for [`USED_LATELY`] afterwards. That time is cut short when its
//! owner shows a newer one, unless the old one connects again: then a second machine still has it.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Credentials are reported for this long after their last use, which covers a job that runs once a day.
pub const USED_LATELY: Duration = Duration::from_secs(25 * 60 * 60);
/// Of more certificates, those that expire last are forgotten.
const CERTIFICATES_MAX: usize = 1024;

/// When a certificate expires.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CertificateExpiry {
    /// Unix time in seconds.
    pub expires_at: i64,
    /// Its file, or the name of the client that has shown it.
    pub name: String,
}

#[derive(Default)]
pub(super) struct UsedCertificates(Mutex<BTreeMap<CertificateExpiry, UsedCertificate>>);

struct UsedCertificate {
    /// Each open connection has a reference.
    closed_at: Arc<Mutex<Instant>>,
    is_renewed: bool,
}

/// Is kept as long as a connection is open.
pub(super) struct CertificateUse(Arc<Mutex<Instant>>);

impl Drop for CertificateUse {
    fn drop(&mut self) {
        *self.0.lock() = Instant::now();
    }
}

impl UsedCertificate {
    fn counts(&self) -> bool {
        let is_connected = Arc::strong_count(&self.closed_at) > 1;
        is_connected || (!self.is_renewed && self.closed_at.lock().elapsed() < USED_LATELY)
    }
}

impl UsedCertificates {
    pub(super) fn begin_use(&self, shown: CertificateExpiry) -> CertificateUse {
        let mut all = self.0.lock();
        if let Some(known) = all.get_mut(&shown) {
            known.is_renewed = false;
            return CertificateUse(Arc::clone(&known.closed_at));
        }
        all.retain(|other, used| {
            used.is_renewed |= other.name == shown.name && other.expires_at < shown.expires_at;
            used.counts()
        });
        let closed_at = Arc::new(Mutex::new(Instant::now()));
        all.insert(shown, UsedCertificate { closed_at: Arc::clone(&closed_at), is_renewed: false });
        if all.len() > CERTIFICATES_MAX {
            all.pop_last();
        }
        CertificateUse(closed_at)
    }

    pub(super) fn list(&self) -> Vec<CertificateExpiry> {
        let all = self.0.lock();
        all.iter().filter(|(_, used)| used.counts()).map(|(shown, _)| shown.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    fn of_ann(expires_at: i64) -> CertificateExpiry {
        CertificateExpiry { expires_at, name: "ann".to_owned() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_certificate_counts_until_a_day_after_its_last_connection() {
        let used = UsedCertificates::default();
        let connection = used.begin_use(of_ann(1));
        advance(USED_LATELY * 300).await;
        assert_eq!(used.list(), [of_ann(1)]);
        drop(connection);
        advance(USED_LATELY / 2).await;
        assert_eq!(used.list(), [of_ann(1)]);
        advance(USED_LATELY).await;
        assert!(used.list().is_empty());
    }

    #[tokio::test]
    async fn a_renewed_certificate_counts_only_while_a_machine_still_has_it() {
        let used = UsedCertificates::default();
        let connections = [1, 2].map(|at| used.begin_use(of_ann(at)));
        assert_eq!(used.list(), [of_ann(1), of_ann(2)]);
        drop(connections);
        assert_eq!(used.list(), [of_ann(2)]);
        drop([1, 2].map(|at| used.begin_use(of_ann(at))));
        assert_eq!(used.list(), [of_ann(1), of_ann(2)]);
    }
}
