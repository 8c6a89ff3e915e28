//! Follows settings, key spaces, roles, users and API keys for the change log.
//!
//! Owns: the versions of their changes, which placement does not store. Invariant: the log never passes a version up to
//! which a change may still be unknown.

use super::run::{Activity, Run};
use bytes::Bytes;
use rangedb_backup::MetadataChange;
use rangedb_types::Timestamp;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::watch;

/// Limits of the changes that wait for the log. Further ones are combined with the last.
const CHANGES_MAX: usize = 256;
const CHANGES_BYTES_MAX: usize = 4 << 20;
/// How often placement is asked while its feature level is too low.
const LEVEL_INTERVAL: Duration = Duration::from_secs(1);

/// The changes of the metadata that the change log does not have yet.
pub(super) struct MetadataLog(watch::Sender<Followed>);

#[derive(Default)]
struct Followed {
    /// All changes above this version are recorded. `None` while the feature level is too low.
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
    /// The first snapshot counts as a change since the stored position of the log.
    pub(super) fn new(run: &Run) -> Self {
        let until = run.progress().log.map(|log| log.until).unwrap_or_default();
        Self(watch::Sender::new(Followed { until, ..Followed::default() }))
    }

    pub(super) async fn follow(&self, run: &Run) -> Infallible {
        let mut revision = 0;
        loop {
            let answer = match run.jobs.follow_metadata(revision, run.is_encrypted()).await {
                Ok(answer) => answer,
                Err(error) => {
                    run.pause_after(Activity::Metadata, &error).await;
                    continue;
                }
            };
            run.set_error(Activity::Metadata, None);
            revision = answer.revision;
            let (version, is_new) = (Timestamp(answer.version), answer.has_waited);
            self.0.send_modify(|followed| followed.record(version, answer.snapshot, is_new));
            if revision == 0 {
                tokio::time::sleep(LEVEL_INTERVAL).await;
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

    /// The changes that may have been made above `stored` up to `until`. Drops the older ones.
    pub(super) fn changes(&self, stored: Timestamp, until: Timestamp) -> Vec<MetadataChange> {
        self.0.send_modify(|followed| followed.changes.retain(|it| it.until > stored.0));
        self.0.borrow().changes.iter().filter(|it| it.after < until.0).cloned().collect()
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
