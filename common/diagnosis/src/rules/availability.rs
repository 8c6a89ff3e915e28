//! The rules about servers that do not respond, are cut off or are not ready, and about placement's members.
//!
//! Invariants: a combined server that is down or cut off has one finding, which covers its consequences; what only
//! gateways have observed is stated as their view; a removal is advised only while the others have all majorities.

use super::Severity::{Critical, Note, Warning};
use super::{Diagnoses, named};
use crate::servers::SurveyedServer;
use crate::survey::{
    ClusterFacts, MEMBER_LAG_MAX, ServerKind, SurveyedProcess, has_majority, is_live,
};
use rangedb_proto::v1::{NodeStatus, RangeStatus};
use rangedb_types::FeatureLevel;
use std::net::SocketAddr;

/// With fewer members, placement does not survive the loss of one.
const MEMBERS_MIN: usize = 3;

impl Diagnoses<'_> {
    pub(super) fn explain_missing_leader(&mut self, why: &str) {
        if !self.survey.has_gateway() {
            let problem = "no gateway reports its state, so nothing is known about the cluster";
            let remedy = "check --endpoints and --certs-dir, and start the gateways. A gateway that cannot check \
                callers needs placement: ask its members with `rangedb-cli health HOST:8280`";
            return self.add(Critical, "no_gateway", problem.to_owned(), remedy);
        }
        let members = || self.survey.of_kind(ServerKind::Placement);
        let missing: Vec<_> = members().filter(|it| it.report.is_err()).collect();
        let (all, running) = (members().count(), members().count() - missing.len());
        let observers = self.observers();
        if missing.is_empty() || 2 * running > all {
            let problem = format!(
                "no leader of placement responds to {observers}, although {running} of its {all} members do: {why}"
            );
            let remedy = "an election takes seconds, so ask again. If it stays so, check the network between the \
                members, and their disks";
            return self.add(Critical, "placement_no_leader", problem, remedy);
        }
        let problem = format!(
            "as seen from {observers}, placement has no leader, and only {running} of its {all} members respond; writes there fail"
        );
        let mut addresses: Vec<_> = missing.iter().map(|it| &*it.address).collect();
        let (noun, recovery) = if missing.iter().all(|member| self.is_absent(member)) {
            let silent = self.servers.iter().filter(|it| it.is_combined && !it.responds());
            // Also those without a seat: the command gives them up, and they may have the last copy of a range.
            addresses = silent.map(SurveyedServer::address).collect();
            let lost = addresses.join(",");
            let command = format!("admin recover server --data-dir FOLDER --lost {lost}");
            (
                "servers",
                format!(
                    "stop a surviving member's server, and run `{command}` there (docs/operate/recovery.md)"
                ),
            )
        } else {
            ("members", "follow docs/operate/recovery.md".to_owned())
        };
        let remedy = format!(
            "start the {noun} at {} with their data folders. If they run, the cluster may be well and this view cut \
             off: ask other gateways, and repair the network. Only if they are lost for good, {recovery}",
            addresses.join(", ")
        );
        self.add(Critical, "placement_no_majority", problem, &remedy);
    }

    /// The gateways through which members and nodes were asked.
    fn observers(&self) -> String {
        let gateways = self.survey.of_kind(ServerKind::Gateway).filter(|it| it.report.is_ok());
        let addresses: Vec<_> = gateways.map(|it| it.address.clone()).collect();
        let noun = if addresses.len() == 1 { "gateway" } else { "gateways" };
        format!("the {noun} at {}", named(&addresses))
    }

    pub(super) fn check_members(&mut self, cluster: &ClusterFacts) {
        for process in self.survey.of_kind(ServerKind::Placement) {
            let mut members = cluster.status.placement.iter().filter(|it| it.id == process.id);
            let lags = members.any(|it| it.role == "down" || it.lag_entries > Some(MEMBER_LAG_MAX));
            let mut links = cluster.status.broken_links.iter();
            let is_explained =
                self.is_absent(process) || links.any(|link| link.to_address == process.address);
            if lags && process.report.is_ok() && !is_explained {
                let name = self.name(process);
                let problem = format!("{name} runs, but does not keep up with placement's leader");
                let remedy = "check its disk, and the network between the members";
                self.add(Warning, "member_lags", problem, remedy);
            }
        }
        self.check_member_count(cluster);
    }

    /// Critical if more servers were set up than placement uses, because the cluster then seems to survive a loss.
    fn check_member_count(&mut self, cluster: &ClusterFacts) {
        let voters = cluster.voting_members().count();
        // The nodes of a `dev` are one server.
        let with_nodes = || self.servers.iter().filter(|server| server.node().is_some());
        let combined = with_nodes().filter(|it| it.is_combined && it.responds()).count();
        let factor = cluster.settings.iter().find(|setting| setting.name == "replication_factor");
        let factor = factor.and_then(|it| it.value.parse().ok()).unwrap_or(MEMBERS_MIN);
        let is_weakest = voters < combined.max(with_nodes().count().min(factor));
        // Members on other machines could not reach a member on loopback, such as that of `dev`.
        let is_local =
            |address: &str| address.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback());
        let is_alone = matches!(&cluster.status.placement[..], [only] if is_local(&only.address));
        if voters >= MEMBERS_MIN || (is_alone && !is_weakest) {
            return;
        }
        let problem = match cluster.voting_members().next() {
            Some(only) if voters == 1 && is_weakest => format!(
                "placement has one member, at {}; if its disk is lost, no key can be read, whatever the other nodes hold",
                only.address
            ),
            _ => "placement has fewer than three members; writes fail while one is down".to_owned(),
        };
        let remedy = match combined {
            0 => "add members with `admin placement add` (docs/operate/separate-services.md)",
            1..MEMBERS_MIN => "start servers with --join until three run; they become members",
            _ => "`admin placement grow 3 --wait` gives seats to servers that have none",
        };
        self.add(if is_weakest { Critical } else { Note }, "few_members", problem, remedy);
    }

    pub(super) fn check_nodes(&mut self, cluster: &ClusterFacts) {
        for process in self.survey.of_kind(ServerKind::Node) {
            let node = cluster.node(process.id).filter(|_| !self.is_absent(process));
            let Some(node) = node else { continue };
            let (name, is_server) = (self.name(process), self.server_of(process).is_some());
            if node.state == "unreachable" {
                if self.is_distant(&process.address) {
                    continue;
                }
                let flag = if is_server { "--peer-address" } else { "--advertise" };
                let problem = format!("{name} {}", node.problem.replace("--advertise", flag));
                let remedy = format!("correct its {flag}, or the firewall between the nodes");
                self.add(Warning, "node_unreachable", problem, &remedy);
            } else if !is_live(node) && process.report.is_ok() {
                let flag = if is_server { "--join" } else { "--placement" };
                let problem = format!("{name} runs, but {}", node.problem);
                let remedy =
                    format!("check its {flag}, its network to the placement members, and its disk");
                self.add(Warning, "node_no_heartbeat", problem, &remedy);
            } else if node.state == "drained" {
                let remedy = if is_server {
                    format!(
                        "run `admin servers remove {}`, and leave it running until then",
                        process.address
                    )
                } else {
                    format!("stop it and run `admin nodes remove {}`", node.node_id)
                };
                self.add(Note, "node_drained", format!("{name} is drained"), &remedy);
            } else if let Some((why, remedy)) = why_empty(cluster, node) {
                self.add(Note, "node_empty", format!("{name} holds no data: {why}"), remedy);
            }
        }
    }

    pub(super) fn check_availability(&mut self, server: &SurveyedServer) {
        let unreached = server.gateway().map(|it| self.survey.unreached_by(it)).unwrap_or_default();
        if !unreached.is_empty() {
            let targets = named(&unreached);
            let problem = format!("{server} is cut off from {targets}, which other gateways reach");
            let remedy = "repair its network; its clients fail until then, or use another gateway";
            return self.add(Warning, "cut_off", problem + &self.consequences(server), remedy);
        }
        if server.is_combined && !server.responds() {
            return self.report_silent_server(server);
        }
        if let Some(why) =
            server.parts.iter().find_map(|it| it.report.as_ref().ok()?.not_ready.as_ref())
        {
            let remedy = "wait if it has just started; otherwise resolve the reason that it gives";
            self.add(Warning, "not_ready", format!("{server} is not ready: {why}"), remedy);
        }
        server.parts.iter().for_each(|part| self.check_response(part, server.is_combined));
    }

    /// `is_part`: the process is a part of a server that responds.
    pub(super) fn check_response(&mut self, process: &SurveyedProcess, is_part: bool) {
        let Err(why) = &process.report else { return };
        let problem = format!("{process} {}: {why}", self.silence(process));
        if process.is_discovered {
            let remedy =
                "it is connected to placement. To check it, give its address in --endpoints";
            return self.add(Note, "gateway_not_checked", problem, remedy);
        }
        if is_part {
            let remedy =
                "its server runs: wait if that has just started, and otherwise read its log";
            return self.add(Warning, "no_response", problem, remedy);
        }
        let if_lost = match process.kind {
            ServerKind::Placement => {
                "replace the member (docs/operate/separate-services.md)".to_owned()
            }
            ServerKind::Node => {
                format!("run `admin nodes remove {}` when its replicas are rebuilt", process.id)
            }
            ServerKind::Gateway => "remove it from the endpoints of clients".to_owned(),
        };
        self.add(Warning, "no_response", problem, &self.restart_remedy(process, &if_lost));
    }

    fn report_silent_server(&mut self, server: &SurveyedServer) {
        let main = server.node().unwrap_or(server.parts[0]);
        let why = main.report.as_ref().err().map_or("", String::as_str);
        let mut problem =
            format!("{server} {}: {why}{}", self.silence(main), self.consequences(server));
        if let Some(gateway) = server.gateway() {
            problem.push_str(&format!("\n{gateway} does not respond either"));
        }
        let if_lost = format!(
            "run `admin servers remove {} --lost`, and start another server with --join",
            server.address()
        );
        self.add(Warning, "no_response", problem, &self.restart_remedy(main, &if_lost));
    }

    /// Says whose view it is, unless placement's leader confirms it.
    fn silence(&self, process: &SurveyedProcess) -> String {
        let is_live_for_placement = |cluster: &ClusterFacts| match process.kind {
            ServerKind::Node => cluster.node(process.id).is_some_and(is_live),
            _ => cluster.status.placement.iter().any(|it| it.id == process.id && it.role != "down"),
        };
        let is_confirmed = self.survey.cluster.as_ref().is_ok_and(|it| !is_live_for_placement(it));
        if process.kind == ServerKind::Gateway || is_confirmed {
            return "does not respond".to_owned();
        }
        format!("does not respond to {}", self.observers())
    }

    fn restart_remedy(&self, process: &SurveyedProcess, if_lost: &str) -> String {
        let restart =
            "read the end of its log, and start it again; if it runs, check the network to it";
        let is_needed = match (&self.survey.cluster, process.kind) {
            (_, ServerKind::Gateway) | (Ok(_), ServerKind::Placement) => false,
            (Err(_), _) => true,
            (Ok(cluster), ServerKind::Node) => {
                let lost = self.survey.lost_nodes();
                let mut ranges = cluster.ranges.iter().filter(|it| is_on(it, process.id));
                ranges.any(|it| !has_majority(it, |id| id != process.id && !lost.contains(&id)))
            }
        };
        if is_needed {
            return format!(
                "{restart}. Keep its data folder: it may have the last copy of some data"
            );
        }
        format!("{restart}. If it is lost for good, {if_lost}")
    }

    /// Further lines for the finding of a combined server: what the cluster lacks without it.
    fn consequences(&self, server: &SurveyedServer) -> String {
        let (Ok(cluster), true) = (&self.survey.cluster, server.is_combined) else {
            return String::new();
        };
        let mut lines = String::new();
        if let Some(member) = server.member() {
            lines.push_str(&format!("\nit is placement member {}", member.id));
        }
        if let Some(node) = server.node().and_then(|node| cluster.node(node.id)) {
            let (id, all) = (node.node_id, cluster.ranges.len());
            let held = cluster.ranges.iter().filter(|range| is_on(range, id)).count();
            lines.push_str(&format!("\nits node {id} has replicas of {held} of {all} ranges"));
            if !node.problem.is_empty() {
                lines.push_str(&format!(", and {}", node.problem));
            }
        }
        lines
    }

    /// True for a part of a combined server that is down or cut off.
    fn is_absent(&self, process: &SurveyedProcess) -> bool {
        self.server_of(process).is_some_and(|server| {
            let is_cut_off = |gateway| !self.survey.unreached_by(gateway).is_empty();
            !server.responds() || server.gateway().is_some_and(is_cut_off)
        })
    }

    /// The nodes of combined servers that are down or cut off.
    pub(super) fn absent_nodes(&self) -> Vec<u64> {
        let nodes = self.survey.of_kind(ServerKind::Node);
        nodes.filter(|node| self.is_absent(node)).map(|node| node.id).collect()
    }
}

pub(super) fn is_on(range: &RangeStatus, node_id: u64) -> bool {
    range.replicas.iter().any(|replica| replica.node_id == node_id)
}

/// False where ranges stay small, and placement balances their numbers.
fn balances_bytes(cluster: &ClusterFacts) -> bool {
    let cold_after = cluster.settings.iter().find(|setting| setting.name == "cold_after");
    let cold_after = cold_after.and_then(|it| humantime::parse_duration(&it.value).ok());
    cluster.upgrade.active_level >= u32::from(FeatureLevel::SIXTH.0)
        && cold_after.is_none_or(|period| period.is_zero())
}

/// Why an active node has no replica, and what would change that. `None` if it has one, or may be about to get one.
fn why_empty(cluster: &ClusterFacts, node: &NodeStatus) -> Option<(&'static str, &'static str)> {
    let mut replicas = cluster.ranges.iter().flat_map(|range| &range.replicas);
    if node.state != "up"
        || node.replicas > 0
        || replicas.any(|replica| replica.node_id == node.node_id)
        || cluster.ranges.is_empty()
        || !cluster.status.operators.is_empty()
    {
        return None;
    }
    Some(if !["", "normal"].contains(&node.disk.as_str()) {
        ("its disk is nearly full", "enlarge the disk, or free space on it")
    } else if node.tier == "cold" {
        (
            "it is a cold node, and the cold tier has too little data for it",
            "`cold_after` or `admin keyspaces set --tier cold` moves keys to that tier",
        )
    } else if !balances_bytes(cluster) {
        (
            "the other nodes hold the keys, and there are too few ranges to share",
            "none is needed. It gets data when ranges split by size or load, or when a node is lost or fills its disk, \
             as far as zones allow (docs/operate/servers.md)",
        )
    } else {
        (
            "the other nodes hold the keys in few ranges, which is fastest",
            "none is needed. It gets data when a node is saturated, is lost, fills its disk, or holds 2 GiB more (8 \
             times range_piece_size), as far as zones allow (docs/operate/servers.md)",
        )
    })
}
