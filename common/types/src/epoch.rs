//! The epoch of a range, which identifies a version of its bounds and replicas.

use serde::{Deserialize, Serialize};
use std::fmt;

/// `version` increases when the bounds change (split, merge), and `conf_version` when a replica or its role changes. A
/// replica rejects requests with a different epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Epoch {
    pub version: u64,
    pub conf_version: u64,
}

impl Epoch {
    /// True if both parts are greater than or equal to those of `other`.
    pub const fn at_least(self, other: Self) -> bool {
        self.version >= other.version && self.conf_version >= other.conf_version
    }

    /// True if this is a later epoch of the same range than `other`. Both parts only increase, so two epochs of one
    /// range are always comparable.
    pub const fn newer_than(self, other: Self) -> bool {
        self.at_least(other)
            && (self.version > other.version || self.conf_version > other.conf_version)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.version, self.conf_version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_needs_both_parts() {
        let old = Epoch { version: 1, conf_version: 1 };
        let new = Epoch { version: 1, conf_version: 2 };
        assert!(new.newer_than(old) && !old.newer_than(new) && !old.newer_than(old));
        assert!(old.at_least(old) && !old.at_least(new));
    }
}
