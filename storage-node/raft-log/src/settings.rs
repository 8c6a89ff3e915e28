//! The settings of the Raft log store.

use rangedb_service::settings::Bytes;
use serde::{Deserialize, Serialize};

/// With larger files, purging would be too coarse.
const FILE_BYTES_MAX: u64 = 64 << 20;
const FILE_BYTES_MIN: u64 = 64 << 10;

/// The settings of a node's Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftLogSettings {
    /// The size of one log file, at most 64 MiB.
    pub file_bytes: Bytes,
    /// If the files exceed this size, old ones are purged: entries that are still needed are rewritten, and
    /// replicas that need many old entries truncate their logs. The files may temporarily take one and a half times
    /// as much, and `raft_retain_total` more while a follower lags.
    pub purge_threshold: Bytes,
    /// Writes the files out before they are used. Appends are faster, but one and a half times `purge_threshold` of
    /// disk space is used from the start.
    pub prefill: bool,
    /// The memory for recent entries of all replicas. Default: a share of `memory_limit`.
    pub cache_bytes: Option<Bytes>,
}

impl Default for RaftLogSettings {
    fn default() -> Self {
        Self {
            // Small, because an idle node keeps this much disk space in use.
            file_bytes: Bytes(16 << 20),
            purge_threshold: Bytes(96 << 20),
            prefill: false,
            cache_bytes: None,
        }
    }
}

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftLogSettingsError {
    #[error("raft_log.file_bytes is {0}; set it to 64KiB at least and 64MiB at most")]
    FileBytes(Bytes),
    #[error("raft_log.purge_threshold is {0}; set it to four times raft_log.file_bytes at least")]
    PurgeThreshold(Bytes),
}

impl RaftLogSettings {
    /// The size of the files that are written in turns, and kept for reuse. Entries for absent followers need more.
    pub const fn recycled_bytes(&self) -> u64 {
        (self.purge_threshold.0 / 2).saturating_mul(3)
    }

    pub fn check(&self) -> Result<(), RaftLogSettingsError> {
        if !(FILE_BYTES_MIN..=FILE_BYTES_MAX).contains(&self.file_bytes.0) {
            return Err(RaftLogSettingsError::FileBytes(self.file_bytes));
        }
        if self.purge_threshold.0 / 4 < self.file_bytes.0 {
            return Err(RaftLogSettingsError::PurgeThreshold(self.purge_threshold));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid_and_invalid_settings_are_refused() {
        let settings = RaftLogSettings::default();
        assert_eq!(settings.check(), Ok(()));
        let big = RaftLogSettings { file_bytes: Bytes(65 << 20), ..settings.clone() };
        assert!(matches!(big.check(), Err(RaftLogSettingsError::FileBytes(_))));
        let tight = RaftLogSettings { purge_threshold: Bytes(32 << 20), ..settings };
        assert!(matches!(tight.check(), Err(RaftLogSettingsError::PurgeThreshold(_))));
    }
}
