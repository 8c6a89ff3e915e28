//! Follows settings, key spaces, roles, users and API keys for the change log.
//!
//! Every gateway follows them while a schedule has a log, because the job passes from one to the next during an outage of
//! the store.
//!
//! This module gives their changes versions, which placement does not store. Invariant: the log never passes a version
//! up to which a change may still be unknown.

use super::registry::Jobs;
use super::run::{Activity, Run};
use crate::runner::JobError;
use bytes::Bytes;
use rangedb_backup::MetadataChange;
use rangedb_gateway_core::errors::Failure;
use rangedb_jobs::backup::LogPosition;
use rangedb_proto::internal::v1::FollowMetadataRequest;
use rangedb_types::Timestamp;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Limits of the changes that wait for the log. Further ones are combined with the last.
const CHANGES_MAX: usize = 256;
const CHANGES_BYTES_MAX: usize = 4 << 20;
/// How often placement is asked while it fails.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The changes of the metadata that the change log may not have yet. Clones share them.
#[derive(Clone, Default)]
pub(super) struct MetadataLog(watch::Sender<Followed>);

#[derive(Default)]
struct Followed {
    /// Counts the beginnings, so that an answer from before the last one is ignored.
    epoch: u64,
    with_secrets: bool,
    /// The revision of the last answer.
    revision: u64,
    /// Why the last call has failed.
    error: Option<Arc<JobError>>,
    /// The position of the log in placement. Of the changes up to it, only the last one is kept.
    stored: Timestamp,
    /// All changes above this version are recorded. `None` before the first snapshot.
    after: Option<Timestamp>,
    /// All changes up to this version are known.
    until: Timestamp,
    changes: Vec<MetadataChange>,
}

impl Followed {
    /// `is_new`: the change was made at `version`, and not at any time since the last answer.
    fn record(&mut self, version: Timestamp, snapshot: Bytes, is_new: bool) {
        let last_answer = std::mem::replace(&mut self.until, version);
        if snapshot.is_empty() {
            return;
        }
        self.after.get_or_insert(last_answer);
        let mut after = if is_new { version.prev() } else { last_answer }.0;
        let bytes: usize = self.changes.iter().map(|change| change.snapshot.len()).sum();
        if self.changes.len() >= CHANGES_MAX || bytes >= CHANGES_BYTES_MAX {
            after = self.changes.pop().map_or(after, |last| last.after);
        }
        self.changes.push(MetadataChange { after, until: version.0, snapshot });
    }
}

impl MetadataLog {
    /// Makes sure that a log can be continued from `stored`, which is zero for a new one. If the known changes do not fit,
    /// the next snapshot counts as a change since then.
    pub(super) fn prepare(&self, stored: Timestamp, with_secrets: bool) {
        self.0.send_modify(|it| {
            if it.epoch == 0 || it.with_secrets != with_secrets || stored < it.stored {
                let epoch = it.epoch + 1;
                *it =
                    Followed { epoch, with_secrets, stored, until: stored, ..Followed::default() };
            }
        });
    }

    /// Frees the changes that no later holder of the job needs. `stored` is the position of the log in placement.
    pub(super) fn release(&self, stored: Timestamp) {
        self.0.send_modify(|followed| {
            followed.stored = followed.stored.max(stored);
            let logged = followed.changes.iter().take_while(|it| it.until <= stored.0).count();
            followed.changes.drain(..logged.saturating_sub(1));
        });
    }

    /// Fails if changes above this version may have been freed, because another gateway has continued the log.
    pub(super) fn check_kept_after(&self, version: Timestamp) -> Result<(), Failure> {
        if self.0.borrow().stored > version {
            let why = "the job has passed to another gateway".to_owned();
            return Err(Failure::PlacementUnavailable { why });
        }
        Ok(())
    }

    pub(super) async fn follow(self, jobs: Jobs) {
        loop {
            let Followed { epoch, revision, with_secrets, .. } = *self.0.borrow();
            // Placement answers when the metadata has changed after the revision, or after a second. Its limits for users,
            // roles, keys and key spaces bound the size.
            let request = FollowMetadataRequest { after_revision: revision, with_secrets };
            let answer = jobs.call(request, |rpc, it| async move {
                rpc.max_decoding_message_size(usize::MAX).follow_metadata(it).await
            });
            let answer = answer.await.map_err(JobError::from);
            let has_failed = answer.is_err();
            self.0.send_modify(|followed| match answer {
                _ if followed.epoch != epoch => {}
                Ok(answer) => {
                    (followed.revision, followed.error) = (answer.revision, None);
                    followed.record(Timestamp(answer.version), answer.snapshot, answer.has_waited);
                }
                Err(error) => followed.error = Some(Arc::new(error)),
            });
            if has_failed {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Shows the errors of [`Self::follow`] as those of the job.
    pub(super) async fn report_errors(&self, run: &Run) -> Infallible {
        loop {
            let error = self.0.borrow().error.clone();
            if let Some(error) = error {
                run.pause_after(Activity::Metadata, &error).await;
            } else {
                run.set_error(Activity::Metadata, None);
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// The version up to which the log may be written. Without a stored position it waits for the first answer, so that a
    /// new log begins behind it.
    pub(super) async fn known_until(&self) -> Timestamp {
        let mut followed = self.0.subscribe();
        let known = followed.wait_for(|it| !it.until.is_zero()).await.map(|it| it.until);
        known.expect("the sender is a part of this value")
    }

    /// The version above which all changes are recorded.
    pub(super) fn recorded_after(&self) -> Option<Timestamp> {
        self.0.borrow().after
    }

    /// The changes that may have been made above `after` up to `until`.
    pub(super) fn changes(&self, after: Timestamp, until: Timestamp) -> Vec<MetadataChange> {
        let overlaps = |it: &&MetadataChange| it.until > after.0 && it.after < until.0;
        self.0.borrow().changes.iter().filter(overlaps).cloned().collect()
    }

    /// The last change that this gateway has seen by the position of a log. The gateway that wrote the log may have seen
    /// it a moment after that position, so the next file repeats it.
    pub(super) fn last_change_within(&self, log: LogPosition) -> Option<MetadataChange> {
        let is_within = |it: &&MetadataChange| it.until > log.start.0 && it.until <= log.until.0;
        self.0.borrow().changes.iter().rfind(is_within).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_of_unknown_time_is_in_every_file_that_it_may_belong_to() {
        let mut followed = Followed { until: Timestamp(10), ..Followed::default() };
        followed.record(Timestamp(30), "after a takeover".into(), false);
        followed.record(Timestamp(40), Bytes::new(), true);
        followed.record(Timestamp(50), "new".into(), true);
        let log = MetadataLog(watch::Sender::new(followed));
        let changes = |stored, until| -> Vec<_> {
            let changes = log.changes(Timestamp(stored), Timestamp(until));
            changes.iter().map(|change| (change.after, change.until)).collect()
        };
        assert_eq!(changes(10, 20), [(10, 30)]);
        assert_eq!(changes(20, 35), [(10, 30)]);
        assert_eq!(changes(35, 49), []);
        assert_eq!(changes(49, 50), [(49, 50)]);
        assert_eq!(log.recorded_after(), Some(Timestamp(10)));
    }

    /// With changes at the versions 20, 30 and 40, and a log that has reached 35.
    fn followed_with_secrets() -> MetadataLog {
        let log = MetadataLog::default();
        log.prepare(Timestamp(10), true);
        for version in [20, 30, 40] {
            log.0.send_modify(|it| it.record(Timestamp(version), "secret".into(), true));
        }
        log.release(Timestamp(35));
        log
    }

    #[test]
    fn a_successor_repeats_the_last_change_that_the_log_should_have() {
        let (log, until) = (followed_with_secrets(), Timestamp(35));
        log.prepare(until, true);
        let position = LogPosition { start: Timestamp(10), files_until: until, until };
        assert_eq!(log.last_change_within(position).map(|it| it.until), Some(30));
        assert_eq!(log.changes(Timestamp::ZERO, Timestamp::MAX).len(), 2);
        assert!(log.check_kept_after(until).is_ok() && log.check_kept_after(until.prev()).is_err());
    }

    #[test]
    fn changes_are_not_used_for_an_earlier_position_or_a_log_without_secrets() {
        for (stored, with_secrets) in [(Timestamp(25), true), (Timestamp(35), false)] {
            let log = followed_with_secrets();
            log.prepare(stored, with_secrets);
            assert_eq!(log.changes(Timestamp::ZERO, Timestamp::MAX), []);
            assert_eq!(log.0.borrow().until, stored);
        }
    }

    #[test]
    fn changes_beyond_the_limit_are_combined_and_the_newest_stays() {
        let mut followed = Followed::default();
        for version in 1..=1_000_u64 {
            followed.record(Timestamp(version), version.to_string().into(), true);
        }
        let last =
            MetadataChange { after: CHANGES_MAX as u64 - 1, until: 1_000, snapshot: "1000".into() };
        assert_eq!((followed.changes.len(), followed.changes.last()), (CHANGES_MAX, Some(&last)));
    }
}
