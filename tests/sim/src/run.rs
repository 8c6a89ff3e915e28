//! One run, from the start of its clusters to the last check.

use crate::cluster::Cluster;
use crate::journal::{self, announce};
use crate::plan::Plan;
use crate::scene::{HEALING_LIMIT, Scene};
use crate::{administrator, faults, health, work};
use anyhow::{Context as _, Result, ensure};
use rangedb_sim_world::now;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The work goes on after the faults until this many operations are judged.
pub const OPERATIONS_MIN: u64 = 1000;
const WORK_BEFORE_FAULTS: Duration = Duration::from_secs(3);
const WORK_AFTER_FAULTS: Duration = Duration::from_secs(3);

/// The process of the machine `director`. It returns only if all judges agree.
pub async fn run(plan: Plan) {
    let clusters = verdict("start", Cluster::start_all(&plan).await);
    let (faults_end, calm_since, work_ends) = Default::default();
    let scene = Box::leak(Box::new(Scene { plan, clusters, faults_end, calm_since, work_ends }));
    verdict("progress", direct(scene).await);
    announce("the work has been judged");
    verdict("health", health::check(scene).await);
}

async fn direct(scene: &'static Scene) -> Result<()> {
    let mut tasks: Vec<_> =
        scene.plan.work.iter().map(|kind| (kind.into(), work::start(*kind, scene))).collect();
    let steps = async { verdict("administrator", administrator::run(scene).await) };
    tasks.push(("administrator", tokio::task::spawn_local(steps)));
    sleep(WORK_BEFORE_FAULTS).await;
    let ((), stricken) = tokio::join!(faults::run(scene), async {
        sleep(scene.plan.fault_time).await;
        scene.faults_end.cancel();
        scene.cluster().servers().into_iter().filter(|it| !it.is_ready()).collect::<Vec<_>>()
    });
    if scene.plan.has_lasting_faults {
        faults::lasting::run(scene.cluster(), &stricken).await?;
    }
    scene.calm_since.set(Some(now()));
    announce("all faults have ended");
    sleep(WORK_AFTER_FAULTS).await;
    while scene.plan.is_whole && journal::counters().get(journal::JUDGED) < Some(&OPERATIONS_MIN) {
        ensure!(!scene.is_overdue(), "fewer than {OPERATIONS_MIN} operations were answered");
        sleep(Duration::from_secs(1)).await;
    }
    scene.work_ends.cancel();
    for (name, task) in tasks {
        // Work that merely fails again and again ends earlier, with its cause.
        timeout(2 * HEALING_LIMIT, task).await.with_context(|| format!("{name} hangs"))??;
    }
    Ok(())
}

fn verdict<T>(judge: &str, result: Result<T>) -> T {
    result.unwrap_or_else(|error| journal::fail(judge, &[], format_args!("{error:#}")))
}
