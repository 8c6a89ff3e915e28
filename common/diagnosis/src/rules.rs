//! The rules of `admin doctor`: from a survey to problems and their remedies. Pure.
//!
//! Owns: what counts as a problem, and the words for it. Must not know: how the survey is collected. Invariant: a
//! remedy that can lose data is named only after the one that cannot.

mod storage;

use super::survey::{
    ClusterFacts, MEMBER_LAG_MAX, ServerKind, Survey, SurveyedProcess, has_majority, is_live,
    range_list, release_order,
};
use Severity::{Critical, Note, Warning};
use rangedb_report::{ERROR_AGE_MAX, ProcessReport};
use rangedb_types::Timestamp;
use serde::Serialize;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const DAY_SECONDS: u64 = 24 * 3600;
/// The end of the year 9999. Later times cannot be written as dates.
const DATE_SECONDS_MAX: u64 = 253_402_300_799;
/// Certificates that expire earlier are reported.
const CERTIFICATE_DAYS_MIN: u64 = 14;
/// Placement members reject a clock that differs more from theirs.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(5);
/// The share of the memory for calls above which a process is about to refuse them.
const CALL_MEMORY_SHARE_MAX: f64 = 0.9;
/// The value of `rangedb_process_disk_state` for `full`.
const DISK_FULL: f64 = 3.0;
/// Sentences of one list of placement that are shown.
const SENTENCES_MAX: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Operations fail, or are about to.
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
    let mut found = Diagnoses(Vec::new());
    match &survey.cluster {
        Ok(cluster) => {
            found.check_ranges(survey, cluster);
            found.check_members(survey, cluster);
            found.check_nodes(survey, cluster);
            found.check_reported_problems(cluster);
            found.check_storage(cluster);
            found.check_upgrade(cluster);
            found.check_configuration(cluster, survey.taken);
        }
        Err(why) => found.explain_missing_leader(survey, why),
    }
    found.check_encryption(survey);
    for process in &survey.processes {
        found.check_availability(process);
        if let Ok(report) = &process.report {
            found.check_resources(process, report);
            found.check_times(process, report);
        }
    }
    found.0.sort_by_key(|diagnosis| diagnosis.severity);
    found.0
}

struct Diagnoses(Vec<Diagnosis>);

impl Diagnoses {
    fn add(&mut self, severity: Severity, rule: &'static str, problem: String, remedy: &str) {
        self.0.push(Diagnosis { severity, rule, problem, remedy: remedy.to_owned() });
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

    fn explain_missing_leader(&mut self, survey: &Survey, why: &str) {
        if !survey.has_gateway() {
            let problem = "no gateway reports its state, so nothing is known about the cluster";
            let remedy = "check --endpoints and --certs-dir, and start the gateways. A gateway that cannot check \
                callers needs placement: ask its members with `rangedb-cli health HOST:8280`";
            return self.add(Critical, "no_gateway", problem.to_owned(), remedy);
        }
        let members = || survey.of_kind(ServerKind::Placement);
        let missing: Vec<_> =
            members().filter(|it| it.report.is_err()).map(|it| &*it.address).collect();
        let (all, running) = (members().count(), members().count() - missing.len());
        if !missing.is_empty() && 2 * running <= all {
            let problem = format!(
                "placement has no leader, because only {running} of its {all} members respond; writes fail"
            );
            let remedy = format!(
                "start the members at {} with their data folders, or repair the network to them. Only if they are \
                 lost for good, follow docs/recovery.md",
                missing.join(", ")
            );
            return self.add(Critical, "placement_no_majority", problem, &remedy);
        }
        let problem = format!(
            "no leader of placement responds, although {running} of its {all} members do: {why}"
        );
        let remedy = "an election takes seconds, so ask again. If it stays so, check the network between the \
            members, and their disks";
        self.add(Critical, "placement_no_leader", problem, remedy);
    }

    fn check_ranges(&mut self, survey: &Survey, cluster: &ClusterFacts) {
        let lost = survey.lost_nodes();
        let (working, stopped): (Vec<_>, Vec<_>) =
            cluster.ranges.iter().partition(|range| has_majority(range, |id| !lost.contains(&id)));
        if let Some(ranges) = range_list(stopped) {
            let ids = lost.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
            let problem = format!(
                "most replicas of {ranges} are on nodes that are down; reads and writes there fail"
            );
            let remedy = format!(
                "start the nodes {ids} with their data folders; then nothing is lost. Only if they are lost for \
                 good, run `admin recover plan --lost {ids}` (docs/recovery.md)"
            );
            self.add(Critical, "range_no_majority", problem, &remedy);
        }
        let (leaderless, led): (Vec<_>, Vec<_>) =
            working.into_iter().partition(|range| range.leader_node_id == 0);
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
        let lagging = led.into_iter().filter(|range| {
            let mut voters = range.replicas.iter().filter(|it| it.role != "learner");
            voters.any(|it| {
                range.lagging_node_ids.contains(&it.node_id) && !lost.contains(&it.node_id)
            })
        });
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
        if let count @ 1.. = cluster.status.under_replicated {
            let problem =
                format!("{count} of {} ranges have too few live replicas", cluster.status.ranges);
            let remedy = "start the nodes that are down, or add nodes; placement rebuilds replicas after \
                node_dead_after. `admin cluster status` shows the progress";
            self.add(Warning, "under_replicated", problem, remedy);
        }
    }

    fn check_members(&mut self, survey: &Survey, cluster: &ClusterFacts) {
        for process in survey.of_kind(ServerKind::Placement).filter(|it| it.report.is_ok()) {
            let mut members = cluster.status.placement.iter().filter(|it| it.id == process.id);
            if members.any(|it| it.role == "down" || it.lag_entries > Some(MEMBER_LAG_MAX)) {
                let problem = format!("{process} runs, but does not keep up with the leader");
                let remedy = "check its disk, and the network between the members";
                self.add(Warning, "member_lags", problem, remedy);
            }
        }
        // Members on other machines could not reach a member on loopback, such as that of `dev`.
        let is_local =
            |address: &str| address.parse().is_ok_and(|it: SocketAddr| it.ip().is_loopback());
        let is_alone = matches!(&cluster.status.placement[..], [only] if is_local(&only.address));
        if cluster.voting_members().count() < 3 && !is_alone {
            let problem = "placement has fewer than three members; writes fail while one is down";
            let remedy = "add members with `admin placement add` (docs/operating.md)";
            self.add(Note, "few_members", problem.to_owned(), remedy);
        }
    }

    fn check_nodes(&mut self, survey: &Survey, cluster: &ClusterFacts) {
        for process in survey.of_kind(ServerKind::Node) {
            let Some(node) = cluster.node(process.id) else { continue };
            if node.state == "unreachable" {
                let remedy = "correct its --advertise, or the firewall between the nodes";
                self.add(
                    Warning,
                    "node_unreachable",
                    format!("{process} {}", node.problem),
                    remedy,
                );
            } else if !is_live(node) && process.report.is_ok() {
                let problem = format!("{process} runs, but {}", node.problem);
                let remedy =
                    "check its --placement, its network to the placement members, and its disk";
                self.add(Warning, "node_no_heartbeat", problem, remedy);
            } else if node.state == "drained" {
                let remedy = format!("stop it and run `admin nodes remove {}`", node.node_id);
                self.add(Note, "node_drained", format!("{process} is drained"), &remedy);
            }
        }
    }

    /// The problems that placement has put into words.
    fn check_reported_problems(&mut self, cluster: &ClusterFacts) {
        let blocked: Vec<_> =
            cluster.status.pending.iter().map(|work| work.reason.clone()).collect();
        let remedy = "placement makes these changes as soon as their reasons are gone";
        self.add_sentences(Warning, "blocked_change", &blocked, remedy);
        let remedy = "`admin backup status` shows the jobs and their errors (docs/backup.md)";
        self.add_sentences(Warning, "backup", &cluster.status.backup_warnings, remedy);
        let remedy = "`admin replication status` shows the links and exports (docs/replication.md)";
        self.add_sentences(Warning, "replication", &cluster.status.replication_warnings, remedy);
    }

    fn check_upgrade(&mut self, cluster: &ClusterFacts) {
        let upgrade = &cluster.upgrade;
        for node in upgrade.processes.iter().filter(|process| !process.halted.is_empty()) {
            let problem = format!("replicas of node {} have stopped: {}", node.id, node.halted[0]);
            let remedy = "if they met an unknown command, start the newest release on this node (docs/upgrades.md)";
            self.add(Warning, "replica_halted", problem, remedy);
        }
        let known = upgrade.processes.iter().filter(|process| process.level_max != 0);
        let releases: BTreeSet<_> = known.map(release_order).collect();
        if releases.len() > 1 || upgrade.newest_level > upgrade.active_level {
            let (problem, remedy) =
                ("an upgrade is not finished", "`admin upgrade check` names the next step");
            self.add(Note, "upgrade_unfinished", problem.to_owned(), remedy);
        }
    }

    fn check_configuration(&mut self, cluster: &ClusterFacts, now: SystemTime) {
        for setting in cluster.settings.iter().filter(|setting| !setting.warning.is_empty()) {
            let problem = format!("{} is {}: {}", setting.name, setting.value, setting.warning);
            let remedy = format!(
                "`admin config set {} {}` restores the default",
                setting.name, setting.default_value
            );
            self.add(Note, "setting", problem, &remedy);
        }
        for hold in &cluster.holds {
            let version = UNIX_EPOCH + Duration::from_millis(Timestamp(hold.version).physical_ms());
            let age_seconds = now.duration_since(version).unwrap_or_default().as_secs();
            if age_seconds > DAY_SECONDS {
                let (id, hours) = (hold.hold_id, age_seconds / 3600);
                let problem =
                    format!("hold {id} keeps all versions of the last {hours} hours on disk");
                let remedy = format!(
                    "see its purpose in `admin holds list`; `admin holds release {id}` ends it"
                );
                self.add(Warning, "old_hold", problem, &remedy);
            }
        }
    }

    fn check_availability(&mut self, process: &SurveyedProcess) {
        let Some(problem) = process.unavailability() else { return };
        if process.report.is_ok() {
            let remedy = "wait if it has just started; otherwise resolve the reason that it gives";
            return self.add(Warning, "not_ready", problem, remedy);
        }
        if process.is_discovered {
            let remedy =
                "it is connected to placement. To check it, give its address in --endpoints";
            return self.add(Note, "gateway_not_checked", problem, remedy);
        }
        let if_lost = match process.kind {
            ServerKind::Placement => "replace the member (docs/operating.md)".to_owned(),
            ServerKind::Node => {
                format!("run `admin nodes remove {}` when its replicas are rebuilt", process.id)
            }
            ServerKind::Gateway => "remove it from the endpoints of clients".to_owned(),
        };
        let remedy = format!(
            "read the end of its log, and start it again; if it runs, check the network to it. If it is lost for \
             good, {if_lost}"
        );
        self.add(Warning, "no_response", problem, &remedy);
    }

    fn check_resources(&mut self, process: &SurveyedProcess, report: &ProcessReport) {
        let gauge = |name: &str| report.gauges.get(name).copied().unwrap_or_default();
        let disk = gauge("rangedb_process_disk_state");
        let remedy = match process.kind {
            ServerKind::Node => {
                "enlarge it, add storage nodes, or delete data and run `admin reclaim PREFIX`"
            }
            _ => "enlarge it, or remove other files from it",
        };
        let memory = gauge("rangedb_engine_memory_data_state");
        // The state of the disk includes that of this memory, and is measured more often.
        if memory > 0.0 && disk <= memory + 1.0 {
            self.report_full_memory_engine(process, disk.max(memory) >= DISK_FULL);
        } else if disk >= DISK_FULL {
            self.add(Critical, "disk_full", format!("the disk of {process} is full"), remedy);
        } else if disk > 0.0 {
            self.add(Warning, "disk_low", format!("the disk of {process} is nearly full"), remedy);
        }
        if gauge("rangedb_engine_stalling") > 0.0 {
            let problem = format!("{process} delays writes, because its compactions are behind");
            let remedy = "write more slowly, add storage nodes, or use faster disks";
            self.add(Warning, "engine_stalls", problem, remedy);
        }
        let memory_max = CALL_MEMORY_SHARE_MAX * gauge("rangedb_grpc_call_memory_limit_bytes");
        if gauge("rangedb_grpc_call_memory_bytes") > memory_max {
            let problem = format!("{process} has nearly no memory left for calls");
            let remedy = "raise its memory_limit, or add processes (docs/overload.md)";
            self.add(Warning, "memory_short", problem, remedy);
        }
        if gauge("rangedb_gateway_audit_failing") > 0.0 {
            let problem =
                format!("{process} cannot write its audit log, and refuses administrative changes");
            self.add(Warning, "audit_failing", problem, "check the disk of its --audit-log");
        }
        if let Some(error) = &report.last_error {
            let minutes = ERROR_AGE_MAX.as_secs() / 60;
            let problem =
                format!("{process} logged an error in the last {minutes} minutes: {error}");
            let remedy =
                "read its log; `admin debug bundle FILE` collects the logs of all processes";
            self.add(Warning, "logged_error", problem, remedy);
        }
    }

    fn check_times(&mut self, process: &SurveyedProcess, report: &ProcessReport) {
        if let Some(expires) = report.gauges.get("rangedb_certificate_expires_seconds") {
            let days = (*expires as u64).saturating_sub(report.clock_ms / 1000) / DAY_SECONDS;
            if days < CERTIFICATE_DAYS_MIN {
                let when = humantime::format_rfc3339_seconds(
                    UNIX_EPOCH + Duration::from_secs((*expires as u64).min(DATE_SECONDS_MAX)),
                );
                let problem = format!("a certificate of {process} is valid only until {when}");
                let remedy =
                    "replace it in its --certs-dir; no restart is needed (docs/security.md)";
                self.add(
                    if days == 0 { Critical } else { Warning },
                    "certificate",
                    problem,
                    remedy,
                );
            }
        }
        // Only the clocks of placement members matter. The time of the call does not count as a difference.
        let clock = UNIX_EPOCH + Duration::from_millis(report.clock_ms);
        let difference =
            clock.duration_since(process.answered).or(process.asked.duration_since(clock));
        let difference = difference.unwrap_or_default();
        if process.kind == ServerKind::Placement && difference > CLOCK_DIFFERENCE_MAX {
            let seconds = difference.as_secs();
            let problem =
                format!("the clock of {process} differs from this machine's by {seconds} s");
            self.add(Warning, "clock", problem, "synchronise the clocks of both machines");
        }
    }
}
