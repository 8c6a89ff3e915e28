//! The progress of an upgrade: the release of every process, and what prevents the newest feature level from being
//! active.
//!
//! Invariant: a level becomes active only after every member, node and gateway has persisted it as the target. A new
//! leader first waits for gateways to connect.

use super::LeaderState;
use crate::consensus::{MemberLevels, Release};
use crate::leader::view::View;
use crate::state::NodeRecord;
use rangedb_proto::internal::v1::GatewayLevels;
use rangedb_proto::v1::{ProcessStatus, UpgradeStatus};
use rangedb_types::{ClusterLevels, FeatureLevel, SupportedLevels};
use std::time::Duration;

/// Gateways are known only from their streams. A new leader knows all of them after this time.
const GATEWAY_CONNECT_TIME: Duration = Duration::from_secs(5);

/// The status of a process. Its levels are 0 where they are not known.
fn process(kind: &str, id: u64, address: &str, release: Option<&Release>) -> ProcessStatus {
    let level = |of: fn(&Release) -> FeatureLevel| release.map_or(0, |it| u32::from(of(it).get()));
    ProcessStatus {
        kind: kind.to_owned(),
        id,
        address: address.to_owned(),
        software_version: release.map(|it| it.software_version.clone()).unwrap_or_default(),
        level_min: level(|it| it.supported.min),
        level_max: level(|it| it.supported.max),
        persisted_level: level(|it| it.persisted_level),
        halted: Vec::new(),
    }
}

/// The release of a node is stored, so it is known also while the node does not answer.
fn node_process(node: &NodeRecord, view: &View) -> ProcessStatus {
    let release = Release {
        software_version: node.software_version.clone(),
        supported: node.levels,
        persisted_level: view.persisted_level(node.node_id).unwrap_or(FeatureLevel(0)),
    };
    let halted = view.halted_texts(node.node_id).collect();
    ProcessStatus { halted, ..process("node", node.node_id.get(), &node.address, Some(&release)) }
}

fn gateway_process(gateway: &GatewayLevels) -> ProcessStatus {
    let release = Release {
        software_version: gateway.software_version.clone(),
        supported: gateway.supported.unwrap_or_default().into(),
        persisted_level: FeatureLevel::from_wire(gateway.acknowledged),
    };
    process("gateway", 0, &gateway.address, Some(&release))
}

/// Why a process prevents a level from being active. A level need not be persisted before it is the target.
fn blocker(process: &ProcessStatus, level: FeatureLevel, target: FeatureLevel) -> Option<String> {
    let ProcessStatus { id, address, software_version, .. } = process;
    let name = match process.kind.as_str() {
        "placement" => format!("placement member {id} at {address}"),
        "node" => format!("node {id} at {address}"),
        _ => format!("the gateway at {address}"),
    };
    if process.persisted_level == 0 {
        return Some(format!(
            "{name} does not answer; start it, or remove it from the cluster if it no longer exists"
        ));
    }
    let [min, max] = [process.level_min, process.level_max].map(FeatureLevel::from_wire);
    let supported = SupportedLevels { min, max };
    if !supported.contains(level) {
        return Some(format!(
            "{name} runs release {software_version}, which supports {supported}; replace it with one that supports level {level}"
        ));
    }
    if let Some(halted) = process.halted.first() {
        return Some(format!("{name}: {halted}"));
    }
    (level <= target && process.persisted_level < u32::from(level.get()))
        .then(|| format!("{name} has not persisted level {level} yet; this happens automatically"))
}

/// The state of an upgrade.
#[derive(Clone, Debug)]
pub struct Upgrade {
    pub levels: ClusterLevels,
    /// The newest level that any process supports.
    pub newest: FeatureLevel,
    pub processes: Vec<ProcessStatus>,
    /// What prevents the newest level from being active, in words.
    pub blockers: Vec<String>,
    /// True once gateways had enough time to connect to this leader.
    pub gateways_known: bool,
}

impl Upgrade {
    fn new(levels: ClusterLevels, processes: Vec<ProcessStatus>, gateways_known: bool) -> Self {
        let supported = processes.iter().map(|it| FeatureLevel::from_wire(it.level_max));
        let newest = supported.fold(levels.target, FeatureLevel::max);
        let mut blockers = Vec::new();
        if newest > levels.active {
            blockers.extend(processes.iter().filter_map(|it| blocker(it, newest, levels.target)));
            if !gateways_known {
                blockers.push(format!(
                    "placement's leader has just changed, and waits {} s for gateways to connect; try again then",
                    GATEWAY_CONNECT_TIME.as_secs()
                ));
            }
        }
        Self { levels, newest, processes, blockers, gateways_known }
    }

    /// True if the target is not active yet and every process has persisted it.
    pub fn can_activate(&self) -> bool {
        let ClusterLevels { target, active } = self.levels;
        let ready = |process: &ProcessStatus| process.persisted_level >= u32::from(target.get());
        self.gateways_known && target > active && self.processes.iter().all(ready)
    }
}

impl From<Upgrade> for UpgradeStatus {
    fn from(upgrade: Upgrade) -> Self {
        Self {
            active_level: upgrade.levels.active.get().into(),
            target_level: upgrade.levels.target.get().into(),
            newest_level: upgrade.newest.get().into(),
            processes: upgrade.processes,
            blockers: upgrade.blockers,
        }
    }
}

impl LeaderState {
    /// Collects the state of every process. Asks the other placement members, which may take a second.
    pub async fn upgrade(&self) -> Upgrade {
        let members = self.consensus.member_levels().await;
        let of_member =
            |it: &MemberLevels| process("placement", it.id.get(), &it.address, it.release.as_ref());
        let mut processes: Vec<_> = members.iter().map(of_member).collect();
        let levels = self.with_state(|state, view, _| {
            processes.extend(state.present_nodes().map(|node| node_process(node, view)));
            state.levels()
        });
        processes.extend(self.gateways.lock().iter().map(|(_, it)| gateway_process(it)));
        let gateways_known = self.now().since(self.since) >= GATEWAY_CONNECT_TIME;
        Upgrade::new(levels, processes, gateways_known)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: FeatureLevel = FeatureLevel::FIRST;
    const SECOND: FeatureLevel = FeatureLevel(2);

    fn process(
        kind: &str,
        id: u64,
        max: FeatureLevel,
        persisted_level: Option<FeatureLevel>,
    ) -> ProcessStatus {
        let supported = SupportedLevels { max, ..SupportedLevels::THIS_RELEASE };
        let release = persisted_level.map(|persisted_level| Release {
            software_version: "0.1.0".to_owned(),
            supported,
            persisted_level,
        });
        super::process(kind, id, "h:1", release.as_ref())
    }

    fn upgrade(target: FeatureLevel, processes: [ProcessStatus; 3]) -> Upgrade {
        let levels = ClusterLevels { target, active: FIRST };
        Upgrade::new(levels, processes.to_vec(), true)
    }

    #[test]
    fn every_process_must_support_a_level_and_then_persist_it() {
        let member = |max, persisted_level| process("placement", 1, max, persisted_level);
        let node = |max, persisted_level| process("node", 4, max, persisted_level);
        let gateway = |max, persisted_level| process("gateway", 0, max, persisted_level);
        let none = upgrade(
            FIRST,
            [member(FIRST, Some(FIRST)), node(FIRST, Some(FIRST)), gateway(FIRST, Some(FIRST))],
        );
        assert!(none.blockers.is_empty() && none.newest == FIRST, "{none:?}");

        let mixed = upgrade(
            FIRST,
            [member(SECOND, Some(FIRST)), node(FIRST, Some(FIRST)), gateway(SECOND, None)],
        );
        assert_eq!(mixed.blockers.len(), 2, "{mixed:?}");
        assert!(mixed.blockers[0].contains("node 4 at h:1 runs release 0.1.0"), "{mixed:?}");
        assert!(mixed.blockers[1].contains("does not answer"), "{mixed:?}");

        let all =
            [member(SECOND, Some(FIRST)), node(SECOND, Some(FIRST)), gateway(SECOND, Some(FIRST))];
        assert!(upgrade(FIRST, all.clone()).blockers.is_empty(), "the target can be set");
        let waiting = upgrade(SECOND, all);
        assert!(waiting.blockers.len() == 3 && !waiting.can_activate(), "{waiting:?}");
        let done = upgrade(
            SECOND,
            [
                member(SECOND, Some(SECOND)),
                node(SECOND, Some(SECOND)),
                gateway(SECOND, Some(SECOND)),
            ],
        );
        assert!(done.blockers.is_empty() && done.can_activate());
    }

    #[test]
    fn a_new_leader_waits_for_gateways_to_connect() {
        let processes = vec![process("node", 4, SECOND, Some(FIRST))];
        let upgrade = Upgrade::new(ClusterLevels::default(), processes, false);
        assert!(upgrade.blockers[0].contains("has just changed"), "{upgrade:?}");
        // The target is not activated either, even if all other processes have persisted it.
        let levels = ClusterLevels { target: SECOND, active: FIRST };
        let processes = vec![process("node", 4, SECOND, Some(SECOND))];
        assert!(!Upgrade::new(levels, processes.clone(), false).can_activate());
        assert!(Upgrade::new(levels, processes, true).can_activate());
    }
}
