//! The rules about version holds. Invariant: no release is advised for a hold that a recovery, a backup or replication
//! needs, because the versions that it keeps may exist nowhere else.

use super::Severity::{Note, Warning};
use super::{DAY_SECONDS, Diagnoses};
use crate::survey::ClusterFacts;
use rangedb_proto::v1::VersionHold;
use rangedb_types::Timestamp;
use std::time::{Duration, UNIX_EPOCH};

/// The purposes that placement gives the holds of recoveries.
const RECOVERY_PURPOSES: [&str; 2] = ["rewind after a recovery", "recovery of placement"];

/// How a hold can end, and what that gives up. Placement's own holds are recognised by their purposes.
pub fn hold_advice(hold_id: u64, purpose: &str) -> String {
    match purpose.split_once(' ') {
        _ if RECOVERY_PURPOSES.contains(&purpose) => {
            "it expires by itself; until then the keys can be rewound to a consistent version (docs/operate/recovery.md)".to_owned()
        }
        Some(("job", _)) => {
            "a backup, restore or rewind may still need these versions: see `admin backup status`, and let the job finish".to_owned()
        }
        Some(("export" | "link", _)) => {
            "replication may still need these versions: see `admin replication status`, and let the link catch up".to_owned()
        }
        _ => format!("if nobody needs these versions, `admin holds release {hold_id}` ends it"),
    }
}

impl Diagnoses<'_> {
    pub(super) fn check_holds(&mut self, cluster: &ClusterFacts) {
        for VersionHold { hold_id, version, purpose, .. } in &cluster.holds {
            let advice = hold_advice(*hold_id, purpose);
            // It may begin at the first version, so its age says nothing.
            if RECOVERY_PURPOSES.contains(&purpose.as_str()) {
                let problem =
                    format!("after a recovery, hold {hold_id} keeps old versions on disk");
                self.add(Note, "recovery_hold", problem, &advice);
                continue;
            }
            let since = UNIX_EPOCH + Duration::from_millis(Timestamp(*version).physical_ms());
            let age_seconds = self.survey.taken.duration_since(since).unwrap_or_default().as_secs();
            if age_seconds > DAY_SECONDS {
                let hours = age_seconds / 3600;
                let problem =
                    format!("hold {hold_id} keeps all versions of the last {hours} hours on disk");
                let remedy = format!("`admin holds list` shows its purpose; {advice}");
                self.add(Warning, "old_hold", problem, &remedy);
            }
        }
    }
}
