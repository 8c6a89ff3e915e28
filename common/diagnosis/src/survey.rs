//! What placement and the processes reported at one time.

use rangedb_proto::v1::{
    ClusterStatusResponse, ConfigEntry, NodeStatus, PlacementMember, ProcessStatus, RangeStatus,
    UpgradeStatus, VersionHold,
};
use rangedb_report::ProcessReport;
use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, SystemTime};

/// A placement member that lacks more log entries has not caught up.
pub const MEMBER_LAG_MAX: u64 = 100;
/// Ids that a message lists.
const LISTED_IDS_MAX: usize = 10;

#[derive(Debug)]
pub struct Survey {
    pub taken: SystemTime,
    /// `Err`: why placement's leader did not respond.
    pub cluster: Result<ClusterFacts, String>,
    pub processes: Vec<SurveyedProcess>,
    pub cut_off: Vec<CutOff>,
}

/// A gateway does not reach something that another gateway does.
#[derive(Debug)]
pub struct CutOff {
    /// Its address in [`Survey::processes`].
    pub gateway: String,
    /// For people.
    pub target: String,
}

/// The answers of placement's leader.
#[derive(Debug, Default)]
pub struct ClusterFacts {
    pub status: ClusterStatusResponse,
    pub upgrade: UpgradeStatus,
    /// In key order. The rules do not need their bounds, so a collector may shorten them or leave them out.
    pub ranges: Vec<RangeStatus>,
    pub settings: Vec<ConfigEntry>,
    pub holds: Vec<VersionHold>,
}

/// In the order of an upgrade.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerKind {
    Placement,
    Node,
    Gateway,
}

impl ServerKind {
    /// As in `ProcessStatus`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Placement => "placement",
            Self::Node => "node",
            Self::Gateway => "gateway",
        }
    }
}

#[derive(Debug)]
pub struct SurveyedProcess {
    pub kind: ServerKind,
    /// 0 for gateways, and for placement members while there is no leader.
    pub id: u64,
    pub address: String,
    /// True for a gateway that placement lists and `--endpoints` does not. This machine may have no route to it.
    pub is_discovered: bool,
    /// The report was made between these times of the local clock.
    pub asked: SystemTime,
    pub answered: SystemTime,
    /// `Err`: why the process did not respond.
    pub report: Result<ProcessReport, String>,
}

impl fmt::Display for SurveyedProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind, self.id) {
            (ServerKind::Placement, 0) => write!(f, "the placement member"),
            (ServerKind::Placement, id) => write!(f, "placement member {id}"),
            (ServerKind::Node, id) => write!(f, "node {id}"),
            (ServerKind::Gateway, _) => write!(f, "the gateway"),
        }?;
        write!(f, " at {}", self.address)
    }
}

impl SurveyedProcess {
    /// A sentence if the process does not respond or is not ready.
    pub fn unavailability(&self) -> Option<String> {
        match &self.report {
            Err(why) => Some(format!("{self} does not respond: {why}")),
            Ok(report) => {
                report.not_ready.as_ref().map(|why| format!("{self} is not ready: {why}"))
            }
        }
    }

    /// The earliest time of the local clock at which it can have started. The clock of the process does not matter.
    pub fn started(&self) -> Option<SystemTime> {
        self.asked.checked_sub(Duration::from_millis(self.report.as_ref().ok()?.uptime_ms))
    }
}

impl Survey {
    pub fn of_kind(&self, kind: ServerKind) -> impl Iterator<Item = &SurveyedProcess> {
        self.processes.iter().filter(move |process| process.kind == kind)
    }

    /// False if no gateway returned a report; then nothing is known about the cluster.
    pub fn has_gateway(&self) -> bool {
        self.of_kind(ServerKind::Gateway).any(|gateway| gateway.report.is_ok())
    }

    /// A sentence if the gateways belong to more than one cluster.
    pub fn mixed_clusters(&self) -> Option<String> {
        let (mut ids, mut gateways) = (BTreeSet::new(), Vec::new());
        for gateway in self.of_kind(ServerKind::Gateway) {
            if let Ok(ProcessReport { cluster_id: Some(id), .. }) = &gateway.report {
                ids.insert(id.clone());
                gateways.push((id, gateway.address.as_str()));
            }
        }
        let mut listed = Vec::new();
        for id in &ids {
            let all: Vec<_> = gateways.iter().filter(|it| it.0 == id).map(|it| it.1).collect();
            listed.push(format!("{} to cluster {id}", all.join(", ")));
        }
        (listed.len() > 1)
            .then(|| format!("the endpoints belong to different clusters: {}", listed.join("; ")))
    }

    /// What a gateway does not reach although others do. Empty for members and nodes, and for a gateway whose broken
    /// links placement lists: that one reaches the leader, and the fault may be at the other end.
    pub fn unreached_by(&self, process: &SurveyedProcess) -> Vec<String> {
        let address = process.report.as_ref().map_or(&process.address, |report| &report.address);
        if let Ok(cluster) = &self.cluster
            && cluster.status.broken_links.iter().any(|link| link.from_address == *address)
        {
            return Vec::new();
        }
        let is_own =
            |it: &&CutOff| process.kind == ServerKind::Gateway && it.gateway == process.address;
        self.cut_off.iter().filter(is_own).map(|it| it.target.clone()).collect()
    }

    /// The nodes with which neither placement nor the gateway has contact. None without placement's leader.
    pub fn lost_nodes(&self) -> BTreeSet<u64> {
        let Ok(cluster) = &self.cluster else { return BTreeSet::new() };
        let has_heartbeats =
            |id| cluster.node(id).is_some_and(|it| is_live(it) || it.state == "unreachable");
        let mut lost = BTreeSet::new();
        for node in self.of_kind(ServerKind::Node) {
            if node.report.is_err() && !has_heartbeats(node.id) {
                lost.insert(node.id);
            }
        }
        lost
    }
}

impl ClusterFacts {
    pub fn node(&self, id: u64) -> Option<&NodeStatus> {
        self.status.nodes.iter().find(|node| node.node_id == id)
    }

    pub fn voting_members(&self) -> impl Iterator<Item = &PlacementMember> {
        self.status.placement.iter().filter(|member| member.role != "learner")
    }

    /// The release of a process, as placement knows it. Gateways may advertise the same address; then the oldest.
    pub fn release_of(&self, process: &SurveyedProcess) -> Option<&ProcessStatus> {
        let address = process.report.as_ref().map_or(&process.address, |report| &report.address);
        let same = self.upgrade.processes.iter().filter(|it| {
            (it.kind.as_str(), it.id) == (process.kind.name(), process.id)
                && (it.id != 0 || it.address == *address)
        });
        same.min_by_key(|it| release_order(it))
    }
}

/// Sorts releases from old to new. A pre-release, such as 1.0.0-rc1, is older than its release.
pub fn release_order(process: &ProcessStatus) -> (u32, Vec<u64>, bool, String) {
    let version = process.software_version.as_str();
    let (numbers, pre_release) = version.split_once('-').unwrap_or((version, ""));
    let numbers = numbers.split('.').filter_map(|number| number.parse().ok()).collect();
    (process.level_max, numbers, pre_release.is_empty(), pre_release.to_owned())
}

/// True if heartbeats of the node arrive and other nodes reach it.
pub fn is_live(node: &NodeStatus) -> bool {
    matches!(node.state.as_str(), "up" | "draining" | "drained")
}

/// True if the nodes that count have a majority of the voters; in a joint configuration, of both sets.
pub fn has_majority(range: &RangeStatus, counts: impl Fn(u64) -> bool) -> bool {
    let has_it = |joint_role: &str| {
        let (mut voters, mut counted) = (0_usize, 0_usize);
        for replica in &range.replicas {
            if replica.role == "voter" || replica.role == joint_role {
                voters += 1;
                counted += usize::from(counts(replica.node_id));
            }
        }
        2 * counted > voters
    };
    has_it("incoming_voter") && has_it("demoting_voter")
}

/// For example `ranges 1, 2`; `None` if there are none.
pub fn range_list<'a>(ranges: impl IntoIterator<Item = &'a RangeStatus>) -> Option<String> {
    let mut ids = Vec::new();
    for range in ranges {
        ids.push(range.range_id.to_string());
    }
    let listed = ids[..ids.len().min(LISTED_IDS_MAX)].join(", ");
    match ids.len() {
        0 => None,
        1 => Some(format!("range {listed}")),
        2..=LISTED_IDS_MAX => Some(format!("ranges {listed}")),
        count => Some(format!("ranges {listed} and {} more", count - LISTED_IDS_MAX)),
    }
}
