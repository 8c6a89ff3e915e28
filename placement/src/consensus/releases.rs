//! The releases and feature levels of the quorum's members (`docs/internals/feature-levels.md`).

use super::core::Core;
use super::handle::Consensus;
use rangedb_types::{FeatureLevel, PlacementId, SupportedLevels};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a member may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The release that a process runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    pub software_version: String,
    pub supported: SupportedLevels,
    /// The target level that the process has persisted.
    pub persisted_level: FeatureLevel,
}

/// A member and its release; `None` if it does not answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberLevels {
    pub id: PlacementId,
    pub address: String,
    pub release: Option<Release>,
}

impl Consensus {
    /// Asks every member of the quorum for its release. The result is ordered by id.
    pub async fn member_levels(&self) -> Vec<MemberLevels> {
        member_levels(&self.core).await
    }
}

pub(super) async fn member_levels(core: &Core) -> Vec<MemberLevels> {
    let membership = core.membership();
    let mut ids = BTreeSet::new();
    let mut members = Vec::new();
    for (&id, member) in membership.nodes() {
        let address = core.address_of(id).unwrap_or(member.address.clone());
        ids.insert(id);
        members.push(MemberLevels { id, address, release: None });
    }
    let answers = core.probe_members(&ids, PROBE_TIMEOUT).await;
    let release = |id: PlacementId| {
        if id == core.own.id {
            return Some(Release {
                software_version: env!("CARGO_PKG_VERSION").to_owned(),
                supported: core.own.levels().supported().announced(),
                persisted_level: core.own.levels().cluster().target,
            });
        }
        let (_, answer) = answers.iter().find(|(from, _)| *from == id)?;
        Some(Release {
            software_version: answer.software_version.clone(),
            supported: answer.levels.unwrap_or_default().into(),
            persisted_level: FeatureLevel::from_wire(answer.persisted_level),
        })
    };
    for member in &mut members {
        member.release = release(member.id);
    }
    members
}
