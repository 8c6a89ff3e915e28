//! The prefix that a restore or a rewind writes, and applications that try to write it meanwhile.

use super::jobs::Jobs;
use crate::journal;
use crate::workloads::chain::{HEAD, State, call, outcome, random_key, scan, state_of, think};
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rangedb_client::proto::split_range_request::At;
use rangedb_client::proto::{BackupJob, RewindRequest, SplitRangeRequest};
use rangedb_client::{Conditional, Entry, Operations, RangeQuery, RetryAdvice, Version};
use rangedb_sim_world::{now, random};
use std::cell::RefCell;
use tokio::time::sleep;

/// The value of the keys that are written while the target may be closed.
const INTRUDER: &str = "intruder";
/// The value of the keys that a rewind must undo.
const MISTAKE: &str = "mistake";

pub struct RestoreTarget<'a> {
    jobs: &'a Jobs,
    pub prefix: String,
}

impl<'a> RestoreTarget<'a> {
    pub async fn new(jobs: &'a Jobs) -> Result<Self> {
        let prefix = format!("backups/copy-{}/", now().as_millis());
        if random::one_in(3) {
            let at = Some(At::AtKey(format!("{prefix}{}", random_key()).into()));
            let request = SplitRangeRequest { at, ..SplitRangeRequest::default() };
            call(jobs.client.admin().split_range(request)).await?;
        }
        Ok(Self { jobs, prefix })
    }

    /// The keys that a job leaves. A write that began after the job had closed them must follow all of the job's.
    pub async fn result_of(&self, job: &BackupJob) -> Result<State> {
        let accepted = RefCell::default();
        tokio::select! {
            ended = self.jobs.await_success(job) => ended?,
            Err(error) = self.intrude(job, &accepted) => return Err(error),
        }
        let (intruders, written) = self.read().await?;
        for version in accepted.take() {
            let is_kept = intruders.iter().any(|entry| entry.version == version);
            let is_later = written.iter().all(|entry| entry.version < version);
            ensure!(is_kept && is_later, "a write at {version} slipped into the target of {job:?}");
        }
        journal::checked(1);
        Ok(state_of(&self.prefix, &written))
    }

    /// Writes through every gateway while the status shows the target as closed.
    async fn intrude(&self, job: &BackupJob, accepted: &RefCell<Vec<Version>>) -> Result<()> {
        loop {
            sleep(random::millis(20..=200)).await;
            if !self.jobs.refresh(job).await.is_ok_and(|job| job.closed_prefix.is_some()) {
                continue;
            }
            let slipped = accepted.take();
            ensure!(slipped.is_empty(), "writes at {slipped:?} slipped into the target of {job:?}");
            let writes = self.jobs.intruders.iter().map(async |client| {
                let key = self.key(&format!("{}-{:x}", random_key(), random::number(0..=u64::MAX)));
                let client = client.with_timeout(random::millis(50..=500));
                // A closed target is unavailable, and the timeout is short, so no progress is due.
                match client.put(key, INTRUDER).await {
                    Ok(version) => accepted.borrow_mut().push(version),
                    Err(error) if error.retry_advice() == RetryAdvice::Safe => {
                        journal::reached("backups: a closed target refuses a write")
                    }
                    Err(error) if error.retry_advice() == RetryAdvice::OutcomeUnknown => {}
                    failed => outcome(failed).map(drop)?,
                }
                anyhow::Ok(())
            });
            try_join_all(writes).await?;
        }
    }

    /// False if a fault prevents the mistake or the start of the rewind.
    pub async fn damage_and_rewind(&self) -> Result<bool> {
        let (_, before) = self.read().await?;
        let Some(head) = before.iter().find(|it| it.key == self.key(HEAD)) else {
            return Ok(false);
        };
        let first = Conditional::new().version_is(self.key(HEAD), head.version);
        let Some(mistake) = self.make_mistake(first).await else { return Ok(false) };
        let request = RewindRequest {
            prefix: self.prefix.clone().into(),
            version: mistake.0 - 1,
            all_keys: self.prefix.is_empty(),
        };
        let rewind = async {
            let Ok(job) = call(self.jobs.rpc().rewind(request)).await else { return Ok(false) };
            let (found, expected) = (self.result_of(&job).await?, state_of(&self.prefix, &before));
            ensure!(found == expected, "{job:?} has left {found:?} instead of {expected:?}");
            Ok(true)
        };
        tokio::select! {
            checked = rewind => checked,
            never = self.repeat_mistakes() => match never {},
        }
    }

    /// These transactions race with the closing of the target. None can succeed after the rewind.
    async fn repeat_mistakes(&self) -> std::convert::Infallible {
        loop {
            self.make_mistake(Conditional::new().value_is(self.key(HEAD), MISTAKE)).await;
            think().await;
        }
    }

    async fn make_mistake(&self, condition: Conditional) -> Option<Version> {
        let writes = Operations::new()
            .put(self.key(HEAD), MISTAKE)
            .put(self.key(&random_key()), MISTAKE)
            .delete(self.key(&random_key()));
        let outcome = self.jobs.client.conditional(condition.then(writes)).await.ok()?;
        outcome.succeeded.then_some(outcome.version)
    }

    /// The keys of intruders, and all others.
    async fn read(&self) -> Result<(Vec<Entry>, Vec<Entry>)> {
        let query = RangeQuery::prefix(self.prefix.clone());
        let read = async || Ok(scan(&self.jobs.client, query.clone()).await?);
        let entries = self.jobs.context.eventually("a target opens", read).await?;
        Ok(entries.into_iter().partition(|entry| entry.value == INTRUDER))
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}
