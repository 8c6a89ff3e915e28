//! Executes jobs under a lease, whatever their kind.
//!
//! Every gateway tries to claim each job whose lease has expired, and placement grants one claim
//! (`rangedb_jobs::lease`). The holder reports its progress once a second, which renews the lease.

mod error;
mod local_cluster;
pub mod scan;

pub use error::{ErrorStreak, JobError, Retries};
pub use local_cluster::{Listing, LocalCluster, deadline, decode, decode_all};

use futures::future::BoxFuture;
use rangedb_host::SystemRandom;
use rangedb_jobs::lease::Lease;
use rangedb_types::{Random as _, Timestamp};
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The record of a job that one gateway at a time executes.
pub trait Leased {
    /// An execution is aborted when no record has its key any more.
    type Key: PartialEq;

    fn key(&self) -> Self::Key;
    /// `None` if no gateway is to execute the job.
    fn running_lease(&self) -> Option<&Lease>;
}

/// The tasks that execute the jobs of one kind. Dropping it aborts them, and other gateways continue the jobs.
pub struct Runner<Job: Leased> {
    running: Vec<(Job::Key, AbortOnDropHandle<()>)>,
    tasks: TaskTracker,
}

impl<Job: Leased> Runner<Job> {
    pub const fn new(tasks: TaskTracker) -> Self {
        Self { running: Vec::new(), tasks }
    }

    /// Aborts the tasks of the jobs that have stopped, and starts one for each job whose lease has expired.
    pub fn update(
        &mut self,
        jobs: &[Job],
        now: Timestamp,
        claim_and_execute: impl Fn(&Job) -> BoxFuture<'static, ()>,
    ) {
        let wanted = || jobs.iter().filter_map(|job| Some((job, job.running_lease()?)));
        self.running.retain(|(key, task)| {
            !task.is_finished() && wanted().any(|(job, _)| job.key() == *key)
        });
        for (job, _) in wanted().filter(|(_, lease)| lease.expires <= now) {
            if !self.running.iter().any(|(key, _)| *key == job.key()) {
                let task = self.tasks.spawn(claim_and_execute(job));
                self.running.push((job.key(), AbortOnDropHandle::new(task)));
            }
        }
    }
}

/// The number by which placement recognises one claim. 0 stands for no holder.
pub fn new_holder() -> u64 {
    SystemRandom.next_u64().max(1)
}

/// Runs `work`, and calls `renew` once a second. If that returns false, the work is dropped, and the result is `None`.
pub async fn while_leased<T, Renewal: Future<Output = bool>>(
    work: impl Future<Output = T>,
    renew: impl Fn() -> Renewal,
) -> Option<T> {
    let renewals = async {
        loop {
            sleep(REPORT_INTERVAL).await;
            if !renew().await {
                return;
            }
        }
    };
    tokio::select! {
        result = work => Some(result),
        () = renewals => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use std::future::pending;
    use std::sync::Arc;

    impl Leased for Option<Lease> {
        type Key = u8;

        fn key(&self) -> u8 {
            1
        }

        fn running_lease(&self) -> Option<&Lease> {
            self.as_ref()
        }
    }

    #[tokio::test]
    async fn a_job_gets_one_task_from_the_expiry_of_its_lease_until_it_stops() {
        let (tasks, alive) = (TaskTracker::new(), Arc::new(()));
        let mut runner = Runner::new(tasks.clone());
        let execute = |_: &Option<Lease>| {
            let alive = Arc::clone(&alive);
            pending().map(move |()| drop(alive)).boxed()
        };
        let jobs = [Some(Lease { expires: Timestamp(5), ..Lease::default() })];
        for (now, executions) in [(4, 0), (5, 1), (6, 1)] {
            runner.update(&jobs, Timestamp(now), execute);
            assert_eq!(Arc::strong_count(&alive) - 1, executions);
        }
        runner.update(&[None], Timestamp(7), execute);
        tasks.close();
        tasks.wait().await;
        assert_eq!(Arc::strong_count(&alive), 1);
    }
}
