//! A link that this gateway has claimed, and what administrators see of its progress.

use crate::links::error::LinkError;
use crate::links::position::Cursor;
use crate::links::registry::Replication;
use crate::runner::{ErrorStreak, new_holder};
use parking_lot::Mutex;
use rangedb_jobs::links::{
    Change, Credentials, Direction, Link, LinkProgress, LinkState, Phase, Rejection, Report,
};
use rangedb_types::Timestamp;
use std::time::Duration;

/// Errors are logged as a warning once they have lasted so long.
const OUTAGE_TOLERATED: Duration = Duration::from_secs(30);

/// The execution of a link under one lease.
pub(super) struct Run {
    pub cluster: Replication,
    /// The link at the time of the claim.
    pub link: Link,
    pub credentials: Credentials,
    state: Mutex<RunState>,
}

struct RunState {
    /// The next one to send.
    report: Report,
    /// Placement has refused a report, or has stopped the link.
    is_lost: bool,
    /// The version of the last commit, if the source has not been told of it.
    advance: Option<Timestamp>,
    streak: ErrorStreak,
}

impl Run {
    pub(super) async fn claim(
        cluster: Replication,
        link: &Link,
        gateway: String,
    ) -> Result<Self, LinkError> {
        let (id, generation, holder) = (link.id, link.generation, new_holder());
        let stored = cluster.change(&Change::Claim { id, generation, holder, gateway }).await?;
        let link = stored.records.links.into_iter().find(|it| it.lease.holder == holder);
        let link = link.ok_or(Rejection::Superseded)?;
        let (sequence, state, progress) = (link.lease.sequence, link.state, link.progress.clone());
        let report = Report { id, holder, sequence, state, sent_after: None, progress };
        let state =
            RunState { report, is_lost: false, advance: None, streak: ErrorStreak::default() };
        Ok(Self { cluster, link, credentials: stored.credentials, state: Mutex::new(state) })
    }

    pub(super) fn state(&self) -> LinkState {
        self.state.lock().report.state
    }

    pub(super) fn is_lost(&self) -> bool {
        self.state.lock().is_lost
    }

    pub(super) fn has_error(&self) -> bool {
        !self.state.lock().report.progress.error.is_empty()
    }

    /// True while the prefix is to be opened for two ways, and is not yet.
    pub(super) fn is_joining(&self) -> bool {
        self.link.direction == Direction::Joining && self.state.lock().report.sent_after.is_none()
    }

    /// Shows a stored position from the next report on.
    pub(super) fn set_position(&self, cursor: &Cursor) {
        let Some(position) = cursor.position.as_ref().filter(|it| it.copy == self.link.copy) else {
            return;
        };
        let report = &mut self.state.lock().report;
        if let Phase::Copying(copy) = &position.phase {
            report.progress = LinkProgress {
                source_version: Timestamp::ZERO,
                copied_keys: copy.keys,
                copied_bytes: copy.bytes,
                total_bytes: copy.total_bytes.max(copy.bytes),
                replaced_version: copy.replaced_version,
                error: std::mem::take(&mut report.progress.error),
            };
        } else {
            report.state = LinkState::Following;
            let progress = &mut report.progress;
            (progress.source_version, progress.replaced_version) =
                (position.version, Timestamp::ZERO);
            progress.total_bytes = progress.copied_bytes;
        }
    }

    /// As [`Self::set_position`], for one that this gateway has just committed.
    pub(super) fn advance(&self, cursor: &Cursor) {
        self.set_position(cursor);
        let mut state = self.state.lock();
        state.report.progress.error.clear();
        state.advance = cursor.position.as_ref().map(|position| position.version);
    }

    pub(super) fn take_advance(&self) -> Option<Timestamp> {
        self.state.lock().advance.take()
    }

    /// Shows an error until the link advances again.
    pub(super) fn set_error(&self, error: &LinkError) {
        let (mut state, link) = (self.state.lock(), &self.link.name);
        if state.report.progress.error.is_empty() {
            state.streak = ErrorStreak::begin();
            tracing::info!(link, %error, "a link repeats a step");
        } else if state.streak.take_warning(OUTAGE_TOLERATED) {
            tracing::warn!(link, %error, "a link is delayed by an error");
        }
        state.report.progress.error = error.to_string();
    }

    /// Opens the prefix for applications, whose writes above `sent_after` the other cluster gets.
    pub(super) async fn open(&self, sent_after: Timestamp) -> Result<(), LinkError> {
        self.state.lock().report.sent_after = Some(sent_after);
        self.report().await
    }

    /// Stores that the link needs a resync. If that fails, the next claim finds the same reason.
    pub(super) async fn give_up(&self, why: String) {
        tracing::warn!(link = self.link.name, why, "a link needs a resync");
        {
            let report = &mut self.state.lock().report;
            (report.state, report.progress.error) = (LinkState::NeedsResync, why);
        }
        if let Err(error) = self.report().await {
            tracing::debug!(link = self.link.name, %error, "a link has ended");
        }
    }

    /// Stores the progress in placement, and renews the lease. Fails if the link is no longer to be executed here.
    pub(super) async fn report(&self) -> Result<(), LinkError> {
        let report = {
            let report = &mut self.state.lock().report;
            report.sequence += 1;
            report.clone()
        };
        let holder = report.holder;
        let is_own = |link: &Link| link.lease.holder == holder && link.is_running();
        match self.cluster.change(&Change::Report(report)).await {
            Ok(stored) if stored.records.links.iter().any(is_own) => return Ok(()),
            Err(error) if !error.is_rejection() => return Err(error),
            _ => self.state.lock().is_lost = true,
        }
        Err(Rejection::Superseded.into())
    }

    /// Renews the lease. False if the link was stopped, or another gateway has claimed it.
    pub(super) async fn renew(&self) -> bool {
        if let Err(error) = self.report().await {
            tracing::debug!(link = self.link.name, %error, "could not renew the lease of a link");
        }
        !self.is_lost()
    }
}
