//! Injects the faults of the plan. They overlap, and each one undoes itself.

mod folders;
pub mod lasting;
mod machines;
mod network;
mod strike;

use crate::plan::Fault;
use crate::scene::Scene;
use rangedb_sim_world::random;
use std::rc::Rc;
use std::time::Duration;
use strike::{Strike, Survey};
use tokio::sync::RwLock;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;

/// The next fault waits this long if placement does not answer, so that the cluster serves most of the time.
const RESPITE: Duration = Duration::from_secs(2);

/// Returns after `faults_end`, when every fault is undone.
pub async fn run(scene: &'static Scene) {
    let mut faults = Vec::new();
    if !scene.plan.faults.is_empty() {
        scene.faults_end.run_until_cancelled(schedule(scene, &mut faults)).await;
    }
    for (_, task) in faults {
        task.await.expect("a panic ends the run");
    }
}

async fn schedule(scene: &'static Scene, faults: &mut Vec<(Fault, JoinHandle<()>)>) {
    let mut surveys: Vec<_> = scene.clusters.iter().map(Survey::new).collect();
    let kinds: Vec<_> =
        scene.plan.faults.iter().flat_map(|kind| vec![*kind; weight(*kind)]).collect();
    let overlap = Rc::new(RwLock::new(()));
    loop {
        let cluster = if random::one_in(2) { 0 } else { random::below(surveys.len()) };
        let survey = &mut surveys[cluster];
        if survey.refresh().await.is_err() && !random::one_in(4) {
            sleep(RESPITE).await;
        }
        let kind = *random::pick(&kinds);
        faults.retain(|(_, task)| !task.is_finished());
        if may_overlap_itself(kind) || faults.iter().all(|(running, _)| *running != kind) {
            let strike = survey.aim(scene, kind).await;
            faults.push((kind, spawn_local(inject(strike, Rc::clone(&overlap)))));
        }
        sleep(random::millis(if random::one_in(4) { 0..=1000 } else { 1200..=3500 })).await;
    }
}

const fn weight(kind: Fault) -> usize {
    match kind {
        Fault::Cut => 8,
        Fault::OneWay => 6,
        Fault::Crash | Fault::PowerCut | Fault::Pause => 4,
        Fault::LostFolder | Fault::MovedFolder | Fault::CopiedFolder => 1,
        _ => 2,
    }
}

/// False where the end of one fault could undo another of its kind, or where they would only queue up.
const fn may_overlap_itself(kind: Fault) -> bool {
    use Fault::{Crash, Cut, OneWay, Pause, PowerCut, Restart, Suspension};
    matches!(kind, Crash | Restart | PowerCut | Pause | Suspension | Cut | OneWay)
}

/// All faults share `overlap`, except for one that must be alone.
async fn inject(strike: Strike, overlap: Rc<RwLock<()>>) {
    let Ok(shared) = overlap.try_read() else { return };
    match strike.kind {
        Fault::Crash | Fault::Restart | Fault::PowerCut => machines::end_processes(&strike).await,
        Fault::Pause | Fault::Suspension => machines::pause(&strike).await,
        Fault::ClockDrift => machines::drift_clocks(&strike).await,
        Fault::ClockJump => machines::jump_clock(&strike).await,
        Fault::SlowDisk => machines::slow_disks(&strike).await,
        Fault::FullDisk => machines::fill_disks(&strike).await,
        Fault::Cut => network::cut(&strike).await,
        Fault::OneWay => network::cut_one_way(&strike).await,
        Fault::Delay => network::delay(&strike).await,
        Fault::Reconnect => network::reconnect(&strike).await,
        Fault::StaleName => network::stale_name(&strike).await,
        Fault::LostFolder => folders::lose(&strike).await,
        Fault::MovedFolder => folders::relocate(&strike).await,
        Fault::CopiedFolder => {
            drop(shared);
            let _alone = overlap.write().await;
            folders::start_copy(&strike).await;
        }
    }
}
