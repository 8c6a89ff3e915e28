//! What the workloads, the faults and the administrator of a run share.

use crate::cluster::Cluster;
use crate::plan::Plan;
use anyhow::{Context as _, Result};
use rangedb_sim_world::{now, random};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// After the last fault, all workloads must end and the clusters must be healthy within this time.
pub const HEALING_LIMIT: Duration = Duration::from_secs(180);
const ATTEMPT_LIMIT: Duration = Duration::from_secs(30);

pub struct RunContext {
    pub plan: Plan,
    /// One, or two if the workloads include links.
    pub clusters: Vec<Cluster>,
    /// Cancelled when no further fault and no further step of the administrator may begin.
    pub faults_end: CancellationToken,
    /// When the last fault was undone.
    pub calm_since: Cell<Option<Duration>>,
    /// Cancelled some time after `calm_since`: the clients finish, and are checked.
    pub workloads_end: CancellationToken,
}

impl RunContext {
    /// The cluster on which all workloads run.
    pub fn cluster(&self) -> &Cluster {
        &self.clusters[0]
    }

    pub fn is_working(&self) -> bool {
        !self.workloads_end.is_cancelled()
    }

    pub fn is_overdue(&self) -> bool {
        self.calm_since.get().is_some_and(|since| now() > since + HEALING_LIMIT)
    }

    /// Repeats what must succeed in the end. It fails with its last error once [`HEALING_LIMIT`] has passed.
    pub async fn eventually<T>(
        &self,
        what: &str,
        mut attempt: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        loop {
            match timeout(ATTEMPT_LIMIT, attempt()).await.context("no answer").flatten() {
                Ok(value) => return Ok(value),
                Err(error) if self.is_overdue() => {
                    return Err(error.context(format!("not in time: {what}")));
                }
                Err(error) => tracing::debug!("not yet: {what}: {error:#}"),
            }
            sleep(random::millis(200..=1000)).await;
        }
    }
}
