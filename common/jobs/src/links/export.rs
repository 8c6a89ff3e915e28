//! The record of an export, which the source stores.

use crate::lease::later;
use rangedb_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The longest time for which versions are kept for a link that makes no progress.
pub const HOLD_MAX: Duration = Duration::from_secs(24 * 3_600);
/// A link renews the hold several times within this time.
pub(crate) const HOLD_MIN: Duration = Duration::from_secs(5);

/// The permission for one other cluster to pull a prefix, and the versions that are kept for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    /// Also that of its hold.
    pub id: u64,
    pub name: String,
    pub prefix: Vec<u8>,
    /// Changes when a recovery may have lost writes that the target has received.
    pub history_id: u64,
    /// Empty until a link has used the export.
    pub target_cluster_id: String,
    pub held_version: Timestamp,
    pub hold_expires: Timestamp,
    /// How long each renewal extends the hold.
    pub hold_time: Duration,
    /// Present while a switch makes the prefix read-only: a version above which no key changes; zero until it is known.
    pub frozen: Option<Timestamp>,
    /// The greatest one with which it was frozen or thawed.
    pub switch_id: u64,
    /// Stored before the target gets changes up to it, so a target that is further has writes that this cluster has lost.
    /// Zero in a record from before feature level 3.
    #[serde(default, skip_serializing_if = "is_unknown")]
    pub sent_version: Timestamp,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_unknown(version: &Timestamp) -> bool {
    version.is_zero()
}

impl Export {
    /// True if versions are kept for the link at the oracle's time `now`.
    pub fn is_held(&self, now: Timestamp) -> bool {
        self.hold_expires > now
    }

    /// True if no other cluster than this one has used the export.
    pub fn admits(&self, cluster_id: &str) -> bool {
        self.target_cluster_id.is_empty() || self.target_cluster_id == cluster_id
    }

    /// True if the record tells which versions the target may have received.
    pub const fn records_sent_version(&self) -> bool {
        !self.sent_version.is_zero()
    }

    /// True if a target with this position has versions that were not sent: this cluster has gone back in time.
    pub fn is_behind(&self, received: Timestamp) -> bool {
        self.records_sent_version() && received > self.sent_version
    }

    /// What a target has received that asks for the changes above `after`; zero if that is not certain. Targets of older
    /// releases do not say it. One that begins without a copy asks for a version that was never sent, at or below the one
    /// at which this cluster was `opened` for writes as its former standby.
    pub fn implied_received(&self, after: Timestamp, opened: Option<Timestamp>) -> Timestamp {
        let may_be_start =
            self.target_cluster_id.is_empty() || opened.is_some_and(|opened| after <= opened);
        if may_be_start { Timestamp::ZERO } else { after }
    }

    /// Makes the target's position void, because this cluster may have lost writes that it has sent.
    pub(crate) fn interrupt(&mut self, history_id: u64) {
        self.history_id = history_id;
        // A switch must not end without a copy.
        self.frozen = self.frozen.map(|_| Timestamp::ZERO);
    }

    pub(crate) fn hold(&mut self, version: Timestamp, now: Timestamp) {
        self.held_version = version;
        self.hold_expires = later(now, self.hold_time);
    }
}
