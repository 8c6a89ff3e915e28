//! The progress of an upgrade: the release of every process, and what prevents the newest feature level from being
//! active.
//!
//! Invariant: a level becomes active only after every member, node and gateway has persisted it as the target. A new
//! leader first waits for gateways to connect.

use super::LeaderState;
use super::gateways::Gateway;
use crate::consensus::{MemberLevels, Release};
use crate::leader::view::View;
use crate::state::{NodeRecord, NodeState};
use rangedb_types::{ClusterLevels, FeatureLevel, SupportedLevels};
use std::fmt;
use std::time::Duration;

/// Gateways are known only from their streams. A new leader knows all of them after this time.
const GATEWAY_CONNECT_TIME: Duration = Duration::from_secs(5);

/// The kind and id of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessKind {
    Placement(u64),
    Node(u64),
    Gateway,
}

impl ProcessKind {
    /// The name in the public interface, and the id.
    pub const fn parts(self) -> (&'static str, u64) {
        match self {
            Self::Placement(id) => ("placement", id),
            Self::Node(id) => ("node", id),
            Self::Gateway => ("gateway", 0),
        }
    }
}

/// A process of the cluster.
#[derive(Clone, Debug)]
pub struct Process {
    pub kind: ProcessKind,
    pub address: String,
    /// As last reported.
    pub software_version: String,
    pub supported: Option<SupportedLevels>,
    /// The target that it has persisted; `None` if the process does not answer.
    pub persisted_level: Option<FeatureLevel>,
    /// Its replicas that have halted, with the reason.
    pub halted: Vec<String>,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ProcessKind::Placement(id) => write!(f, "placement member {id} at {}", self.address),
            ProcessKind::Node(id) => write!(f, "node {id} at {}", self.address),
            ProcessKind::Gateway => write!(f, "the gateway at {}", self.address),
        }
    }
}

impl Process {
    fn new(kind: ProcessKind, address: String, release: Option<Release>) -> Self {
        let persisted_level = release.as_ref().map(|release| release.persisted_level);
        let supported = release.as_ref().map(|release| release.supported);
        let software_version = release.map(|release| release.software_version).unwrap_or_default();
        Self { kind, address, software_version, supported, persisted_level, halted: Vec::new() }
    }

    fn of_member(member: MemberLevels) -> Self {
        Self::new(ProcessKind::Placement(member.id.get()), member.address, member.release)
    }

    fn of_gateway(gateway: &Gateway) -> Self {
        Self::new(ProcessKind::Gateway, gateway.address.clone(), Some(gateway.release.clone()))
    }

    fn of_node(node: &NodeRecord, view: &View) -> Self {
        Self {
            kind: ProcessKind::Node(node.node_id.get()),
            address: node.address.clone(),
            software_version: node.software_version.clone(),
            supported: Some(node.levels),
            persisted_level: view.persisted_level(node.node_id),
            halted: view.halted(node.node_id).iter().map(ToString::to_string).collect(),
        }
    }

    /// Why this process prevents a level from being active. A level need not be persisted before it is the target.
    fn blocker(&self, level: FeatureLevel, target: FeatureLevel) -> Option<String> {
        let (Some(persisted_level), Some(supported)) = (self.persisted_level, self.supported)
        else {
            return Some(format!(
                "{self} does not answer; start it, or remove it from the cluster if it no longer exists"
            ));
        };
        if !supported.contains(level) {
            let version = &self.software_version;
            return Some(format!(
                "{self} runs release {version}, which supports {supported}; replace it with one that supports level {level}"
            ));
        }
        if let Some(halted) = self.halted.first() {
            return Some(format!("{self}: {halted}"));
        }
        (level <= target && persisted_level < level).then(|| {
            format!("{self} has not persisted level {level} yet; this happens automatically")
        })
    }
}

/// The state of an upgrade.
#[derive(Clone, Debug)]
pub struct Upgrade {
    pub levels: ClusterLevels,
    /// The newest level that any process supports.
    pub newest: FeatureLevel,
    pub processes: Vec<Process>,
    /// What prevents the newest level from being active, in words.
    pub blockers: Vec<String>,
    /// True once gateways had enough time to connect to this leader.
    pub gateways_known: bool,
}

impl Upgrade {
    fn new(levels: ClusterLevels, processes: Vec<Process>, gateways_known: bool) -> Self {
        let supported = processes.iter().filter_map(|process| process.supported);
        let newest = supported.map(|levels| levels.max).fold(levels.target, FeatureLevel::max);
        let mut blockers = Vec::new();
        if newest > levels.active {
            let blocker = |process: &Process| process.blocker(newest, levels.target);
            blockers.extend(processes.iter().filter_map(blocker));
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
        let ready = |process: &Process| {
            process.persisted_level.is_some_and(|persisted_level| persisted_level >= target)
        };
        self.gateways_known && target > active && self.processes.iter().all(ready)
    }
}

impl LeaderState {
    /// Collects the state of every process. Asks the other placement members, which may take a second.
    pub async fn upgrade(&self) -> Upgrade {
        let members = self.consensus.member_levels().await;
        let mut processes: Vec<_> = members.into_iter().map(Process::of_member).collect();
        let levels = self.with_state(|state, view, _| {
            let present = state.nodes().filter(|node| node.state != NodeState::Removed);
            processes.extend(present.map(|node| Process::of_node(node, view)));
            state.levels()
        });
        processes.extend(self.gateways.lock().all().map(Process::of_gateway));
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
        kind: ProcessKind,
        max: FeatureLevel,
        persisted_level: Option<FeatureLevel>,
    ) -> Process {
        let supported = SupportedLevels { max, ..SupportedLevels::THIS_RELEASE };
        let release = persisted_level.map(|persisted_level| Release {
            software_version: "0.1.0".to_owned(),
            supported,
            persisted_level,
        });
        Process::new(kind, "h:1".to_owned(), release)
    }

    fn upgrade(target: FeatureLevel, processes: [Process; 3]) -> Upgrade {
        let levels = ClusterLevels { target, active: FIRST };
        Upgrade::new(levels, processes.to_vec(), true)
    }

    #[test]
    fn every_process_must_support_a_level_and_then_persist_it() {
        let member =
            |max, persisted_level| process(ProcessKind::Placement(1), max, persisted_level);
        let node = |max, persisted_level| process(ProcessKind::Node(4), max, persisted_level);
        let gateway = |max, persisted_level| process(ProcessKind::Gateway, max, persisted_level);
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
        let processes = vec![process(ProcessKind::Node(4), SECOND, Some(FIRST))];
        let upgrade = Upgrade::new(ClusterLevels::default(), processes, false);
        assert!(upgrade.blockers[0].contains("has just changed"), "{upgrade:?}");
        // The target is not activated either, even if all other processes have persisted it.
        let levels = ClusterLevels { target: SECOND, active: FIRST };
        let processes = vec![process(ProcessKind::Node(4), SECOND, Some(SECOND))];
        assert!(!Upgrade::new(levels, processes.clone(), false).can_activate());
        assert!(Upgrade::new(levels, processes, true).can_activate());
    }
}
