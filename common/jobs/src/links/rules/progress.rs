//! The changes of a link by the gateway that executes it.

use super::Context;
use crate::links::change::{Rejection, Report};
use crate::links::link::{CopyTime, Direction, Link, LinkProgress, LinkState};
use rangedb_types::Timestamp;

/// Of the copies that a link remembers. Beyond it, the two oldest count as one.
const COPIES_MAX: usize = 4;

impl Link {
    pub(super) fn claim(
        &mut self,
        generation: u64,
        holder: u64,
        gateway: &str,
        context: &Context,
    ) -> Result<(), Rejection> {
        if generation == self.generation {
            self.lease.acquire(holder, gateway, context.now);
        }
        self.check_holder(holder)
    }

    pub(super) fn report(&mut self, report: &Report, context: &Context) -> Result<(), Rejection> {
        self.check_holder(report.holder)?;
        if !self.lease.renew(report.sequence, context.now) {
            return Ok(());
        }
        let report = &self.checked(report, context.oldest_kept, context.now);
        self.progress = report.progress.clone();
        if context.has_third_level
            && (self.state, report.state) == (LinkState::Copying, LinkState::Following)
        {
            self.end_copy(context);
        }
        if matches!(report.state, LinkState::Following | LinkState::NeedsResync) {
            self.state = report.state;
        }
        if let Some(sent_after) = report.sent_after
            && (self.direction, self.state) == (Direction::Joining, LinkState::Following)
        {
            (self.direction, self.since) = (Direction::TwoWay { sent_after }, context.now);
        }
        Ok(())
    }

    /// The report, or one that stops a two-way link which needs versions of this cluster below `oldest_kept`.
    pub fn checked(&self, report: &Report, oldest_kept: Timestamp, now: Timestamp) -> Report {
        let held = self.held_version(now).filter(|_| self.is_two_way());
        if held.is_none_or(|version| version >= oldest_kept) {
            return report.clone();
        }
        let error = "this cluster no longer keeps the deletions that writes of the other one must be compared with";
        let progress = LinkProgress { error: error.to_owned(), ..self.progress.clone() };
        Report { state: LinkState::NeedsResync, progress, ..*report }
    }

    fn end_copy(&mut self, context: &Context) {
        self.copies.retain(|copy| context.has_history || copy.ended > context.oldest_kept);
        if self.copies.len() == COPIES_MAX {
            let oldest = self.copies.remove(0);
            self.copies[0].began = oldest.began;
        }
        self.copies.push(CopyTime { began: self.since, ended: context.now });
    }

    const fn check_holder(&self, holder: u64) -> Result<(), Rejection> {
        if self.is_running() && self.lease.holder == holder {
            Ok(())
        } else {
            Err(Rejection::Superseded)
        }
    }
}
