//! Keeps restores away from the moments at which a restore, a rewind or a link had replaced only a part of some keys.
//!
//! Applications cannot read such keys, but backups and the change log can. So a manifest names the rewrites that were
//! unfinished at its version, and a change log all that overlap it.

use super::registry::Jobs;
use crate::runner::JobError;
use rangedb_backup::{Catalog, ChangeLog, Rewrite};
use rangedb_types::{FeatureLevel, Span, Timestamp};

/// Beyond this number, a change log forgets the oldest.
const LOGGED_REWRITES_MAX: usize = 4_096;
const OPEN: u64 = u64::MAX;

/// The rewrites that placement still knows.
pub(super) async fn recent(jobs: &Jobs) -> Result<Vec<Rewrite>, JobError> {
    if !jobs.is_active(FeatureLevel::SIXTH) {
        return Ok(Vec::new());
    }
    let (listing, mut all) = (jobs.listing().await?, Vec::new());
    let mut add = |prefix: &[u8], after: Timestamp, until: u64| {
        all.push(Rewrite { prefix: prefix.to_vec(), after: after.0, until });
    };
    for job in listing.jobs.iter().filter(|job| job.progress.has_written) {
        let until = if job.progress.closed { Some(OPEN) } else { job.opened.map(|at| at.0) };
        if let Some((prefix, until)) = job.task.target().zip(until) {
            add(prefix, job.started, until);
        }
    }
    for link in &listing.links {
        // A copy without a beginning stands for lost history, of which the files still have the right keys.
        for copy in link.copies.iter().filter(|copy| !copy.began.is_zero()) {
            add(&link.prefix, copy.began, copy.ended.0);
        }
        if let Some(prefix) = link.closed_prefix() {
            add(prefix, link.since, OPEN);
        }
    }
    Ok(all)
}

/// The rewrites that a change log has stored.
pub(super) struct LoggedRewrites(Vec<Rewrite>);

impl LoggedRewrites {
    pub(super) async fn read(log: &ChangeLog) -> Result<Self, JobError> {
        match log.rewrites().await {
            Err(error) if error.is_retryable() => Err(error.into()),
            // A damaged file must not stop the log. Restores and `verify` name it until it is replaced.
            read => Ok(Self(read.unwrap_or_default())),
        }
    }

    /// The versions at which they have ended.
    pub(super) fn ends(&self) -> Vec<u64> {
        self.0.iter().map(|it| it.until).collect()
    }

    /// Stores the rewrites that have begun by now. The log already has the changes up to `logged`.
    pub(super) async fn update(
        &mut self,
        jobs: &Jobs,
        log: &ChangeLog,
        logged: Timestamp,
    ) -> Result<(), JobError> {
        let recent = recent(jobs).await?;
        if recent.is_empty() && self.0.iter().all(|it| it.until != OPEN) {
            return Ok(());
        }
        let merged = merge(&self.0, recent, logged, jobs.now().await?);
        if merged != self.0 {
            log.set_rewrites(merged.clone()).await?;
            self.0 = merged;
        }
        Ok(())
    }
}

/// An open rewrite that placement has forgotten ends `now`.
fn merge(
    stored: &[Rewrite],
    recent: Vec<Rewrite>,
    logged: Timestamp,
    now: Timestamp,
) -> Vec<Rewrite> {
    let is_same = |a: &Rewrite, b: &Rewrite| a.after == b.after && a.prefix == b.prefix;
    let mut all = stored.to_vec();
    for open in all.iter_mut().filter(|it| it.until == OPEN) {
        open.until = recent.iter().find(|it| is_same(it, open)).map_or(now.0, |it| it.until);
    }
    let is_new = |new: &Rewrite| new.until > logged.0 && !stored.iter().any(|it| is_same(it, new));
    all.extend(recent.into_iter().filter(is_new));
    all.split_off(all.len().saturating_sub(LOGGED_REWRITES_MAX))
}

/// Refuses the moment `to`, which begins with `backup`, if a rewrite of keys with this prefix was unfinished then.
pub(super) async fn check_moment(
    catalog: &Catalog,
    (backup, to): (Timestamp, Timestamp),
    prefix: &[u8],
) -> Result<(), JobError> {
    let rewrites = match catalog.log_after(backup).filter(|_| to > backup) {
        Some(log) => log.rewrites().await?,
        None => catalog.chain(backup)?.pop().map(|it| it.rewrites).unwrap_or_default(),
    };
    let overlaps = |it: &Rewrite| Span::of_prefix(&it.prefix).overlaps(&Span::of_prefix(prefix));
    let Some(Rewrite { prefix, after, until }) =
        rewrites.into_iter().find(|it| it.contains(to) && overlaps(it))
    else {
        return Ok(());
    };
    let later = if until == OPEN { String::new() } else { format!(" or from {until} on") };
    Err(JobError::Refused(format!(
        "at version {to}, a restore, a rewind or a link had replaced only a part of the keys with the prefix `{}`; give --to a version up to {after}{later}, or --accept-unfinished",
        prefix.escape_ascii()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_logged_rewrite_ends_with_its_job_or_when_that_is_forgotten() {
        let list = |times: &[(u64, u64)]| -> Vec<_> {
            times
                .iter()
                .map(|&(after, until)| Rewrite { prefix: Vec::new(), after, until })
                .collect()
        };
        let stored = list(&[(3, 4), (10, OPEN), (20, OPEN), (30, OPEN)]);
        let recent = list(&[(1, 2), (10, 45), (30, OPEN), (41, 42)]);
        let merged = merge(&stored, recent, Timestamp(40), Timestamp(50));
        assert_eq!(merged, list(&[(3, 4), (10, 45), (20, 50), (30, OPEN), (41, 42)]));
    }
}
