//! Certificates and API keys that are about to expire.

use super::Severity::{Critical, Warning};
use super::{DAY_SECONDS, Diagnoses};
use crate::servers::SurveyedServer;
use rangedb_report::{CredentialExpiry, CredentialKind, ProcessReport};
use std::time::{Duration, UNIX_EPOCH};

/// Credentials that expire earlier are reported.
const DAYS_MIN: u64 = 14;
/// The end of the year 9999. Later times cannot be written as dates.
const DATE_SECONDS_MAX: u64 = 253_402_300_799;

/// The words before the name of a credential, and the remedy.
const KINDS: [(CredentialKind, &str, &str); 3] = [
    (
        CredentialKind::ClientCertificate,
        "a certificate of the client",
        "copy a new one over the client's files (docs/operate/security.md)",
    ),
    (
        CredentialKind::ApiKey,
        "the API key",
        "give its programs and links a new key, then run `auth api-key delete` (docs/operate/security.md)",
    ),
    (
        CredentialKind::LinkCertificate,
        "the stored",
        "repeat `admin replication create` with new files (docs/operate/replication.md)",
    ),
];

impl Diagnoses<'_> {
    pub(super) fn check_certificate(&mut self, server: &SurveyedServer, report: &ProcessReport) {
        let gauge = report.gauges.get("rangedb_certificate_expires_seconds");
        let Some(expires_at) = gauge.map(|seconds| *seconds as u64) else { return };
        let severity = match days_left(expires_at, report) {
            0 => Critical,
            1..DAYS_MIN => Warning,
            _ => return,
        };
        let first = report.expiries.iter().find(|it| it.kind == CredentialKind::OwnCertificate);
        let file = first.map_or("it in its --certs-dir", |it| it.name.as_str());
        let problem = format!("a certificate of {server} is valid only until {}", date(expires_at));
        let remedy = format!("replace {file}; no restart is needed (docs/operate/security.md)");
        self.add(severity, "certificate", problem, &remedy);
    }

    /// Names each credential once, however many gateways have seen it.
    pub(super) fn check_used_credentials(&mut self) {
        let (survey, mut expiring) = (self.survey, Vec::<&CredentialExpiry>::new());
        for process in &survey.processes {
            let Ok(report) = &process.report else { continue };
            let all = report.expiries.iter();
            expiring.extend(all.filter(|it| days_left(it.expires_at, report) < DAYS_MIN));
        }
        expiring.sort_unstable();
        expiring.dedup();
        for (kind, what, remedy) in KINDS {
            let sentences = expiring.iter().filter(|it| it.kind == kind).map(|it| {
                format!("{what} {} is valid only until {}", it.name, date(it.expires_at))
            });
            self.add_sentences(Warning, "credential", &sentences.collect::<Vec<_>>(), remedy);
        }
    }
}

const fn days_left(expires_at: u64, report: &ProcessReport) -> u64 {
    expires_at.saturating_sub(report.clock_ms / 1000) / DAY_SECONDS
}

fn date(seconds: u64) -> humantime::Rfc3339Timestamp {
    humantime::format_rfc3339_seconds(
        UNIX_EPOCH + Duration::from_secs(seconds.min(DATE_SECONDS_MAX)),
    )
}
