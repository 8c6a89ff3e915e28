//! Injects the faults of the plan. They overlap, and each one undoes itself.

mod busy;
pub mod folders;
pub mod lasting;
mod machines;
mod network;
pub mod points;
mod victims;

use crate::context::RunContext;
use crate::excuses::Cause;
use crate::plan::FaultKind;
use rangedb_sim_world::random::{self, Generator};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::sleep;
use victims::{Fault, Survey};

/// The next fault waits this long if placement does not answer, so that the cluster serves most of the time.
const RECOVERY_PAUSE: Duration = Duration::from_millis(600);

/// Returns after `faults_end`, when every fault is undone.
pub async fn run(context: &'static RunContext) {
    let mut faults = Vec::new();
    if !context.plan.faults.is_empty() {
        let schedule = Generator::new("faults").scope(schedule(context, &mut faults));
        let busy = Generator::new("busy servers").scope(busy::run(context));
        tokio::join!(context.faults_end.run_until_cancelled(schedule), busy);
    }
    for (_, task) in faults {
        task.await.expect("a panic ends the run");
    }
}

/// The kinds of the faults and the pauses between them depend on the seed alone. Each fault has a generator of its own for
/// the choices that depend on the state of the cluster.
async fn schedule(context: &'static RunContext, faults: &mut Vec<(FaultKind, JoinHandle<()>)>) {
    let mut surveys: Vec<_> = context.clusters.iter().map(Survey::new).collect();
    let kinds: Vec<_> =
        context.plan.faults.iter().flat_map(|kind| vec![*kind; weight(*kind)]).collect();
    let overlap = Rc::new(RwLock::new(()));
    for number in 1..=u64::MAX {
        let cluster = if random::one_in(2) { 0 } else { random::below(surveys.len()) };
        let survey = &mut surveys[cluster];
        let may_recover = !random::one_in(4);
        if survey.refresh(context.plan.distances.longest_round_trip()).await.is_err() && may_recover
        {
            sleep(RECOVERY_PAUSE).await;
        }
        let kind = *random::pick(&kinds);
        faults.retain(|(_, task)| !task.is_finished());
        if may_overlap_itself(kind) || faults.iter().all(|(running, _)| *running != kind) {
            let generator = Generator::new(&format!("fault {number}"));
            let fault = generator.scope(survey.aim(context, kind)).await;
            faults.push((kind, spawn_local(generator.scope(inject(fault, Rc::clone(&overlap))))));
        }
        sleep(random::millis(if random::one_in(2) { 0..=150 } else { 150..=900 })).await;
    }
}

const fn weight(kind: FaultKind) -> usize {
    match kind {
        FaultKind::Cut => 8,
        FaultKind::OneWay | FaultKind::Stall => 6,
        FaultKind::Crash | FaultKind::PowerCut | FaultKind::Pause | FaultKind::StoppedClocks => 4,
        FaultKind::LostFolder
        | FaultKind::MovedFolder
        | FaultKind::CopiedFolder
        | FaultKind::StalledElection => 1,
        _ => 2,
    }
}

/// False where the end of one fault could undo another of its kind, or where they would only queue up.
const fn may_overlap_itself(kind: FaultKind) -> bool {
    use FaultKind::{Crash, Cut, OneWay, Pause, PowerCut, Restart, Stall, Suspension};
    matches!(kind, Crash | Restart | PowerCut | Pause | Suspension | Stall | Cut | OneWay)
}

/// All faults share `overlap`, except for one that must be alone.
async fn inject(fault: Fault, overlap: Rc<RwLock<()>>) {
    let Ok(shared) = overlap.try_read() else { return };
    let cause = if fault.kind == FaultKind::Restart { Cause::Disturbance } else { Cause::Fault };
    let _active = cause.begin();
    match fault.kind {
        FaultKind::Crash | FaultKind::Restart | FaultKind::PowerCut => {
            machines::end_processes(&fault).await
        }
        FaultKind::Pause | FaultKind::Suspension => machines::pause(&fault).await,
        FaultKind::StoppedClocks => machines::stop_clocks(&fault).await,
        FaultKind::Stall => points::stall(&fault).await,
        FaultKind::StalledElection => machines::stall_election(&fault).await,
        FaultKind::ClockDrift => machines::drift_clocks(&fault).await,
        FaultKind::ClockJump => machines::jump_clock(&fault).await,
        FaultKind::SlowDisk => machines::slow_disks(&fault).await,
        FaultKind::FullDisk => machines::fill_disks(&fault).await,
        FaultKind::Cut => network::cut(&fault).await,
        FaultKind::OneWay => network::cut_one_way(&fault).await,
        FaultKind::Delay => network::delay(&fault).await,
        FaultKind::Reconnect => network::reconnect(&fault).await,
        FaultKind::StaleName => network::stale_name(&fault).await,
        FaultKind::LostFolder => folders::lose(&fault).await,
        FaultKind::MovedFolder => folders::relocate(&fault).await,
        FaultKind::CopiedFolder => {
            drop(shared);
            let _alone = overlap.write().await;
            folders::start_copy(&fault).await;
        }
    }
}
