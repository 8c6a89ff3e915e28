//! One run, from the start of its clusters through its phases to the last check.

use crate::cluster::Cluster;
use crate::context::{HEALING_LIMIT, RunContext};
use crate::excuses::{self, Cause};
use crate::journal::{self, announce};
use crate::pace::{self, Phase};
use crate::plan::Plan;
use crate::{administrator, clock_errors, faults, health, workloads};
use anyhow::{Context as _, Result};
use rangedb_sim_world::random::Generator;
use std::time::Duration;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

const LOAD_BEFORE_FAULTS: Duration = Duration::from_secs(1);
/// The load goes on after the faults until this many operations are checked, but only for so long.
const OPERATIONS_WANTED: u64 = 1000;
const SECONDS_AFTER_FAULTS_MAX: u32 = 30;
/// A task that merely fails again and again ends earlier, with its cause.
const HANG_LIMIT: Duration = HEALING_LIMIT.saturating_mul(2);
/// The cluster's time follows no larger error of the clocks.
const TIME_AHEAD_MAX: Duration = Duration::from_secs(20);

/// A workload or the administrator, with its name.
type Task = (&'static str, JoinHandle<()>);

/// The process of the machine `driver`. It returns only if all checkers agree.
pub async fn run(plan: Plan) {
    let clusters = or_fail("start", Cluster::start_all(&plan).await);
    let context: &RunContext = Box::leak(Box::new(RunContext::new(plan, clusters)));
    spawn_local(health::merges::check_each(context));
    or_fail("progress", drive(context).await);
    announce("the work has been checked");
    or_fail("health", health::check(context).await);
}

async fn drive(context: &'static RunContext) -> Result<()> {
    let plan = &context.plan;
    let has_faults = !plan.faults.is_empty();
    excuses::set_retention(plan.retention);
    pace::set_load(plan.load);
    pace::set_impatient(has_faults);
    pace::set_round_trip(plan.distances.longest_round_trip());
    // Fault points and impatient clients make calls fail also between the faults.
    let disturbance = has_faults.then(faults::points::enable).map(|()| Cause::Disturbance.begin());
    let saturation = excuses::cause_of_load(plan).map(Cause::begin);
    let tasks = start_tasks(context);
    stress(context).await?;

    enter(context, Phase::Recovery, "the load ends");
    pace::set_load(1);
    context.workloads_end.cancel();
    let (ended, ()) = tokio::join!(
        timeout(HANG_LIMIT, await_end_of_stress(context, &tasks)),
        health::look_for_differences(context)
    );
    ended.context("a workload or the administrator hangs")?;
    context.renew_deadline();
    // While the cluster's time waits for the true one, nothing expires.
    sleep(clock_errors::ahead().min(TIME_AHEAD_MAX)).await;
    drop((disturbance, saturation));
    sleep(excuses::aftermath()).await;

    enter(context, Phase::Calm, "the calm phase begins");
    sleep(pace::patient_timeout()).await;
    context.calm_end.cancel();
    for (name, task) in tasks {
        timeout(HANG_LIMIT, task).await.with_context(|| format!("{name} hangs"))??;
    }
    Ok(())
}

fn start_tasks(context: &'static RunContext) -> Vec<Task> {
    let kinds = context.plan.workloads.iter();
    let mut tasks: Vec<Task> =
        kinds.map(|kind| (kind.into(), workloads::start(*kind, context))).collect();
    let steps = async move { or_fail("administrator", administrator::run(context).await) };
    tasks.push(("administrator", spawn_local(Generator::new("administrator").scope(steps))));
    tasks
}

/// Returns when the load should end.
async fn stress(context: &'static RunContext) -> Result<()> {
    sleep(LOAD_BEFORE_FAULTS).await;
    let ((), faulty) = tokio::join!(faults::run(context), async {
        sleep(context.plan.fault_time).await;
        context.faults_end.cancel();
        faults::points::disable();
        context.cluster().servers().into_iter().filter(|it| !it.is_ready()).collect::<Vec<_>>()
    });
    if context.plan.has_lasting_faults {
        pace::set_load(1);
        Generator::new("lasting faults")
            .scope(faults::lasting::run(context.cluster(), &faulty))
            .await?;
        pace::set_load(context.plan.load);
    }
    announce("all faults have ended");
    for _ in 0..SECONDS_AFTER_FAULTS_MAX {
        sleep(Duration::from_secs(1)).await;
        let checked = journal::counters().remove(journal::CHECKED).unwrap_or_default();
        if checked >= OPERATIONS_WANTED || !context.plan.is_whole {
            break;
        }
    }
    Ok(())
}

async fn await_end_of_stress(context: &RunContext, tasks: &[Task]) {
    let running = || tasks.iter().filter(|(_, task)| !task.is_finished()).count();
    while context.calm_workloads.get() < running() {
        sleep(Duration::from_millis(200)).await;
    }
}

fn enter(context: &RunContext, phase: Phase, event: &str) {
    announce(event);
    pace::set_phase(phase);
    context.renew_deadline();
}

fn or_fail<T>(checker: &str, result: Result<T>) -> T {
    result.unwrap_or_else(|error| journal::fail(checker, &[], format_args!("{error:#}")))
}
