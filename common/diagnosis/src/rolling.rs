//! The next step of a rolling restart or upgrade, and whether it is safe now (docs/internals/feature-levels.md). Pure.
//!
//! Invariants: a step without blockers leaves a majority of placement and of every range that has caught up, and a
//! ready gateway; the parts of a combined server stop together, whichever of them is named.

use super::servers::SurveyedServer;
use super::survey::{
    ClusterFacts, MEMBER_LAG_MAX, ServerKind, Survey, SurveyedProcess, has_majority, is_live,
    range_list, release_order,
};
use rangedb_proto::damage_with_states;
use rangedb_proto::v1::DamageState;
use serde::Serialize;
use std::collections::BTreeSet;
use std::str::FromStr;
use std::time::SystemTime;

/// Which processes are to be restarted.
#[derive(Clone, Debug)]
pub enum RollingGoal {
    /// Those with an older release than another process.
    NewestRelease,
    /// Those that started before this time.
    StartedSince(SystemTime),
    Stop(ProcessName),
}

/// `server/ADDRESS`, `placement/ID`, `node/ID` or `gateway/ADDRESS`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ProcessName(String);

impl FromStr for ProcessName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('/') {
            Some(("server" | "placement" | "node" | "gateway", _)) => Ok(Self(text.to_owned())),
            _ => Err("write server/ADDRESS, placement/ID, node/ID or gateway/ADDRESS"),
        }
    }
}

impl ProcessName {
    fn of(process: &SurveyedProcess) -> Self {
        Self(match process.kind {
            ServerKind::Gateway => format!("gateway/{}", process.address),
            kind => format!("{}/{}", kind.name(), process.id),
        })
    }

    fn is_of(&self, server: &SurveyedServer) -> bool {
        self.0.strip_prefix("server/").is_some_and(|address| server.has_address(address))
            || server.parts.iter().any(|part| Self::of(part) == *self)
    }
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub enum RollingAction {
    Restart {
        process: ProcessName,
        address: String,
        /// For people.
        #[serde(skip)]
        name: String,
        /// The processes that are still to be restarted, including this one. A combined server counts once.
        remaining: usize,
    },
    Finalise,
    /// The step is not known until the blockers are resolved.
    Wait,
    Done,
}

#[derive(Debug, Serialize)]
pub struct RollingStep {
    #[serde(flatten)]
    pub action: RollingAction,
    /// Why the step is not safe now.
    pub blockers: Vec<String>,
}

/// Fails if the goal names a process that does not exist.
pub fn next_step(survey: &Survey, goal: &RollingGoal) -> Result<RollingStep, String> {
    let cluster = match &survey.cluster {
        Ok(cluster) => cluster,
        Err(why) => {
            let blockers = vec![format!("placement's leader does not respond: {why}")];
            return Ok(RollingStep { action: RollingAction::Wait, blockers });
        }
    };
    let servers = survey.servers();
    let remaining = remaining(&servers, cluster, goal);
    let Some(&next) = remaining.first() else {
        if let RollingGoal::Stop(ProcessName(name)) = goal {
            return Err(format!("there is no {name}; `admin servers list` shows what there is"));
        }
        return Ok(last_step(survey, &servers, cluster));
    };
    // A process that is not ready may be catching up after its restart, unless it was chosen or waits for a release.
    let is_exempt = matches!(goal, RollingGoal::Stop(_)) || has_halted_replicas(cluster, next);
    let others = servers.iter().filter(|it| !(is_exempt && std::ptr::eq(*it, next)));
    let mut blockers: Vec<_> = others.filter_map(|it| server_blocker(cluster, it)).collect();
    blockers.extend(stray_blockers(survey, &servers));
    blockers.extend(leaderless_blocker(cluster));
    blockers.extend(next.parts.iter().filter_map(|part| match part.kind {
        ServerKind::Placement | ServerKind::Node => majority_blocker(cluster, part),
        ServerKind::Gateway => gateway_blocker(survey, next, part, goal),
    }));
    let action = RollingAction::Restart {
        process: ProcessName::of(next.parts[0]),
        address: next.address().to_owned(),
        name: next.to_string(),
        remaining: remaining.len(),
    };
    Ok(RollingStep { action, blockers })
}

/// The servers to restart, in order. Placement's leader is the last member, so that there is only one election.
fn remaining<'s, 'a>(
    servers: &'s [SurveyedServer<'a>],
    cluster: &ClusterFacts,
    goal: &RollingGoal,
) -> Vec<&'s SurveyedServer<'a>> {
    let newest = cluster.upgrade.processes.iter().map(release_order).max();
    let is_remaining = |server: &&SurveyedServer| {
        // What a gateway that cannot be asked would tell, the other parts of its server do.
        let mut parts = server.parts.iter().filter(|it| it.report.is_ok() || !server.responds());
        match goal {
            RollingGoal::Stop(name) => name.is_of(server),
            RollingGoal::StartedSince(since) => {
                parts.any(|part| part.started().is_none_or(|at| at < *since))
            }
            RollingGoal::NewestRelease => {
                parts.any(|part| cluster.release_of(part).map(release_order) < newest)
            }
        }
    };
    let leader = cluster.status.placement.iter().find(|member| member.role == "leader");
    let mut remaining: Vec<_> = servers.iter().filter(is_remaining).collect();
    remaining.sort_by_key(|server| {
        let leads = server.member().zip(leader).is_some_and(|(own, leader)| own.id == leader.id);
        let first = server.parts[0];
        (!has_halted_replicas(cluster, server), first.kind, leads, first.id)
    });
    remaining
}

fn has_halted_replicas(cluster: &ClusterFacts, server: &SurveyedServer) -> bool {
    let mut releases = server.parts.iter().filter_map(|part| cluster.release_of(part));
    releases.any(|release| !release.halted.is_empty())
}

fn last_step(survey: &Survey, servers: &[SurveyedServer], cluster: &ClusterFacts) -> RollingStep {
    let mut blockers: Vec<_> =
        servers.iter().filter_map(|it| server_blocker(cluster, it)).collect();
    blockers.extend(stray_blockers(survey, servers));
    blockers.extend(leaderless_blocker(cluster));
    blockers.extend(cluster.upgrade.blockers.iter().cloned());
    let action = if cluster.upgrade.newest_level > cluster.upgrade.active_level {
        RollingAction::Finalise
    } else if blockers.is_empty() {
        RollingAction::Done
    } else {
        RollingAction::Wait
    };
    RollingStep { action, blockers }
}

/// Why the server is not back from an earlier step.
fn server_blocker(cluster: &ClusterFacts, server: &SurveyedServer) -> Option<String> {
    match &server.parts[0].report {
        Err(why) if server.is_combined && !server.responds() => {
            Some(format!("{server} does not respond: {why}"))
        }
        _ => server.parts.iter().find_map(|part| process_blocker(cluster, part)),
    }
}

/// An address of `--endpoints` that belongs to no server may be that of a separate gateway which is not back yet.
fn stray_blockers(survey: &Survey, servers: &[SurveyedServer]) -> Vec<String> {
    survey.strays(servers).filter_map(SurveyedProcess::unavailability).collect()
}

fn process_blocker(cluster: &ClusterFacts, process: &SurveyedProcess) -> Option<String> {
    if process.is_discovered && process.report.is_err() {
        // It is connected to placement, so it runs.
        return None;
    }
    process.unavailability().or_else(|| {
        let node = cluster.node(process.id).filter(|_| process.kind == ServerKind::Node);
        if let Some(node) = node.filter(|node| !is_live(node)) {
            return Some(format!("{process} is {}", node.state));
        }
        let is_connected = cluster.release_of(process).is_some_and(|it| it.persisted_level != 0);
        (!is_connected).then(|| format!("{process} is not connected to placement's leader"))
    })
}

fn leaderless_blocker(cluster: &ClusterFacts) -> Option<String> {
    let ranges = range_list(cluster.ranges.iter().filter(|range| range.leader_node_id == 0))?;
    Some(format!("there is no leader for {ranges}"))
}

/// Why placement or a range needs the data of this process now.
pub fn majority_blocker(cluster: &ClusterFacts, process: &SurveyedProcess) -> Option<String> {
    match process.kind {
        ServerKind::Placement => member_blocker(cluster, process),
        ServerKind::Node => {
            node_blocker(cluster, process).or_else(|| damage_blocker(cluster, process))
        }
        ServerKind::Gateway => None,
    }
}

fn member_blocker(cluster: &ClusterFacts, member: &SurveyedProcess) -> Option<String> {
    let others = cluster.voting_members().filter(|it| it.id != member.id);
    let left = others.filter(|it| match it.role.as_str() {
        "follower" => it.lag_entries.is_some_and(|lag| lag <= MEMBER_LAG_MAX),
        role => role == "leader",
    });
    let (left, all) = (left.count(), cluster.voting_members().count());
    let advice =
        if all < 3 { "; with three servers, run `admin placement grow 3 --wait`" } else { "" };
    (2 * left <= all).then(|| {
        format!("without {member}, placement has no majority: {left} of {all} members would be left that have caught up{advice}")
    })
}

fn node_blocker(cluster: &ClusterFacts, node: &SurveyedProcess) -> Option<String> {
    let mut left = BTreeSet::new();
    for it in &cluster.status.nodes {
        // A node with a critical disk may be unable to append to its logs.
        // Replicas that rejoin after a power failure do not vote.
        let is_able = it.disk != "critical" && it.rejoining_replicas == 0;
        if it.node_id != node.id && is_live(it) && is_able {
            left.insert(it.node_id);
        }
    }
    let ranges = range_list(cluster.ranges.iter().filter(|range| {
        range.replicas.iter().any(|replica| replica.node_id == node.id)
            && !has_majority(range, |id| {
                left.contains(&id) && !range.lagging_node_ids.contains(&id)
            })
    }))?;
    Some(format!(
        "without {node}, {ranges} would have no majority of replicas that have caught up and can write"
    ))
}

/// Another node with damage may restart at any moment to repair it.
fn damage_blocker(cluster: &ClusterFacts, node: &SurveyedProcess) -> Option<String> {
    let status = &cluster.status;
    let is_own = |at: usize| match status.damage_node_ids.get(at) {
        Some(id) => *id == node.id,
        // Placement of 0.4.0 names the node only in the sentence.
        None => status.damage[at].starts_with(&format!("node {}: ", node.id)),
    };
    damage_with_states(&status.damage, &status.damage_states)
        .enumerate()
        .find(|(at, (state, _))| *state != DamageState::Repaired && !is_own(*at))
        .map(|(_, (_, text))| text.clone())
}

fn gateway_blocker(
    survey: &Survey,
    server: &SurveyedServer,
    gateway: &SurveyedProcess,
    goal: &RollingGoal,
) -> Option<String> {
    if gateway.is_discovered && !server.responds() && matches!(goal, RollingGoal::StartedSince(_)) {
        return Some(format!(
            "it is not known when {gateway} started; name every gateway in --endpoints"
        ));
    }
    let mut others = survey.of_kind(ServerKind::Gateway).filter(|it| !std::ptr::eq(*it, gateway));
    others.all(|it| it.unavailability().is_some() || !survey.unreached_by(it).is_empty()).then(|| {
        format!("without {gateway}, no gateway is known to be ready; start another one, and name it in --endpoints")
    })
}
