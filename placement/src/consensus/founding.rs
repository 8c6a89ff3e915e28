//! Chooses the feature level of a new cluster (`docs/internals/feature-levels.md`).
//!
//! Invariant: the level is chosen before the metadata has a cluster id, and until then the leader serves no node and no
//! gateway. No process has to persist the level first, so it is active at once.

use super::core::Core;
use super::releases::{MemberLevels, member_levels};
use crate::state::Command;
use rangedb_types::FeatureLevel;
use std::time::Duration;

/// All members have answered when the quorum was formed, a moment ago. One that fails now is asked this often.
const PROBES_MAX: u32 = 10;
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// The commands that raise a new cluster to the newest level that all its members support.
pub(super) async fn level_commands(core: &Core) -> Vec<Command> {
    // Such a member forms a quorum only with members that support the second level.
    let needs_second_level = core.own.needs_second_level();
    for _ in 0..PROBES_MAX {
        match common_level(&member_levels(core).await) {
            Some(FeatureLevel::FIRST) => return Vec::new(),
            Some(level) => return raise_to(level),
            None => tokio::time::sleep(PROBE_PAUSE).await,
        }
    }
    if needs_second_level {
        return raise_to(FeatureLevel::SECOND);
    }
    tracing::info!(
        "a member does not answer, so the cluster is founded at the first feature level; `rangedb-cli admin upgrade finalise` raises it"
    );
    Vec::new()
}

fn raise_to(level: FeatureLevel) -> Vec<Command> {
    vec![Command::SetTargetLevel { level }, Command::ActivateLevel { level }]
}

/// `None` if the release of a member is not known.
fn common_level(members: &[MemberLevels]) -> Option<FeatureLevel> {
    let newest = members.iter().map(|member| Some(member.release.as_ref()?.supported.max));
    newest.collect::<Option<Vec<_>>>()?.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::Release;
    use rangedb_types::{PlacementId, SupportedLevels};

    #[test]
    fn the_oldest_member_decides_and_a_silent_one_may_be_the_oldest() {
        let member = |max: Option<u8>| MemberLevels {
            id: PlacementId(1),
            address: String::new(),
            release: max.map(|max| Release {
                software_version: String::new(),
                supported: SupportedLevels { min: FeatureLevel::FIRST, max: FeatureLevel(max) },
                persisted_level: FeatureLevel::FIRST,
            }),
        };
        let level = |members: [Option<u8>; 3]| common_level(&members.map(member));
        assert_eq!(level([Some(2); 3]), Some(FeatureLevel::SECOND));
        assert_eq!(level([Some(3), Some(1), Some(2)]), Some(FeatureLevel::FIRST));
        assert_eq!(level([Some(2), None, Some(2)]), None);
    }
}
