//! Gives the state the feature level at which a leader begins to serve (`docs/internals/feature-levels.md`).
//!
//! A new cluster gets the newest level that all its members support, before the metadata has a cluster id. The state of
//! migrated folders is raised to the floor. Until then the leader serves no node and no gateway. No process has to
//! persist the level first, so it is active at once.

use super::core::Core;
use super::error::{Failure, ProposeError};
use super::propose::propose;
use super::releases::{MemberLevels, member_levels};
use crate::state::{Command, State};
use rangedb_types::{FeatureLevel, PlacementId};
use std::time::Duration;
use tokio::time::Instant;

/// All members have answered when the quorum was formed, a moment ago. One that fails now is asked this often.
const PROBES_MAX: u32 = 10;
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// Runs on a leader that has applied all earlier entries. After an error it is called again.
pub(super) async fn establish(core: &Core, timeout: Duration) -> Result<(), ProposeError> {
    let execute = |command| propose(core, command, Instant::now() + timeout);
    if core.shared.read(State::cluster_id).is_none() {
        let level = founding_level(core).await;
        execute(Command::SetTargetLevel { level }).await?;
        execute(Command::ActivateLevel { level }).await?;
    }
    if !core.shared.read(State::is_below_floor) {
        return Ok(());
    }
    let members = member_levels(core).await;
    match may_raise(&members, &Vec::from_iter(core.voters())) {
        Ok(true) => {
            execute(Command::RaiseLevel { level: FeatureLevel::FLOOR }).await?;
            tracing::info!(level = %FeatureLevel::FLOOR, "raised the cluster's feature level");
            Ok(())
        }
        Ok(false) => Err(ProposeError::NotLeader),
        Err(failure) => {
            core.fail(failure);
            Err(ProposeError::Stopped)
        }
    }
}

async fn founding_level(core: &Core) -> FeatureLevel {
    for _ in 0..PROBES_MAX {
        match common_level(&member_levels(core).await) {
            Some(level) => return level,
            None => tokio::time::sleep(PROBE_PAUSE).await,
        }
    }
    tracing::info!(
        "a member does not answer, so the cluster is founded at the previous release's feature level; `rangedb-cli admin upgrade finalise` raises it"
    );
    FeatureLevel::FLOOR
}

/// `None` if the release of a member is not known.
fn common_level(members: &[MemberLevels]) -> Option<FeatureLevel> {
    // `None` is the least.
    members.iter().map(|member| Some(member.release.as_ref()?.supported.max)).min()?
}

/// [`Command::RaiseLevel`] would end a member of the previous release. So if one answers, this member ends instead, and
/// leaves the cluster to the others. A silent member may be an old one too, so a majority has to answer.
fn may_raise(members: &[MemberLevels], voters: &[PlacementId]) -> Result<bool, Failure> {
    let answers = members.iter().filter_map(|member| Some((member, member.release.as_ref()?)));
    let mut answering_voters = 0;
    for (MemberLevels { id, address, .. }, release) in answers {
        if release.supported.max <= FeatureLevel::FLOOR {
            return Err(Failure(format!(
                "the cluster is below feature level {}, and placement member {id} at {address} runs version {}; stop all processes, run `rangedb-cli migrate` for every folder, and start only the new release",
                FeatureLevel::FLOOR,
                release.software_version
            )));
        }
        answering_voters += usize::from(voters.contains(id));
    }
    Ok(2 * answering_voters > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::Release;
    use rangedb_types::SupportedLevels;

    /// The members 1 to 3, by the newest level of those that answer.
    fn members(newest: [Option<u8>; 3]) -> Vec<MemberLevels> {
        let member = |(id, max): (u64, Option<u8>)| MemberLevels {
            id: PlacementId(id),
            address: String::new(),
            release: max.map(|max| Release {
                software_version: String::new(),
                supported: SupportedLevels { min: FeatureLevel::FIRST, max: FeatureLevel(max) },
                persisted_level: FeatureLevel::FIRST,
            }),
        };
        (1..).zip(newest).map(member).collect()
    }

    #[test]
    fn the_oldest_member_decides_and_a_silent_one_may_be_the_oldest() {
        let level = |newest| common_level(&members(newest));
        assert_eq!(level([Some(6); 3]), Some(FeatureLevel(6)));
        assert_eq!(level([Some(7), Some(5), Some(6)]), Some(FeatureLevel(5)));
        assert_eq!(level([Some(6), None, Some(6)]), None);
    }

    #[test]
    fn the_level_is_raised_only_by_a_majority_of_this_release_beside_no_older_one() {
        let (old, new) = (Some(FeatureLevel::FLOOR.0), Some(FeatureLevel::FLOOR.next().0));
        let raises = |newest, voters: &[u64]| {
            may_raise(&members(newest), &Vec::from_iter(voters.iter().copied().map(PlacementId)))
                .ok()
        };
        assert_eq!(raises([new, new, None], &[1, 2, 3]), Some(true));
        assert_eq!(raises([new, None, None], &[1, 2, 3]), Some(false));
        assert_eq!(raises([new, None, new], &[1, 2]), Some(false), "a learner does not count");
        assert_eq!(raises([new, new, old], &[1, 2, 3]), None);
    }
}
