//! Resolves the intents that operations encounter.
//!
//! An operation waits for the other transaction, yields to it, or bypasses it. Of two commits that need each other's keys,
//! one has to yield:
//!
//! * A small commit waits for an older one while its intent is recent, and yields to a younger one.
//! * Large commits, deletions of spans, links and pessimistic transactions cost too much to repeat for every newcomer.
//!   They wait for younger transactions and yield to older ones, as every commit does at a pessimistic lock.
//!
//! A cycle needs both kinds of waits, and the first kind ends after [`AWAITED_AGE_MAX`].

use super::decided_intents::DecidedIntents;
use super::status_check::{RollbackPolicy, StatusCheck, TransactionOutcome};
use super::steps::{Decided, resolve_intent, resolve_keys, transaction_of};
use crate::admission::CountedCall;
use crate::backoff::Backoff;
use crate::dispatch::{Dispatcher, IntentResolver, Operation};
use crate::errors::Failure;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::Intent;
use rangedb_proto::internal::v1::transaction_step::Kind;
use rangedb_types::limits::AWAITED_AGE_MAX;
use rangedb_types::{Timestamp, TransactionId};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A write of several keys gives up its attempt once this many younger transactions have blocked it in one range, and the
/// attempt is [`AWAITED_AGE_MAX`] old. New transactions may keep arriving, and only lost attempts let it reserve its keys.
const OVERTAKEN_MAX: usize = 2;

/// The intents that one operation encounters until its waits end.
struct IntentConflicts {
    deadline: Instant,
    backoff: Backoff,
    decided: DecidedIntents,
    /// The younger transactions that have blocked the operation: see [`OVERTAKEN_MAX`].
    overtaken_by: BTreeSet<Timestamp>,
    /// The timestamp of the first intent that a small commit or a `DeleteRange` has waited for. [`AWAITED_AGE_MAX`] counts
    /// from here.
    awaited_since: Option<Timestamp>,
}

/// Creates the resolver of an operation whose waits end at this deadline.
pub fn intent_resolver(deadline: Instant) -> Box<dyn IntentResolver> {
    Box::new(IntentConflicts::new(deadline))
}

impl IntentConflicts {
    fn new(deadline: Instant) -> Self {
        Self {
            deadline,
            backoff: Backoff::new(PAUSE_FIRST, PAUSE_MAX),
            decided: DecidedIntents::default(),
            overtaken_by: BTreeSet::new(),
            awaited_since: None,
        }
    }

    async fn try_resolve(
        &mut self,
        dispatcher: &Dispatcher,
        operation: &mut Operation,
        intent: &Intent,
    ) -> Result<(), Failure> {
        if intent.has_earlier_waiters {
            return self.wait(intent).await;
        }
        let read_ts = match operation.read_options_mut() {
            Some(at) => {
                if at.version.is_zero() {
                    // The intent's commit may already be acknowledged, and a read of the latest state must then see it.
                    // So the read continues at a fresh timestamp, which is above every acknowledged commit.
                    at.version = dispatcher.timestamp(self.deadline).await?;
                }
                Some(at.version)
            }
            None => None,
        };
        let read_ts = read_ts.unwrap_or_default();
        let version = match self.check_status(dispatcher, intent, read_ts).await? {
            TransactionOutcome::Pending { min_commit_ts }
                if !read_ts.is_zero() && min_commit_ts > read_ts =>
            {
                let at = operation.read_options_mut().expect("only reads have a version");
                at.bypass.push(transaction_of(intent));
                return Ok(());
            }
            TransactionOutcome::Pending { .. }
                if self.must_yield(dispatcher, operation, intent)
                    || self.is_overtaken_too_often(dispatcher, operation, intent) =>
            {
                return Err(Failure::key_locked(intent));
            }
            TransactionOutcome::Pending { .. } => return self.wait(intent).await,
            TransactionOutcome::Committed(version) => Some(version),
            TransactionOutcome::RolledBack => None,
        };
        self.decided.pass(dispatcher, operation, intent, version, self.deadline).await
    }

    /// True if the operation must give up instead of waiting for the intent's pending transaction. The module comment
    /// explains how this prevents deadlocks.
    fn must_yield(
        &mut self,
        dispatcher: &Dispatcher,
        operation: &Operation,
        intent: &Intent,
    ) -> bool {
        let Some((own, waits_for_older)) = committer(operation) else { return false };
        let is_younger = own > transaction_of(intent).start_ts;
        if !waits_for_older || intent.pessimistic {
            return is_younger;
        }
        let since = *self.awaited_since.get_or_insert(Timestamp(intent.min_commit_version));
        let age_max = AWAITED_AGE_MAX.at(dispatcher.nodes.longest_round_trip());
        !is_younger || dispatcher.timestamps.latest_seen().since(since) >= age_max
    }

    /// A write of one key needs no such rule, because its node keeps the key for it.
    fn is_overtaken_too_often(
        &mut self,
        dispatcher: &Dispatcher,
        operation: &Operation,
        intent: &Intent,
    ) -> bool {
        let holder = transaction_of(intent).start_ts;
        let began = match operation {
            Operation::DeleteRange(..) => Some(*self.awaited_since.get_or_insert(holder)),
            _ => optimistic_writer(operation),
        };
        let Some(began) = began else { return false };
        self.overtaken_by.extend((began < holder).then_some(holder));
        let patience = AWAITED_AGE_MAX.at(dispatcher.nodes.longest_round_trip());
        self.overtaken_by.len() >= OVERTAKEN_MAX
            && dispatcher.timestamps.latest_seen().since(began) >= patience
    }

    async fn wait(&mut self, intent: &Intent) -> Result<(), Failure> {
        let pause = self.backoff.pause();
        if Instant::now() + pause >= self.deadline {
            return Err(Failure::key_locked(intent));
        }
        CountedCall::current().wait_for_key(tokio::time::sleep(pause)).await;
        Ok(())
    }

    /// Checks the status of the intent's transaction at its primary, which also resolves the primary if the outcome
    /// is known.
    async fn check_status(
        &self,
        dispatcher: &Dispatcher,
        intent: &Intent,
        push_above: Timestamp,
    ) -> Result<TransactionOutcome, Failure> {
        // The time decides only about a rollback, which an earlier time never causes. A read passes a pending
        // transaction, so it needs the exact time only if the intent may have expired.
        let is_alive = dispatcher.timestamps.estimate().is_some_and(|it| it.0 <= intent.expires_at);
        let now = if is_alive && !push_above.is_zero() {
            dispatcher.timestamps.latest_seen()
        } else {
            dispatcher.timestamp(self.deadline).await?
        };
        // The prewrite of the primary may still be in flight until the intent has expired.
        let intent_expired = Timestamp(intent.expires_at) < now;
        let check = StatusCheck {
            dispatcher,
            id: transaction_of(intent),
            primary: &intent.primary,
            push_above,
            rollback: RollbackPolicy::IfExpired { now, intent_expired },
            without_intent: false,
            deadline: self.deadline,
        };
        check.run().await
    }
}

impl IntentResolver for IntentConflicts {
    fn resolve<'a>(
        &'a mut self,
        dispatcher: &'a Dispatcher,
        operation: &'a mut Operation,
        intent: &'a Intent,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(self.try_resolve(dispatcher, operation, intent))
    }
}

/// Resolves intents of one transaction, which are sorted by key, if its outcome is known. Returns false while it is
/// pending.
pub(super) async fn resolve_if_decided(
    dispatcher: &Dispatcher,
    intents: &[Intent],
    deadline: Instant,
) -> Result<bool, Failure> {
    let Some(first) = intents.iter().min_by_key(|intent| intent.expires_at) else {
        return Ok(true);
    };
    let conflicts = IntentConflicts::new(deadline);
    let version = match conflicts.check_status(dispatcher, first, Timestamp::ZERO).await? {
        TransactionOutcome::Pending { .. } => return Ok(false),
        TransactionOutcome::Committed(version) => Some(version),
        TransactionOutcome::RolledBack => None,
    };
    let mut keys = Vec::new();
    for intent in intents {
        match intent.span_end {
            Some(_) => resolve_intent(dispatcher, intent, version, deadline).await?,
            None => keys.push(intent.key.clone()),
        }
    }
    resolve_keys(dispatcher, Decided::of(first, version), &keys, deadline).await?;
    Ok(true)
}

/// The start timestamp of the transaction whose keys a step begins to write, unless it is a link, which reserves nothing.
fn optimistic_writer(operation: &Operation) -> Option<Timestamp> {
    let Operation::TransactionStep(step) = operation else { return None };
    let transaction = match &step.kind {
        Kind::Prewrite(step) => &step.transaction,
        Kind::OnePhaseCommit(step) => &step.transaction,
        Kind::DeleteSpan(step) => &step.transaction,
        _ => return None,
    };
    Some(TransactionId::from(transaction.as_ref().filter(|it| it.link.is_none())?.id?).start_ts)
}

/// The start timestamp of a step's transaction, and whether that transaction waits for older ones. `None` for all
/// operations but the steps of a commit that may already hold intents.
fn committer(operation: &Operation) -> Option<(Timestamp, bool)> {
    let Operation::TransactionStep(step) = operation else { return None };
    let (id, waits_for_older) = match &step.kind {
        Kind::Prewrite(prewrite) => (prewrite.transaction.as_ref()?.id, prewrite.waits_for_older),
        Kind::CheckReads(check) => (check.id, check.waits_for_older),
        Kind::DeleteSpan(delete) => (delete.transaction.as_ref()?.id, false),
        _ => return None,
    };
    Some((TransactionId::from(id?).start_ts, waits_for_older))
}
