//! The position of a link: the value of `_/replication/<id>`, which every write of the link replaces in its transaction.

use rangedb_types::Timestamp;
use serde::{Deserialize, Serialize};

/// What a link has applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Random, so that no two transactions store the same value.
    pub nonce: u64,
    /// The number of the copy with which these keys began. The greatest number marks a link that is removed.
    pub copy: u64,
    /// That of the export at that time.
    pub history_id: u64,
    /// The version of the source that is being copied, or up to which all changes are applied.
    pub version: Timestamp,
    pub phase: Phase,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Copying(CopyProgress),
    Following,
    /// Writes are compared with those of this cluster above `sent_after`.
    TwoWay {
        sent_after: Timestamp,
    },
    /// No write of the link follows, and none is above `local_version`.
    Ended {
        local_version: Timestamp,
    },
}

/// How far a copy has come.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyProgress {
    /// All keys below this one are copied.
    pub next_key: Vec<u8>,
    pub keys: u64,
    pub bytes: u64,
    /// An estimate.
    pub total_bytes: u64,
    /// The last version of this cluster before keys were replaced; zero: there were none.
    pub replaced_version: Timestamp,
}

impl Position {
    /// The position of a link that is being removed.
    pub const fn removed(local_version: Timestamp) -> Self {
        let phase = Phase::Ended { local_version };
        Self { nonce: 0, copy: u64::MAX, history_id: 0, version: Timestamp::ZERO, phase }
    }

    pub const fn is_removed(&self) -> bool {
        self.copy == u64::MAX
    }

    /// The version of the source that the keys show, if the copy with this number has ended.
    pub const fn source_version(&self, copy: u64) -> Option<Timestamp> {
        if self.copy == copy && !matches!(self.phase, Phase::Copying(_)) {
            Some(self.version)
        } else {
            None
        }
    }
}
