//! The record of a link, which the target stores.

use crate::lease::Lease;
use crate::links::position::Position;
use rangedb_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A link as placement stores it. What it has applied is decided by its [`Position`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Also that of its hold. It is never used again.
    pub id: u64,
    pub name: String,
    pub prefix: Vec<u8>,
    pub source: Source,
    pub start: Start,
    pub state: LinkState,
    pub direction: Direction,
    pub is_paused: bool,
    /// Grows with each copy that is requested. A position with another number is void.
    pub copy: u64,
    /// When the link was created, its last copy was requested, or its prefix was opened for both sides.
    pub since: Timestamp,
    /// Counts the changes by administrators. Each ends the lease.
    pub generation: u64,
    /// A promotion that belongs to a switch is accepted only with this number.
    pub switch_id: u64,
    pub lease: Lease,
    pub progress: LinkProgress,
    /// The copies that have ended, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<CopyTime>,
}

/// Between these versions of the target, its keys were no state of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyTime {
    pub began: Timestamp,
    pub ended: Timestamp,
}

/// How a link gets its first position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    /// By a copy into a prefix without keys.
    Empty,
    /// By a copy that replaces the keys.
    Overwrite,
    /// At the end of a switch. The source was promoted with the keys that this cluster had at `received`.
    Switch { version: Timestamp, history_id: u64, received: Timestamp },
    /// The source is a standby of this cluster, and both will be written.
    TwoWay { version: Timestamp, history_id: u64 },
}

/// The cluster from which a link pulls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub cluster_id: String,
    pub endpoints: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LinkState {
    /// The prefix is closed.
    Copying,
    Following,
    /// The link cannot go on. The keys are those of one version of the source.
    NeedsResync,
    /// A recovery of this cluster, or an outdated data folder, may have lost keys or the position. A standby is closed.
    Damaged,
    /// The promotion cannot be abandoned any more, and the prefix is still read-only.
    Promoting,
    /// All writes of the link are at or below `local_version`, and all later writes above.
    Promoted {
        local_version: Timestamp,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    OneWay,
    /// Still one-way, until the other cluster has its two-way link.
    Joining,
    /// Writes of applications at or below `sent_after` are not sent to the other cluster.
    TwoWay {
        sent_after: Timestamp,
    },
}

/// What administrators see of a link. It may be a second behind the position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkProgress {
    /// The version of the source that the keys show; zero during a copy.
    pub source_version: Timestamp,
    pub copied_keys: u64,
    pub copied_bytes: u64,
    /// An estimate.
    pub total_bytes: u64,
    /// The last version before a copy replaced keys; zero: it replaces none.
    pub replaced_version: Timestamp,
    /// Empty while the link advances.
    pub error: String,
}

impl Link {
    /// True if a gateway should execute it.
    pub const fn is_running(&self) -> bool {
        !self.is_paused && matches!(self.state, LinkState::Copying | LinkState::Following)
    }

    pub const fn is_promoted(&self) -> bool {
        matches!(self.state, LinkState::Promoted { .. })
    }

    pub const fn is_two_way(&self) -> bool {
        matches!(self.direction, Direction::TwoWay { .. })
    }

    /// True if applications cannot write its prefix.
    pub const fn is_standby(&self) -> bool {
        !self.is_promoted() && !self.is_two_way()
    }

    /// The prefix that applications cannot read either, because its keys may be no state of the source.
    pub fn closed_prefix(&self) -> Option<&[u8]> {
        let is_torn = matches!(self.state, LinkState::Copying | LinkState::Damaged);
        (is_torn && self.is_standby()).then_some(&self.prefix[..])
    }

    /// How far the keys are behind the source at the oracle's time `now`; during a copy, its duration.
    pub const fn lag(&self, now: Timestamp) -> Duration {
        match self.progress.source_version {
            _ if self.is_promoted() => Duration::ZERO,
            version if version.is_zero() => now.since(self.since),
            version => now.since(version),
        }
    }

    /// The oldest version of this cluster that the link needs. A copy keeps the keys that it replaces. A two-way link
    /// keeps deletions until no older write can arrive.
    pub fn held_version(&self, now: Timestamp) -> Option<Timestamp> {
        match self.state {
            LinkState::Copying => (self.start == Start::Overwrite).then_some(self.since),
            LinkState::Following if self.is_two_way() => {
                Some(self.progress.source_version.max(self.since).min(now))
            }
            _ => None,
        }
    }

    /// The changes of its prefix up to this version are not those of applications, so a two-way reader does not get them.
    pub const fn sends_after(&self) -> Timestamp {
        match (self.direction, self.state) {
            (Direction::TwoWay { sent_after }, _) => sent_after,
            (_, LinkState::Promoted { local_version }) => local_version,
            _ => Timestamp::MAX,
        }
    }

    /// The version of the source at which the link begins without a copy.
    pub const fn start_version(&self) -> Option<Timestamp> {
        match self.start {
            Start::Switch { version, .. } | Start::TwoWay { version, .. } => Some(version),
            Start::Empty | Start::Overwrite => None,
        }
    }

    /// The version that the source must have sent if the link has this position. Zero for a start without a copy.
    pub fn received_version(&self, position: &Position) -> Timestamp {
        if self.start_version() == Some(position.version) {
            Timestamp::ZERO
        } else {
            position.version
        }
    }

    /// The versions of this cluster that lose against every write of the other one, if the position has `sent_after`.
    ///
    /// The other cluster takes writes only above the creation of the link. Older records may have origins from the clock
    /// of a former source, which the other cluster has never seen.
    pub fn uncontested_version(&self, sent_after: Timestamp) -> Timestamp {
        match self.start {
            Start::TwoWay { .. } => sent_after.max(self.since),
            _ => sent_after,
        }
    }

    /// Stops the link, or begins its copy again, because this cluster may have lost keys or the position.
    pub(crate) fn interrupt(&mut self, history_id: u64, cause: &str) {
        self.restart();
        match &mut self.state {
            LinkState::Copying => self.copy = history_id.max(self.copy + 1),
            // The former source cannot begin at this version any more.
            LinkState::Promoted { local_version } => *local_version = Timestamp::ZERO,
            state => {
                *state = LinkState::Damaged;
                self.progress.error =
                    format!("{cause} of this cluster may have lost keys of the link");
            }
        }
    }

    /// Ends the lease, so that a gateway executes the changed link at once. The position stops the former holder.
    pub(crate) fn restart(&mut self) {
        self.generation += 1;
        self.lease = Lease::default();
    }
}
