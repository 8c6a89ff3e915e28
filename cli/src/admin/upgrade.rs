//! `admin upgrade`. Shows the releases of all processes, and finalises an upgrade. See docs/operate/upgrades.md.

use super::diagnosis::{Collector, Scope, require_gateway};
use super::{Admin, read, written};
use crate::support::exit::{Exit, Failure};
use crate::support::options::Options;
use crate::support::progress::Progress;
use crate::support::{moment, output};
use rangedb_cli_formats::MapToVec as _;
use rangedb_diagnosis::rolling::{self, ProcessName, RollingAction, RollingGoal, RollingStep};
use rangedb_proto::v1::{FinaliseUpgradeRequest, GetUpgradeRequest, ProcessStatus, UpgradeStatus};
use serde::Serialize;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep};

/// Default maximum time to wait for the new level to become active.
const FINALISE_LIMIT: Duration = Duration::from_secs(60);
/// Default maximum time to wait until the next step is safe.
const CHECK_LIMIT: Duration = Duration::from_secs(600);
/// Polling interval.
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show the release and feature levels of all processes, and what prevents finalising the upgrade
    Status,
    /// Name the next step of a rolling upgrade or restart; the exit code is 1 if it is not safe now
    Check(CheckArguments),
    /// Enable the features of the new release. Afterwards the old release can no longer be used
    Finalise,
}

#[derive(Debug, clap::Args)]
pub struct CheckArguments {
    /// When the upgrade or restart began, such as 20m (ago) or 2026-01-31T13:00+01:00; all processes that started
    /// earlier are to be restarted [default: those with an older release than others]
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = moment::parse_time)]
    since: Option<SystemTime>,
    /// Check whether this process may be stopped now: server/ADDRESS, placement/ID, node/ID or gateway/ADDRESS
    #[arg(long, value_name = "PROCESS", conflicts_with = "since")]
    stop: Option<ProcessName>,
    /// Wait until the step is safe, at most for --timeout [default: 10m]
    #[arg(long)]
    wait: bool,
}

#[derive(Debug, Serialize)]
struct CheckJson {
    #[serde(flatten)]
    status: Option<UpgradeJson>,
    next: RollingStep,
}

#[derive(Debug, Serialize)]
struct UpgradeJson {
    active_level: u32,
    target_level: u32,
    newest_level: u32,
    processes: Vec<ProcessJson>,
    blockers: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ProcessJson {
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u64>,
    address: String,
    software_version: String,
    level_min: u32,
    level_max: u32,
    /// The target level that the process has persisted; absent if it does not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    persisted_level: Option<u32>,
    halted: Vec<String>,
}

impl ProcessJson {
    fn new(process: &ProcessStatus) -> Self {
        Self {
            kind: process.kind.clone(),
            id: (process.id != 0).then_some(process.id),
            address: process.address.clone(),
            software_version: process.software_version.clone(),
            level_min: process.level_min,
            level_max: process.level_max,
            persisted_level: (process.persisted_level != 0).then_some(process.persisted_level),
            halted: process.halted.clone(),
        }
    }

    fn row(&self) -> Vec<String> {
        let levels = match (self.level_min, self.level_max) {
            (0, _) => "?".to_owned(),
            (min, max) if min == max => max.to_string(),
            (min, max) => format!("{min} to {max}"),
        };
        let state = match (self.persisted_level, self.halted.len()) {
            (None, _) => "no response".to_owned(),
            (Some(_), 0) => "up".to_owned(),
            (Some(_), count) => format!("{count} replicas halted"),
        };
        vec![
            self.kind.clone(),
            self.id.map(|id| id.to_string()).unwrap_or_default(),
            self.address.clone(),
            self.software_version.clone(),
            levels,
            state,
        ]
    }
}

impl UpgradeJson {
    fn new(status: &UpgradeStatus) -> Self {
        Self {
            active_level: status.active_level,
            target_level: status.target_level,
            newest_level: status.newest_level,
            processes: status.processes.iter().map_to_vec(ProcessJson::new),
            blockers: status.blockers.clone(),
        }
    }

    fn is_done(&self) -> bool {
        self.active_level == self.newest_level
    }

    fn text(&self) -> String {
        let Self { active_level, target_level, newest_level, .. } = self;
        let state = if self.is_done() {
            "all features of the installed releases are active".to_owned()
        } else if target_level > active_level {
            format!("level {target_level} is being finalised")
        } else if self.blockers.is_empty() {
            format!("level {newest_level} can be finalised with `admin upgrade finalise`")
        } else {
            format!("level {newest_level} cannot be finalised yet")
        };
        let head = ["PROCESS", "ID", "ADDRESS", "RELEASE", "LEVELS", "STATE"];
        let mut lines = vec![
            format!("feature level {active_level}: {state}"),
            format!(
                "\n{}",
                output::table(&head, self.processes.iter().map_to_vec(ProcessJson::row))
            ),
        ];
        lines.extend(output::section("BLOCKERS", &self.blockers));
        let mut others = Vec::<String>::new();
        for process in &self.processes {
            others.extend_from_slice(&process.halted);
        }
        others.retain(|why| !self.blockers.iter().any(|blocker| blocker.contains(why.as_str())));
        lines.extend(output::section("HALTED REPLICAS", &others));
        lines.join("\n")
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    let status = match command {
        Command::Status | Command::Check(_) => get_status(&mut admin).await?,
        Command::Finalise => finalise(&mut admin).await?,
    };
    let json = UpgradeJson::new(&status);
    output::print(admin.output, &json, UpgradeJson::text)
}

/// Runs `admin upgrade check`.
pub async fn check(arguments: &CheckArguments, options: &Options) -> Result<(), Failure> {
    let goal = match (&arguments.stop, arguments.since) {
        (Some(process), _) => RollingGoal::Stop(process.clone()),
        (None, Some(since)) if since > rangedb_host::wall_time() => {
            return Err(Failure::usage("--since is in the future; check its zone"));
        }
        (None, Some(since)) => RollingGoal::StartedSince(since),
        (None, None) => RollingGoal::NewestRelease,
    };
    let deadline = Instant::now() + options.timeout.unwrap_or(CHECK_LIMIT);
    let progress = Progress::spinner("asking all processes");
    let (survey, next) = loop {
        let began = Instant::now();
        let survey = Collector::new(options, Scope::Summary)?.survey().await?;
        let next = rolling::next_step(&survey, &goal).map_err(Failure::usage)?;
        if next.blockers.is_empty() || !arguments.wait || Instant::now() >= deadline {
            break (survey, next);
        }
        progress.set(&format!("waiting: {}", next.blockers.join("; ")));
        // A large or slow cluster is asked less often.
        sleep(PAUSE.max(began.elapsed())).await;
    };
    drop(progress);
    require_gateway(&survey)?;
    let status = survey.cluster.as_ref().ok().map(|cluster| UpgradeJson::new(&cluster.upgrade));
    let json = CheckJson { status, next };
    output::print(options.output, &json, |json| step_text(&json.next))?;
    if json.next.blockers.is_empty() {
        return Ok(());
    }
    Err(Failure::not_met("the next step is not safe now"))
}

fn step_text(step: &RollingStep) -> String {
    let action = match &step.action {
        RollingAction::Restart { name, remaining, .. } => {
            format!("restart {name} ({remaining} to go)")
        }
        RollingAction::Finalise => {
            "`admin upgrade finalise`; there is no way back after it".to_owned()
        }
        RollingAction::Wait => "wait".to_owned(),
        RollingAction::Done => "nothing, no process is left to restart".to_owned(),
    };
    if step.blockers.is_empty() {
        return format!("next: {action}");
    }
    format!("next, but not now: {action}\n\nBLOCKERS\n{}", step.blockers.join("\n"))
}

async fn get_status(admin: &mut Admin) -> Result<UpgradeStatus, Failure> {
    read(admin.client.get_upgrade(GetUpgradeRequest {}).await)
}

/// Sets the target level and waits until it is active, which requires that all processes have persisted it.
async fn finalise(admin: &mut Admin) -> Result<UpgradeStatus, Failure> {
    let deadline = admin.wait_until(FINALISE_LIMIT);
    let progress = Progress::spinner("finalising the upgrade");
    let mut status = written(admin.client.finalise_upgrade(FinaliseUpgradeRequest {}).await)?;
    while status.active_level < status.target_level {
        if Instant::now() >= deadline {
            return Err(Failure::new(
                Exit::Unavailable,
                format!(
                    "level {} is not active yet; it becomes active without another command after these blockers are resolved: {}",
                    status.target_level,
                    status.blockers.join("; ")
                ),
            ));
        }
        progress.set(&format!("finalising the upgrade: {}", status.blockers.join("; ")));
        sleep(PAUSE).await;
        match get_status(admin).await {
            Ok(now) => status = now,
            // Placement may be electing a leader.
            Err(failure) if failure.exit == Exit::Unavailable => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_contains_all_processes_and_blockers() {
        let process = ProcessStatus {
            kind: "node".into(),
            id: 3,
            address: "h:1".into(),
            software_version: "0.1.0".into(),
            level_min: 1,
            level_max: 2,
            persisted_level: 1,
            halted: vec!["stopped at 7".into()],
        };
        let gateway = ProcessStatus { kind: "gateway".into(), ..ProcessStatus::default() };
        let status = UpgradeStatus {
            active_level: 1,
            target_level: 1,
            newest_level: 2,
            processes: vec![process, gateway],
            blockers: vec!["node 3: stopped at 7".into()],
        };
        let json = UpgradeJson::new(&status);
        assert_eq!(
            serde_json::to_string(&json).unwrap(),
            concat!(
                r#"{"active_level":1,"target_level":1,"newest_level":2,"processes":["#,
                r#"{"kind":"node","id":3,"address":"h:1","software_version":"0.1.0","#,
                r#""level_min":1,"level_max":2,"persisted_level":1,"halted":["stopped at 7"]},"#,
                r#"{"kind":"gateway","address":"","software_version":"","level_min":0,"level_max":0,"#,
                r#""halted":[]}],"blockers":["node 3: stopped at 7"]}"#
            )
        );
        let text = json.text();
        assert!(text.contains("level 2 cannot be finalised yet"), "{text}");
        assert!(text.contains("1 to 2") && text.contains("no response"), "{text}");
        assert_eq!(text.matches("stopped at 7").count(), 1, "{text}");
    }
}
