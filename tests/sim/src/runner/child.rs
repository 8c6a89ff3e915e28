//! The process in which one seed runs.

use crate::distances::Distances;
use crate::plan::{Overrides, Plan, Workload};
use crate::scenarios::{Parameters, Scenario};
use crate::{counters, journal, logs, planted, run};
use anyhow::{Result, ensure};
use rangedb_service::process::exit;
use rangedb_sim_world::random::Generator;
use rangedb_sim_world::{Machine, now, trace};
use serde::{Deserialize, Serialize};
use std::backtrace::Backtrace;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::panic::PanicHookInfo;
use tracing_subscriber::filter::Targets;

/// A run that has passed leaves its [`Report`] there.
pub const REPORT_FILE: &str = "report.json";
pub const EXIT_CODE_SKIPPED: u8 = 3;

#[derive(clap::Args)]
pub struct RunOptions {
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    distances: Distances,
    /// Run a fixed scenario instead of a plan
    #[arg(long, conflicts_with = "Overrides")]
    scenario: Option<Scenario>,
    #[command(flatten)]
    parameters: Parameters,
    /// Switch on a bug of `planted --list`
    #[arg(long, value_name = "BUG")]
    plant: Option<String>,
    /// Print logs, such as `rangedb=info,rangedb_sim=debug`
    #[arg(long, value_name = "FILTER")]
    log: Option<Targets>,
    /// Print all that the trace covers, so that `diff` finds where two runs part
    #[arg(long)]
    print_trace: bool,
    /// Print how often each rare path was reached
    #[arg(long)]
    counters: bool,
}

#[derive(clap::Args)]
pub struct Child {
    seed: u64,
    #[command(flatten)]
    options: RunOptions,
    /// End at once if the plan lacks this workload
    #[arg(long, value_name = "WORK")]
    only_with: Option<Workload>,
}

impl Child {
    pub fn run(self) -> Result<Infallible> {
        ensure!(std::fs::read_dir(".")?.next().is_none(), "the current directory is not empty");
        if let Some(bug) = &self.options.plant {
            planted::plant(bug)?;
        }
        // Killed processes close no files.
        rangedb_service::open_files::raise_limit();
        logs::install(self.options.log.clone().unwrap_or_default())?;
        std::panic::set_hook(Box::new(fail_by_panic));
        // The process ends inside the world, so that no destructor of a server runs outside of it.
        rangedb_sim_world::run(self.seed, move || async move { exit(self.simulate().await) })
    }

    /// Returns the exit code.
    async fn simulate(self) -> u8 {
        let RunOptions { overrides, distances, .. } = &self.options;
        let plan =
            Generator::new("plan").enter(|| Plan::choose(overrides).spread(overrides, distances));
        if self.only_with.is_some_and(|kind| !plan.workloads.contains(&kind)) {
            return EXIT_CODE_SKIPPED;
        }
        if self.options.print_trace {
            trace::print();
        }
        let workloads = plan.workloads.clone();
        if let Some(scenario) = self.options.scenario {
            scenario.run(&self.options.parameters, distances).await;
        } else {
            println!("seed {}\n{}", self.seed, plan.to_string().trim_end());
            run::run(plan).await;
        }
        let report = Report::of_this_run(&workloads);
        if self.options.counters {
            report.paths.iter().for_each(|(path, count)| println!("{count:9} {path}"));
        }
        println!("passed: {report}\ntrace {:016x}", report.trace);
        let json = serde_json::to_vec(&report).expect("a report has only text as keys");
        std::fs::write(REPORT_FILE, json).expect("the folder of the run is writable");
        0
    }
}

/// Servers catch some panics and go on, which would hide them.
fn fail_by_panic(panic: &PanicHookInfo) {
    if std::env::var_os("RUST_BACKTRACE").is_some_and(|value| value != "0") {
        println!("{}", Backtrace::force_capture());
    }
    let message = panic.to_string().replace('\n', " ");
    if Machine::all().next().is_some() {
        journal::fail("panic", &[], message);
    }
    println!("FAILED panic on a real thread: {message}");
    exit(1)
}

#[derive(Serialize, Deserialize)]
pub struct Report {
    pub trace: u64,
    pub simulated_seconds: f64,
    pub operations: u64,
    pub faults: u64,
    pub work: Vec<String>,
    /// What a scenario has measured.
    pub summary: String,
    /// How often each rare path was reached.
    pub paths: BTreeMap<String, u64>,
}

impl Report {
    fn of_this_run(workloads: &[Workload]) -> Self {
        let mut paths = counters::collect();
        Self {
            trace: trace::hash(),
            simulated_seconds: now().as_secs_f64(),
            operations: paths.remove(journal::CHECKED).unwrap_or_default(),
            faults: paths.remove(journal::FAULTS).unwrap_or_default(),
            work: workloads.iter().map(|kind| <&str>::from(kind).to_owned()).collect(),
            summary: journal::summary(),
            paths,
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { simulated_seconds: seconds, operations, faults, .. } = self;
        write!(formatter, "{seconds:.0} simulated s, {operations} operations, {faults} faults")
    }
}
