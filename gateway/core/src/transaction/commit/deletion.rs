//! Prewrites the spans that a transaction deletes, after all of its keys.

use super::Committer;
use crate::errors::Failure;
use crate::transaction::range_batches::for_each_range;
use bytes::Bytes;
use rangedb_proto::internal::v1::transaction_step::{CheckReads, DeleteSpan, Kind};
use rangedb_types::{Span, planted};

impl Committer {
    /// DeleteRange and links delete spans at every level, but no node of the previous release expects writes inside them.
    pub(super) fn check_deletion_level(&self) -> Result<(), Failure> {
        match &self.plan.deletion {
            Some(it) if it.spans.as_slice().iter().any(|span| self.plan.may_write_in(span)) => {
                it.spans.check_level(&self.dispatcher)
            }
            _ => Ok(()),
        }
    }

    /// Gives each deleted span one intent in every range that it overlaps, and looks for write conflicts.
    pub(super) async fn prewrite_deletion(&self) -> Result<(), Failure> {
        let Self { dispatcher, plan, budget } = self;
        let Some(deletion) = &plan.deletion else { return Ok(()) };
        let place = |start: &Bytes, end: &Bytes| {
            let span = Span { start: start.clone(), end: end.clone() };
            Kind::DeleteSpan(DeleteSpan {
                transaction: Some(self.step_content(&[], false).0),
                has_writes: plan.may_write_in(&span),
                start: span.start,
                end: span.end,
                identity: Some(deletion.identity.clone()),
            })
        };
        for_each_range(dispatcher, deletion.spans.as_slice(), *budget, &place).await?;
        if !plan.checks_deletion || planted!("deleted-span-has-no-conflicts") {
            return Ok(());
        }
        // The intents keep all further writes out, so one check is enough, and it needs no commit timestamp.
        let check = |start: &Bytes, end: &Bytes| {
            Kind::CheckReads(CheckReads {
                id: Some(plan.id.into()),
                snapshot_version: plan.snapshot.0,
                commit_version: plan.snapshot.0,
                spans: vec![Span { start: start.clone(), end: end.clone() }.into()],
                ..CheckReads::default()
            })
        };
        for_each_range(dispatcher, deletion.spans.as_slice(), *budget, &check).await
    }
}
