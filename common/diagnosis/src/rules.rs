//! The rules of `admin doctor`: from a survey to problems and their remedies. Pure.
//!
//! Invariant: a remedy that can lose data is named only after the one that cannot.

mod availability;
mod broken_links;
mod credentials;
mod holds;
mod load;
mod storage;

pub use holds::hold_advice;

use super::servers::SurveyedServer;
use super::survey::{
    ClusterFacts, ServerKind, Survey, SurveyedProcess, has_majority, range_list, release_order,
};
use Severity::{Critical, Note, Warning};
use availability::is_on;
use rangedb_report::{ERROR_AGE_MAX, ProcessReport};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

const DAY_SECONDS: u64 = 24 * 3600;
/// Placement members reject a clock that differs more from theirs.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(5);
/// The share of the memory for calls above which a process is about to refuse them.
const CALL_MEMORY_SHARE_MAX: f64 = 0.9;
/// The value of `rangedb_process_disk_state` for `full`.
const DISK_FULL: f64 = 3.0;
/// Sentences of one list of placement that are shown.
const SENTENCES_MAX: usize = 10;
/// Processes or nodes that a message names.
const NAMED_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Operations fail, are about to, or would after a single loss that the cluster seems to survive.
    Critical,
    /// The cluster serves, but needs attention.
    Warning,
    /// It may be intended.
    Note,
}

#[derive(Debug, Serialize)]
pub struct Diagnosis {
    pub severity: Severity,
    /// The name of the rule, for scripts.
    pub rule: &'static str,
    pub problem: String,
    pub remedy: String,
}

/// All problems, the most severe first.
pub fn diagnose(survey: &Survey) -> Vec<Diagnosis> {
    let servers = survey.servers();
    let mut rules = Diagnoses { survey, servers: &servers, found: Vec::new() };
    rules.check_clusters();
    rules.check_slow_links();
    match &survey.cluster {
        Ok(cluster) => {
            rules.check_ranges(cluster);
            rules.check_members(cluster);
            rules.check_nodes(cluster);
            rules.check_links(cluster);
            rules.check_reported_problems(cluster);
            rules.check_storage(cluster);
            rules.check_load();
            rules.check_upgrade(cluster);
            rules.check_settings(cluster);
            rules.check_holds(cluster);
            rules.check_cluster_time(cluster);
        }
        Err(why) => rules.explain_missing_leader(why),
    }
    rules.check_encryption();
    rules.check_used_credentials();
    for server in &servers {
        rules.check_availability(server);
        // The parts of a process report the same gauges and errors. The remedies for its node fit best.
        let mut parts = server.of_kind(ServerKind::Node).chain(server.parts.iter().copied());
        if let Some((part, report)) = parts.find_map(|it| Some((it, it.report.as_ref().ok()?))) {
            rules.check_resources(server, part, report);
            rules.check_certificate(server, report);
            rules.check_time_behind(server, report);
        }
        rules.check_clock(server);
    }
    for stray in survey.strays(&servers) {
        rules.check_response(stray, false);
    }
    rules.found.sort_by_key(|diagnosis| diagnosis.severity);
    rules.found
}

struct Diagnoses<'a> {
    survey: &'a Survey,
    servers: &'a [SurveyedServer<'a>],
    found: Vec<Diagnosis>,
}

impl<'a> Diagnoses<'a> {
    fn add(&mut self, severity: Severity, rule: &'static str, problem: String, remedy: &str) {
        self.found.push(Diagnosis { severity, rule, problem, remedy: remedy.to_owned() });
    }

    /// The combined server that the process is a part of. The several nodes of a `dev` count as separate ones.
    fn server_of(&self, process: &SurveyedProcess) -> Option<&'a SurveyedServer<'a>> {
        let server = self.servers.iter().find(|it| it.is_combined && it.contains(process));
        server.filter(|it| it.of_kind(ServerKind::Node).count() <= 1)
    }

    fn name(&self, process: &SurveyedProcess) -> String {
        self.server_of(process).map_or_else(|| process.to_string(), ToString::to_string)
    }

    fn add_sentences(
        &mut self,
        severity: Severity,
        rule: &'static str,
        sentences: &[String],
        remedy: &str,
    ) {
        let mut shown: Vec<_> = sentences.iter().take(SENTENCES_MAX).cloned().collect();
        if sentences.len() > SENTENCES_MAX {
            shown.push(format!("and {} more", sentences.len() - SENTENCES_MAX));
        }
        if !shown.is_empty() {
            self.add(severity, rule, shown.join("\n"), remedy);
        }
    }

    fn check_clusters(&mut self) {
        let Some(problem) = self.survey.mixed_clusters() else { return };
        let remedy = "applications with these addresses miss keys, and write to either cluster. Correct the addresses; or \
                      if a server has founded a cluster after the loss of its data folder, stop it, export what was \
                      written to it, and replace it (docs/operate/servers.md)";
        self.add(Critical, "several_clusters", problem, remedy);
    }

    fn check_ranges(&mut self, cluster: &ClusterFacts) {
        let (lost, absent) = (self.survey.lost_nodes(), self.absent_nodes());
        let (mut stopped, mut leaderless, mut lagging) = (Vec::new(), Vec::new(), Vec::new());
        for range in &cluster.ranges {
            let is_away = |id| lost.contains(id) || absent.contains(id);
            let mut voters = range.replicas.iter().filter(|it| it.role != "learner");
            if !has_majority(range, |id| !lost.contains(&id)) {
                stopped.push(range);
            } else if range.leader_node_id == 0 {
                leaderless.push(range);
            } else if voters
                .any(|it| range.lagging_node_ids.contains(&it.node_id) && !is_away(&it.node_id))
            {
                lagging.push(range);
            }
        }
        if let Some(ranges) = range_list(stopped) {
            let ids = lost.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
            let problem = format!(
                "most replicas of {ranges} are on nodes that are down; reads and writes there fail"
            );
            let nodes = self.survey.of_kind(ServerKind::Node).filter(|it| lost.contains(&it.id));
            let names = named(&nodes.map(|node| self.name(node)).collect::<Vec<_>>());
            let remedy = format!(
                "start {names} with their data folders; then nothing is lost. Only if they are lost for good, run \
                 `admin recover plan --lost {ids}` (docs/operate/recovery.md)"
            );
            self.add(Critical, "range_no_majority", problem, &remedy);
        }
        if let Some(ranges) = range_list(leaderless) {
            let remedy = "an election takes seconds, so ask again. If it stays so, check the disks of the nodes in \
                `admin ranges show ID`, and their connections to each other and to placement";
            self.add(
                Critical,
                "range_no_leader",
                format!("no leader is known for {ranges}"),
                remedy,
            );
        }
        if let Some(ranges) = range_list(lagging) {
            let remedy = "this is normal shortly after a restart. Otherwise look for a slow disk or network; stop no \
                node meanwhile";
            self.add(
                Note,
                "replica_lags",
                format!("replicas of {ranges} have not caught up"),
                remedy,
            );
        }
        self.check_replication_factor(cluster, &absent);
    }

    /// The findings of the servers of the `absent` nodes cover their ranges.
    fn check_replication_factor(&mut self, cluster: &ClusterFacts, absent: &[u64]) {
        let covered = cluster.ranges.iter().filter(|it| absent.iter().any(|id| is_on(it, *id)));
        let count = cluster.status.under_replicated;
        if count > covered.count() as u64 {
            let problem =
                format!("{count} of {} ranges have too few live replicas", cluster.status.ranges);
            let remedy = "start the nodes that are down, or add nodes; placement rebuilds replicas after \
                node_dead_after. `admin cluster status` shows the progress";
            self.add(Warning, "under_replicated", problem, remedy);
        }
    }

    /// The problems that placement has put into words.
    fn check_reported_problems(&mut self, cluster: &ClusterFacts) {
        // The finding of an absent server covers the sentences about its node and its ranges.
        let absent = self.absent_nodes();
        let mut ranges = BTreeSet::new();
        for range in &cluster.ranges {
            if absent.iter().any(|id| is_on(range, *id)) {
                ranges.insert(range.range_id);
            }
        }
        let is_covered = |reason: &String| match reason.splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["node", id, _] => id.parse().is_ok_and(|id| absent.contains(&id)),
            ["range", id, _] => id.parse().is_ok_and(|id| ranges.contains(&id)),
            _ => false,
        };
        let reasons = cluster.status.pending.iter().map(|work| work.reason.clone());
        let blocked: Vec<_> = reasons.filter(|reason| !is_covered(reason)).collect();
        let remedy = "placement makes these changes as soon as their reasons are gone";
        self.add_sentences(Warning, "blocked_change", &blocked, remedy);
        let remedy =
            "`admin backup status` shows the jobs and their errors (docs/operate/backup.md)";
        self.add_sentences(Warning, "backup", &cluster.status.backup_warnings, remedy);
        let remedy =
            "`admin replication status` shows the links and exports (docs/operate/replication.md)";
        self.add_sentences(Warning, "replication", &cluster.status.replication_warnings, remedy);
    }

    fn check_upgrade(&mut self, cluster: &ClusterFacts) {
        let upgrade = &cluster.upgrade;
        for node in upgrade.processes.iter().filter(|process| !process.halted.is_empty()) {
            let problem = format!("replicas of node {} have stopped: {}", node.id, node.halted[0]);
            let remedy = "if they met an unknown command, start the newest release on this node (docs/operate/upgrades.md)";
            self.add(Warning, "replica_halted", problem, remedy);
        }
        let mut known = upgrade.processes.iter().filter(|process| process.level_max != 0);
        let first = known.next().map(release_order);
        let is_mixed = known.any(|process| Some(release_order(process)) != first);
        if is_mixed || upgrade.newest_level > upgrade.active_level {
            let (problem, remedy) =
                ("an upgrade is not finished", "`admin upgrade check` names the next step");
            self.add(Note, "upgrade_unfinished", problem.to_owned(), remedy);
        }
    }

    fn check_settings(&mut self, cluster: &ClusterFacts) {
        for setting in cluster.settings.iter().filter(|setting| !setting.warning.is_empty()) {
            let problem = format!("{} is {}: {}", setting.name, setting.value, setting.warning);
            let remedy = format!(
                "`admin config set {} {}` restores the default",
                setting.name, setting.default_value
            );
            self.add(Note, "setting", problem, &remedy);
        }
        let remedy = "nodes of other regions lead only what that region cannot; `admin config set leader_region ''` \
            ends the preference (docs/operate/regions.md)";
        self.add_sentences(Note, "leader_region", &cluster.status.leader_region_notes, remedy);
    }

    fn check_resources(
        &mut self,
        server: &SurveyedServer,
        part: &SurveyedProcess,
        report: &ProcessReport,
    ) {
        let gauge = |name: &str| report.gauges.get(name).copied().unwrap_or_default();
        let disk = gauge("rangedb_process_disk_state");
        let remedy = match part.kind {
            ServerKind::Node => {
                "enlarge it, add storage nodes, or delete data and run `admin reclaim PREFIX`; key spaces keep their history even on a full disk, and `admin keyspaces list` shows its size"
            }
            _ => "enlarge it, or remove files from it that are outside the data folder",
        };
        let memory = gauge("rangedb_engine_memory_data_state");
        // The state of the disk includes that of this memory, and is measured more often.
        if memory > 0.0 && disk <= memory + 1.0 {
            self.report_full_memory_engine(part, disk.max(memory) >= DISK_FULL);
        } else if disk >= DISK_FULL {
            self.add(Critical, "disk_full", format!("the disk of {server} is full"), remedy);
        } else if disk > 0.0 {
            self.add(Warning, "disk_low", format!("the disk of {server} is nearly full"), remedy);
        }
        if gauge("rangedb_engine_stalling") > 0.0 {
            let problem = format!("{server} delays writes, because its compactions are behind");
            let remedy = "write more slowly, add storage nodes, or use faster disks";
            self.add(Warning, "engine_stalls", problem, remedy);
        }
        let memory_max = CALL_MEMORY_SHARE_MAX * gauge("rangedb_grpc_call_memory_limit_bytes");
        if gauge("rangedb_grpc_call_memory_bytes") > memory_max {
            let problem = format!("{server} has nearly no memory left for calls");
            let remedy =
                "raise its memory_limit, or add processes (docs/operate/troubleshooting.md)";
            self.add(Warning, "memory_short", problem, remedy);
        }
        if gauge("rangedb_gateway_audit_failing") > 0.0 {
            let problem =
                format!("{server} cannot write its audit log, and refuses administrative changes");
            self.add(Warning, "audit_failing", problem, "check the disk of its --audit-log");
        }
        if let Some(error) = &report.last_error {
            let minutes = ERROR_AGE_MAX.as_secs() / 60;
            let problem =
                format!("{server} logged an error in the last {minutes} minutes: {error}");
            let remedy =
                "read its log; `admin debug bundle FILE` collects the logs of all processes";
            self.add(Warning, "logged_error", problem, remedy);
        }
    }

    fn check_cluster_time(&mut self, cluster: &ClusterFacts) {
        let minutes = cluster.status.time_ahead_ms / 60_000;
        if minutes > 0 {
            let problem = format!(
                "the cluster's time is {} h {} min ahead of the clocks, and advances at half speed: times to live last twice as long, and a time or an age names a wrong moment",
                minutes / 60,
                minutes % 60
            );
            let remedy = "check the clocks of placement; they catch up in twice that time. Until then give `--to` and `--at` as \
                versions (docs/operate/troubleshooting.md#clocks-differ)";
            self.add(Warning, "cluster_time", problem, remedy);
        }
    }

    fn check_time_behind(&mut self, server: &SurveyedServer, report: &ProcessReport) {
        let gauge = report.gauges.get("rangedb_placement_time_behind_seconds");
        let Some(seconds @ 1..) = gauge.map(|seconds| *seconds as u64) else { return };
        let behind = humantime::format_duration(Duration::from_secs(seconds));
        let problem = format!(
            "the cluster's time is {behind} behind the clock of {server}, which has jumped ahead: keys outlive their time to live, and a time or an age names a wrong moment"
        );
        let remedy = "if that clock is wrong, correct it now. Otherwise wait a minute, or restart the server if the jump is more than a day. \
            Give `--to` and `--at` as versions (docs/operate/troubleshooting.md#clocks-differ)";
        self.add(Warning, "cluster_time", problem, remedy);
    }

    /// Only the clocks of placement members matter. The time of the call does not count as a difference.
    fn check_clock(&mut self, server: &SurveyedServer) {
        let Some(process @ SurveyedProcess { report: Ok(report), .. }) = server.member() else {
            return;
        };
        let clock = UNIX_EPOCH + Duration::from_millis(report.clock_ms);
        let difference =
            clock.duration_since(process.answered).or(process.asked.duration_since(clock));
        let difference = difference.unwrap_or_default();
        if difference > CLOCK_DIFFERENCE_MAX {
            let seconds = difference.as_secs();
            let problem =
                format!("the clock of {server} differs from this machine's by {seconds} s");
            self.add(Warning, "clock", problem, "synchronise the clocks of both machines");
        }
    }
}

fn named(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
