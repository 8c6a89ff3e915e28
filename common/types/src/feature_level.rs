//! Feature levels, which control the formats and commands that the processes of a cluster may use: see
//! `docs/internals/feature-levels.md`.
//!
//! This module defines the levels and which of them this release supports, and holds the cluster's levels as known to
//! this process. Invariant: `active` ≤ `target`, and neither ever decreases.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// A version of all formats and commands. A release gets a new level if it writes anything that the previous release
/// cannot read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FeatureLevel(pub u8);

impl FeatureLevel {
    /// The level of everything that names none.
    pub const FIRST: Self = Self(1);
    /// The level of the release `49b7c6a0`.
    pub const SECOND: Self = Self(2);
    /// The level of version 0.2.0.
    pub const THIRD: Self = Self(3);
    /// The level of version 0.3.0.
    pub const FOURTH: Self = Self(4);
    /// The level of version 0.4.0.
    pub const FIFTH: Self = Self(5);
    /// Not released yet: its formats may still change.
    pub const SIXTH: Self = Self(6);
    /// The lowest level at which this release runs: that of the previous release. Lower ones occur only in stored data.
    pub const FLOOR: Self = Self::FIFTH;

    /// The level after this one.
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The plain number, for network messages and files.
    pub const fn get(self) -> u8 {
        self.0
    }

    /// Converts a number from the wire. 0 (absent) is the first level. A number that does not fit is treated as newer
    /// than all known levels.
    pub fn from_wire(number: u32) -> Self {
        Self(u8::try_from(number.max(1)).unwrap_or(u8::MAX))
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The feature levels that a release can read and write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupportedLevels {
    pub min: FeatureLevel,
    pub max: FeatureLevel,
}

impl SupportedLevels {
    /// The levels that this release can read. It runs only at those that it [announces](Self::announced).
    pub const THIS_RELEASE: Self = Self { min: FeatureLevel::FIRST, max: FeatureLevel::SIXTH };

    pub fn contains(self, level: FeatureLevel) -> bool {
        (self.min..=self.max).contains(&level)
    }

    /// Checks that a level is one of the supported ones.
    pub fn check(self, needed: FeatureLevel) -> Result<(), UnsupportedLevel> {
        if self.contains(needed) {
            Ok(())
        } else {
            Err(UnsupportedLevel { needed, supported: self })
        }
    }

    /// The levels of the clusters that a process with this release may join.
    pub fn announced(self) -> Self {
        Self { min: self.min.max(FeatureLevel::FLOOR), ..self }
    }
}

impl Default for SupportedLevels {
    fn default() -> Self {
        Self::THIS_RELEASE
    }
}

impl fmt::Display for SupportedLevels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            write!(f, "feature level {}", self.max)
        } else {
            write!(f, "feature levels {} to {}", self.min, self.max)
        }
    }
}

/// A feature level is required that this release does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "feature level {needed} is needed, and this release supports {supported}; start a RangeDB release that supports \
     level {needed}"
)]
pub struct UnsupportedLevel {
    pub needed: FeatureLevel,
    pub supported: SupportedLevels,
}

/// The feature levels of a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterLevels {
    /// Processes that do not support this level are rejected.
    pub target: FeatureLevel,
    /// The level that processes may use. It is raised to `target` once every process has persisted the target.
    pub active: FeatureLevel,
}

impl ClusterLevels {
    /// The lowest levels of a running process, and those of a new data folder.
    pub const FLOOR: Self = Self { target: FeatureLevel::FLOOR, active: FeatureLevel::FLOOR };

    /// The higher target and the higher active level of the two.
    pub fn at_least(self, other: Self) -> Self {
        Self { target: self.target.max(other.target), active: self.active.max(other.active) }
    }
}

/// The feature levels of the cluster as known to this process, and never below the floor. Clones share their state.
///
/// Everything that a process writes for others is marked with the active level. If a feature is only used while
/// [`FeatureGate::is_active`] returns true, no process receives it that does not support it.
#[derive(Clone, Debug, Default)]
pub struct FeatureGate {
    supported: SupportedLevels,
    shared: Arc<SharedLevels>,
}

#[derive(Debug)]
struct SharedLevels {
    target: AtomicU8,
    active: AtomicU8,
}

impl Default for SharedLevels {
    fn default() -> Self {
        let floor = || AtomicU8::new(FeatureLevel::FLOOR.0);
        Self { target: floor(), active: floor() }
    }
}

impl FeatureGate {
    pub fn new(supported: SupportedLevels, cluster: ClusterLevels) -> Self {
        let levels = Self { supported, shared: Arc::default() };
        levels.raise(cluster);
        levels
    }

    /// The levels that this release supports.
    pub const fn supported(&self) -> SupportedLevels {
        self.supported
    }

    pub fn cluster(&self) -> ClusterLevels {
        // The active level is read first, because the target is raised first.
        let active = self.active();
        ClusterLevels { target: FeatureLevel(self.shared.target.load(Ordering::Acquire)), active }
    }

    /// The level that is used for writing.
    pub fn active(&self) -> FeatureLevel {
        FeatureLevel(self.shared.active.load(Ordering::Acquire))
    }

    /// True if features of this level may be used.
    pub fn is_active(&self, level: FeatureLevel) -> bool {
        level <= self.active()
    }

    /// Applies levels from placement. Levels never decrease.
    pub fn raise(&self, cluster: ClusterLevels) {
        let target = cluster.target.max(cluster.active);
        self.shared.target.fetch_max(target.0, Ordering::AcqRel);
        self.shared.active.fetch_max(cluster.active.0, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: FeatureLevel = FeatureLevel::SECOND;
    const NEXT: FeatureLevel = FeatureLevel::FLOOR.next();

    #[test]
    fn a_feature_is_off_until_its_level_is_active_everywhere() {
        let levels = FeatureGate::new(SupportedLevels::THIS_RELEASE, ClusterLevels::default());
        let elsewhere = levels.clone();
        assert!(elsewhere.is_active(FeatureLevel::FLOOR) && !elsewhere.is_active(NEXT));
        levels.raise(ClusterLevels { target: NEXT, ..ClusterLevels::FLOOR });
        assert!(!elsewhere.is_active(NEXT), "some process may not have persisted the target");
        levels.raise(ClusterLevels { target: NEXT, active: NEXT });
        assert!(elsewhere.is_active(NEXT));
        levels.raise(ClusterLevels::default());
        assert_eq!(elsewhere.cluster(), ClusterLevels { target: NEXT, active: NEXT });
    }

    #[test]
    fn a_refusal_names_both_levels_and_what_to_do() {
        let supported = SupportedLevels { min: FeatureLevel::FIRST, max: SECOND };
        let text = supported.check(SECOND.next()).unwrap_err().to_string();
        assert!(text.contains("level 3") && text.contains("feature levels 1 to 2"), "{text}");
        assert!(text.contains("start a RangeDB release"), "{text}");
        assert_eq!(FeatureLevel::from_wire(0), FeatureLevel::FIRST);
        assert_eq!(FeatureLevel::from_wire(70_000), FeatureLevel(u8::MAX));
    }

    #[test]
    fn a_release_reads_all_levels_and_runs_at_two() {
        let this = SupportedLevels::THIS_RELEASE;
        assert!(this.contains(FeatureLevel::FIRST));
        assert_eq!(this.announced(), SupportedLevels { min: FeatureLevel::FLOOR, max: NEXT });
    }
}
