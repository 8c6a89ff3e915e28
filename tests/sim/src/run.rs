//! One run, from the start of its clusters to the last check.

use crate::cluster::Cluster;
use crate::context::{HEALING_LIMIT, RunContext};
use crate::excuses::{self, Cause};
use crate::journal::{self, announce};
use crate::plan::Plan;
use crate::{administrator, faults, health, pace, workloads};
use anyhow::{Context as _, Result, ensure};
use rangedb_sim_world::now;
use rangedb_sim_world::random::Generator;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The workloads go on after the faults until this many operations are checked.
pub const OPERATIONS_MIN: u64 = 1000;
const LOAD_BEFORE_FAULTS: Duration = Duration::from_secs(1);
const LOAD_AFTER_FAULTS: Duration = Duration::from_secs(1);

/// The process of the machine `driver`. It returns only if all checkers agree.
pub async fn run(plan: Plan) {
    let clusters = or_fail("start", Cluster::start_all(&plan).await);
    let (faults_end, calm_since, workloads_end) = Default::default();
    let context: &RunContext =
        Box::leak(Box::new(RunContext { plan, clusters, faults_end, calm_since, workloads_end }));
    tokio::task::spawn_local(health::merges::check_each(context));
    or_fail("progress", drive(context).await);
    announce("the work has been checked");
    or_fail("health", health::check(context).await);
}

async fn drive(context: &'static RunContext) -> Result<()> {
    let Plan { load, retention, .. } = context.plan;
    let has_faults = !context.plan.faults.is_empty();
    excuses::set_retention(retention);
    pace::set_load(load);
    pace::set_impatient(has_faults);
    pace::set_callers_per_load(context.plan.callers_per_load());
    pace::set_round_trip(context.plan.distances.longest_round_trip());
    let points = has_faults.then(faults::points::enable).map(|()| Cause::Disturbance.begin());
    let mut tasks: Vec<_> = context
        .plan
        .workloads
        .iter()
        .map(|kind| (kind.into(), workloads::start(*kind, context)))
        .collect();
    let steps = async { or_fail("administrator", administrator::run(context).await) };
    tasks.push((
        "administrator",
        tokio::task::spawn_local(Generator::new("administrator").scope(steps)),
    ));
    sleep(LOAD_BEFORE_FAULTS).await;
    let ((), faulty) = tokio::join!(faults::run(context), async {
        sleep(context.plan.fault_time).await;
        context.faults_end.cancel();
        faults::points::disable();
        drop(points);
        context.cluster().servers().into_iter().filter(|it| !it.is_ready()).collect::<Vec<_>>()
    });
    if context.plan.has_lasting_faults {
        pace::set_load(1);
        Generator::new("lasting faults")
            .scope(faults::lasting::run(context.cluster(), &faulty))
            .await?;
    }
    pace::set_impatient(false);
    pace::set_load(load);
    context.calm_since.set(Some(now()));
    announce("all faults have ended");
    sleep(LOAD_AFTER_FAULTS).await;
    while context.plan.is_whole && journal::counters().get(journal::CHECKED) < Some(&OPERATIONS_MIN)
    {
        ensure!(!context.is_overdue(), "fewer than {OPERATIONS_MIN} operations were answered");
        sleep(Duration::from_secs(1)).await;
    }
    context.workloads_end.cancel();
    pace::set_load(1);
    for (name, task) in tasks {
        // A workload that merely fails again and again ends earlier, with its cause.
        timeout(2 * HEALING_LIMIT, task).await.with_context(|| format!("{name} hangs"))??;
    }
    Ok(())
}

fn or_fail<T>(checker: &str, result: Result<T>) -> T {
    result.unwrap_or_else(|error| journal::fail(checker, &[], format_args!("{error:#}")))
}
