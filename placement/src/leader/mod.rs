//! What runs only while this member leads placement.
//!
//! Owns: leadership terms. A term begins after leadership was confirmed, so that everything committed before is
//! applied. It ends as soon as leadership is lost or cannot be confirmed any more; then the streams of nodes and
//! gateways end, and all state that was built from reports is dropped.
//! Must not know: the messages of nodes and gateways, except for the commands that it sends.
//! Invariant: at most one leadership term at a time, and none of its state outlives it.

mod backups;
mod control_loop;
mod gateways;
pub mod operator;
mod plan_scope;
mod power_failure;
pub mod range_jobs;
mod recovery;
mod recovery_progress;
mod replication;
mod seats;
mod sessions;
mod state;
mod upgrade;
pub mod view;
mod write_guards;

pub(crate) use backups::backup_warnings;
pub use gateways::Gateway;
pub(crate) use power_failure::power_failures;
pub(crate) use replication::replication_warnings;
pub(crate) use seats::{JOIN_ADVICE, Roster, ServerReport};
pub use sessions::Session;
pub use state::LeaderState;
pub(crate) use state::index_to_wire;
pub use upgrade::{Process, Upgrade};

use crate::consensus::Consensus;
use crate::metrics::{IS_LEADER, LEADER_TERMS};
use crate::settings::Deployment;
use crate::state::State;
use rangedb_host::SystemClock;
use rangedb_types::MonotonicClock;
use std::sync::Arc;
use std::time::Duration;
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
    clock: SystemClock,
    deployment: Deployment,
    current: watch::Sender<Option<Arc<LeaderState>>>,
    cancel: CancellationToken,
) {
    // The feature level of a new cluster is chosen before any other process joins it.
    let mut revisions = consensus.revisions();
    while consensus.read(State::cluster_id).is_none() {
        let Some(Ok(())) = cancel.run_until_cancelled(revisions.changed()).await else { return };
    }
    let mut leadership = consensus.leadership();
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            led = leadership.wait_for(|now| now.is_leader) => if led.is_err() { return },
        }
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        let term = tokio::select! {
            () = cancel.cancelled() => return,
            confirmed = consensus.confirm_leadership(deadline) => match confirmed {
                Ok(term) => term,
                Err(error) => {
                    tracing::debug!(%error, "leadership is not confirmed");
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
            },
        };
        let ended = cancel.child_token();
        let leader =
            LeaderState::new(consensus.clone(), clock, clock.now(), deployment, ended.clone());
        let leader = Arc::new(leader);
        tracing::info!(term = term.0, "serving as placement's leader");
        LEADER_TERMS.inc();
        IS_LEADER.set(1);
        current.send_replace(Some(leader.clone()));
        tokio::select! {
            () = cancel.cancelled() => {}
            _ = leadership.wait_for(|now| !now.is_leader || now.term != term) => {}
            () = control_loop::run(&leader) => {}
            () = recovery::run(&leader) => {}
            () = seats::run(&leader) => {}
        }
        backups::reset_metrics();
        power_failure::reset_metrics();
        replication::reset_metrics();
        ended.cancel();
        current.send_replace(None);
        IS_LEADER.set(0);
        tracing::info!(term = term.0, "no longer serving as placement's leader");
    }
}
