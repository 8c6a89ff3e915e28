//! What the workloads, the faults and the administrator of a run share.

use crate::cluster::Cluster;
use crate::plan::Plan;
use anyhow::{Context as _, Result};
use rangedb_sim_world::{now, random};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// For all work that has begun in the stress, and again for the last checks.
pub const HEALING_LIMIT: Duration = Duration::from_secs(180);
const ATTEMPT_LIMIT: Duration = Duration::from_secs(30);
const CALM_PAUSE_MS_MAX: u64 = 300;

pub struct RunContext {
    pub plan: Plan,
    /// One, or two if the workloads include links.
    pub clusters: Vec<Cluster>,
    /// Cancelled when no further fault and no further step of the administrator may begin.
    pub faults_end: CancellationToken,
    /// Cancelled at the end of the stress, some time after the last fault was undone.
    pub workloads_end: CancellationToken,
    /// The number of workloads that have called [`Self::call_calmly`].
    pub calm_workloads: Cell<usize>,
    /// Cancelled at the end of the calm phase: the workloads finish, and are checked.
    pub calm_end: CancellationToken,
    /// When what is awaited must have happened. Nothing is due in the stress.
    deadline: Cell<Duration>,
}

impl RunContext {
    pub fn new(plan: Plan, clusters: Vec<Cluster>) -> Self {
        let (faults_end, workloads_end, calm_workloads, calm_end) = Default::default();
        let deadline = Cell::new(Duration::MAX);
        Self { plan, clusters, faults_end, workloads_end, calm_workloads, calm_end, deadline }
    }

    /// The cluster on which all workloads run.
    pub fn cluster(&self) -> &Cluster {
        &self.clusters[0]
    }

    pub fn is_working(&self) -> bool {
        !self.workloads_end.is_cancelled()
    }

    pub fn is_overdue(&self) -> bool {
        now() > self.deadline.get()
    }

    pub fn renew_deadline(&self) {
        self.deadline.set(now() + HEALING_LIMIT);
    }

    /// Repeats a call until the calm phase ends. Every workload calls this once, when its calls of the stress have ended.
    pub async fn call_calmly(&self, mut call: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        self.workloads_end.cancelled().await;
        self.calm_workloads.update(|count| count + 1);
        while !self.calm_end.is_cancelled() {
            call().await?;
            sleep(random::millis(0..=CALM_PAUSE_MS_MAX)).await;
        }
        Ok(())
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
