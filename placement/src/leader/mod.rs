//! What runs only while this member leads placement.
//!
//! A term begins after leadership was confirmed, so that everything committed before is applied. It ends as soon as
//! leadership is lost or cannot be confirmed any more; then the streams of nodes and gateways end, and all state that
//! was built from reports is dropped. Invariant: at most one leadership term at a time, and none of its state outlives
//! it.

mod backups;
mod control_loop;
mod drains;
mod folder_probes;
mod gateways;
mod operator;
mod plan_scope;
mod power_failure;
pub mod range_jobs;
mod recovery;
mod recovery_progress;
mod region;
mod replication;
mod seats;
mod sessions;
mod slow_disks;
mod state;
mod successors;
mod temporary_bounds;
mod upgrade;
pub mod view;
mod write_guards;

pub(crate) use backups::{backup_warnings, recent_time};
pub use gateways::GATEWAYS_MAX;
pub(crate) use power_failure::power_failures;
pub(crate) use replication::replication_warnings;
pub(crate) use seats::{JOIN_ADVICE, Roster, ServerReport};
pub use sessions::Session;
pub(crate) use slow_disks::slow_disks;
pub use state::LeaderState;
pub(crate) use state::index_to_wire;

use crate::consensus::{Consensus, Term};
use crate::metrics::{self, IS_LEADER, LEADER_TERMS};
use crate::oracle::TimestampService;
use crate::settings::Deployment;
use crate::state::State;
use rangedb_host::{SystemClock, Tasks};
use std::sync::Arc;
use std::time::Duration;
use successors::Advantage;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a confirmation of leadership may take.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the next attempt after leadership could not be confirmed.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The state of the present leadership term; `None` while this member does not lead.
pub type CurrentLeaderState = watch::Receiver<Option<Arc<LeaderState>>>;

/// Runs a leadership term whenever this member leads, until cancelled.
pub(crate) async fn run(
    consensus: Arc<Consensus>,
    timestamps: Arc<TimestampService>,
    clock: SystemClock,
    deployment: Deployment,
    current: watch::Sender<Option<Arc<LeaderState>>>,
    cancel: CancellationToken,
) {
    let mut leadership = consensus.leadership();
    while let Some(Some(term)) = cancel.run_until_cancelled(next_term(&consensus)).await {
        let tasks = Tasks { cancel: cancel.child_token(), ..Tasks::default() };
        let leader = LeaderState::new(consensus.clone(), clock, deployment, tasks.cancel.clone());
        let leader = Arc::new(leader);
        tracing::info!(term = term.0, "serving as placement's leader");
        LEADER_TERMS.inc();
        IS_LEADER.set(1);
        current.send_replace(Some(leader.clone()));
        tokio::select! {
            () = cancel.cancelled() => {}
            _ = leadership.wait_for(|now| !now.is_leader || now.term != term) => {}
            // After a panic of the loops the term goes on, so that timestamps and lookups are still served.
            Ok(()) = tasks.run(run_loops(leader, Arc::clone(&timestamps))) => {}
        }
        current.send_replace(None);
        tasks.stop().await;
        metrics::BACKUP_OVERDUE.set(0);
        metrics::BACKUP_RESTORABLE_AGE.set(0);
        metrics::POSSIBLE_LOSS.set(0);
        metrics::REPLICATION_LAG.set(0);
        IS_LEADER.set(0);
        tracing::info!(term = term.0, "no longer serving as placement's leader");
    }
}

/// Waits until this member leads and a quorum has confirmed it. `None` if consensus has stopped.
async fn next_term(consensus: &Consensus) -> Option<Term> {
    // The feature level of a new cluster is chosen before any other process joins it.
    let mut revisions = consensus.revisions();
    while consensus.read(State::cluster_id).is_none() {
        revisions.changed().await.ok()?;
    }
    let mut leadership = consensus.leadership();
    loop {
        leadership.wait_for(|now| now.is_leader).await.ok()?;
        match consensus.confirm_leadership(Instant::now() + CONFIRM_TIMEOUT).await {
            Ok(term) => return Some(term),
            Err(error) => tracing::debug!(%error, "leadership is not confirmed"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Returns when one of the leader's loops finds that leadership is lost.
async fn run_loops(leader: Arc<LeaderState>, timestamps: Arc<TimestampService>) {
    tokio::select! {
        () = control_loop::run(&leader) => {}
        () = recovery::run(&leader) => {}
        () = successors::run(&leader, &timestamps, Advantage::Callers) => {}
        () = successors::run(&leader, &timestamps, Advantage::ProcessorTime) => {}
        () = region::run(&leader, &timestamps) => {}
        () = seats::run(&leader, &timestamps) => {}
    }
}
