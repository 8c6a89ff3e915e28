//! The changes of a link by the gateway that executes it.

use super::Context;
use crate::change::{Rejection, Report};
use crate::export::later;
use crate::link::{Direction, Link, LinkState};
use rangedb_backup_jobs::{LEASE, Lease};

impl Link {
    pub(super) fn claim(
        &mut self,
        generation: u64,
        holder: u64,
        gateway: &str,
        context: &Context,
    ) -> Result<(), Rejection> {
        let is_free = self.lease.holder != holder && self.lease.expires < context.now;
        if is_free && generation == self.generation {
            let (gateway, expires) = (gateway.to_owned(), later(context.now, LEASE));
            self.lease = Lease { holder, gateway, expires, sequence: 0 };
        }
        self.check_holder(holder)
    }

    pub(super) fn report(&mut self, report: &Report, context: &Context) -> Result<(), Rejection> {
        self.check_holder(report.holder)?;
        if report.sequence <= self.lease.sequence {
            return Ok(());
        }
        self.lease.sequence = report.sequence;
        self.lease.expires = self.lease.expires.max(later(context.now, LEASE));
        let held = self.held_version(context.now).filter(|_| self.is_two_way());
        if held.is_some_and(|version| version < context.oldest_kept) {
            self.state = LinkState::NeedsResync;
            "this cluster no longer keeps the deletions that writes of the other one must be compared with"
                .clone_into(&mut self.progress.error);
            return Ok(());
        }
        self.progress = report.progress.clone();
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

    const fn check_holder(&self, holder: u64) -> Result<(), Rejection> {
        if self.is_running() && self.lease.holder == holder {
            Ok(())
        } else {
            Err(Rejection::Superseded)
        }
    }
}
