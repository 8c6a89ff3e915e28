//! Settings of snapshots.

use rangedb_service::settings::{Bytes, Period};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// With less bandwidth, a chunk could take longer than `stall_timeout`.
const BANDWIDTH_MIN: u64 = 1 << 20;

/// How snapshots are sent and received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SnapshotSettings {
    /// Bandwidth in bytes per second for all snapshots that this node sends.
    pub bandwidth: Bytes,
    /// Maximum number of snapshots that are sent at the same time.
    pub sends_max: usize,
    /// Maximum number of snapshots that are received at the same time.
    pub receives_max: usize,
    /// A transfer is aborted if the peer accepts or sends nothing for this long.
    pub stall_timeout: Period,
    /// Maximum time for the peer to install 512 MiB of a snapshot.
    pub receipt_timeout: Period,
    /// Snapshots are rejected if the disk has less free space than this.
    pub disk_reserve: Bytes,
}

impl Default for SnapshotSettings {
    fn default() -> Self {
        Self {
            bandwidth: Bytes(100 << 20),
            sends_max: 2,
            receives_max: 2,
            stall_timeout: Period(Duration::from_secs(20)),
            receipt_timeout: Period(Duration::from_secs(120)),
            disk_reserve: Bytes(256 << 20),
        }
    }
}

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotSettingsError {
    #[error("snapshots.bandwidth is {0} a second; set it to 1MiB at least")]
    Bandwidth(Bytes),
    #[error("snapshots.sends_max and snapshots.receives_max must be 1 at least")]
    Concurrency,
}

impl SnapshotSettings {
    pub fn check(&self) -> Result<(), SnapshotSettingsError> {
        if self.bandwidth.0 < BANDWIDTH_MIN {
            return Err(SnapshotSettingsError::Bandwidth(self.bandwidth));
        }
        if self.sends_max == 0 || self.receives_max == 0 {
            return Err(SnapshotSettingsError::Concurrency);
        }
        Ok(())
    }
}
