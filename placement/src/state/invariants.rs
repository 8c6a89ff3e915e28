//! Checks the changes of a command before they are applied. A failure would repeat itself on every member and at every
//! start, so it is an error that halts the member, and no panic.

use super::meta::Change;
use super::{CLUSTER_ID, LEVELS, NEXT_ID, NEXT_NODE_ID, SAFE_POINT_FLOOR, State, TIMESTAMPS_UNTIL};
use rangedb_types::{ClusterLevels, FeatureLevel, Timestamp};
use serde::de::DeserializeOwned;

/// The rule that a command would break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BrokenInvariant(&'static str);

impl State {
    pub(super) fn check_invariants(&self, (key, value): &Change) -> Result<(), BrokenInvariant> {
        let new = value.as_deref();
        match key.as_str() {
            NEXT_ID => require(new, "no id is used twice", |id: u64| id >= self.next_id),
            NEXT_NODE_ID => {
                require(new, "no node id is used twice", |id: u64| id >= self.next_node_id)
            }
            TIMESTAMPS_UNTIL => {
                require(new, "the oracle's window never goes back", |end: Timestamp| {
                    end >= self.timestamps_until
                })
            }
            SAFE_POINT_FLOOR => {
                require(new, "removed versions cannot be held", |floor: Timestamp| {
                    floor >= self.safe_point_floor
                })
            }
            LEVELS => require(
                new,
                "a feature level is the target first, and stays",
                |new: ClusterLevels| {
                    let old = self.levels;
                    // `RaiseLevel` skips that step. A log can still have one for the floor of an earlier release.
                    let floors = FeatureLevel::FIFTH..=FeatureLevel::FLOOR;
                    let is_raised = old.active < new.active && floors.contains(&new.active);
                    new.target >= old.target
                        && (new.active == old.active || new.active == old.target || is_raised)
                },
            ),
            CLUSTER_ID => require(new, "the cluster keeps its id", |id| {
                self.cluster_id.is_none_or(|own| own == id)
            }),
            _ => Ok(()),
        }
    }
}

fn require<T: DeserializeOwned>(
    json: Option<&str>,
    rule: &'static str,
    holds: impl FnOnce(T) -> bool,
) -> Result<(), BrokenInvariant> {
    let value = json.and_then(|json| serde_json::from_str(json).ok());
    if value.is_some_and(holds) { Ok(()) } else { Err(BrokenInvariant(rule)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use crate::state::meta::put;
    use rangedb_types::ClusterId;

    #[test]
    fn changes_that_go_back_or_skip_a_step_are_refused() {
        let mut state = State::default();
        for command in [
            Command::InitCluster { cluster_id: ClusterId(7) },
            Command::AllocateIds { count: 5 },
            Command::ExtendTimestamps { until: Timestamp(9) },
            Command::RaiseSafePointFloor { version: Timestamp(4) },
            Command::SetTargetLevel { level: FeatureLevel::SECOND },
            Command::ActivateLevel { level: FeatureLevel::SECOND },
        ] {
            state.apply_checked(FeatureLevel::FIRST, &command).unwrap();
        }
        let levels = |level| put(LEVELS, &ClusterLevels { target: level, active: level });
        for change in [
            put(CLUSTER_ID, &ClusterId(8)),
            put(NEXT_ID, &5),
            (NEXT_NODE_ID.to_owned(), None),
            put(TIMESTAMPS_UNTIL, &Timestamp(8)),
            put(SAFE_POINT_FLOOR, &Timestamp(3)),
            levels(FeatureLevel::FIRST),
            levels(FeatureLevel::THIRD),
            levels(FeatureLevel::FLOOR.next()),
        ] {
            assert!(state.check_invariants(&change).is_err(), "{change:?}");
        }
        let raise = Command::RaiseLevel { level: FeatureLevel::FLOOR };
        state.apply_checked(FeatureLevel::SECOND, &raise).unwrap();
        assert_eq!(state.levels(), ClusterLevels::FLOOR);
    }
}
