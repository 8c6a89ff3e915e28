//! Conditional operations: evaluates conditions on several keys, and executes one of two lists of operations,
//! atomically.
//!
//! Such a call is an optimistic transaction: all keys are read at one version, and the commit also checks that the keys
//! it only read have not changed since. So everything takes effect at the commit timestamp.

use super::reservation::{MayWrite, ReservationPlan, begin_attempt};
use super::restarts::{Setback, restart_after_conflicts};
use super::{CommitPlan, DeletedSpans, Write, WriteOp, commit};
use crate::dispatch::{Dispatcher, ReadOptions};
use crate::errors::Failure;
use crate::reads::batch_get;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_proto::internal::v1::NodeValue;
use rangedb_service::Budget;
use rangedb_service::calls::{CALL_BYTES, CallReservation, RESERVATION_TIMEOUT};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use rangedb_types::{Span, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum total size of the values in an answer. It allows each value that was read to appear twice, for a condition
/// and for a get.
const ANSWER_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;

/// What must hold for a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Predicate {
    VersionIs(Timestamp),
    ValueIs(Bytes),
    Absent,
    Present,
}

impl Predicate {
    fn holds(&self, found: &NodeValue) -> bool {
        match self {
            Self::VersionIs(version) => found.found && found.version == version.0,
            Self::ValueIs(value) => found.found && found.value == *value,
            Self::Absent => !found.found,
            Self::Present => found.found,
        }
    }
}

/// The operations that a conditional call executes if its conditions hold, or those that it executes otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Branch {
    /// The keys to read, in the order of the results.
    pub gets: Vec<Bytes>,
    /// Sorted by key, without duplicates.
    pub writes: Vec<Write>,
    pub deleted: DeletedSpans,
}

/// A compare-and-swap over several keys: executes `then` if all conditions hold, and `otherwise` if not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conditional {
    pub conditions: Vec<(Bytes, Predicate)>,
    pub then: Branch,
    pub otherwise: Branch,
}

/// The result of a conditional call.
#[derive(Debug)]
pub struct ConditionalResult {
    pub succeeded: bool,
    /// The commit timestamp; without writes, the version that was read.
    pub version: Timestamp,
    /// The values of the conditions' keys, in their order.
    pub current: Vec<NodeValue>,
    pub values: Vec<NodeValue>,
    /// The memory reserved for the values.
    pub reservation: CallReservation,
}

impl Conditional {
    /// Evaluates the conditions, and executes the list that follows from them.
    /// After `Unknown` the writes may have been committed; after any other failure they were not.
    pub fn run<'a>(
        self,
        dispatcher: &'a Arc<Dispatcher>,
        may_write: MayWrite<'a>,
        budget: Budget,
    ) -> BoxFuture<'a, Result<ConditionalResult, Failure>> {
        Box::pin(async move {
            let plan = |losses| ReservationPlan::after(losses, || self.spans(), may_write);
            restart_after_conflicts(budget, |losses| {
                self.try_once(dispatcher, plan(losses), budget)
            })
            .await
        })
    }

    /// Makes one attempt: reads, chooses the branch, and commits its writes.
    async fn try_once(
        &self,
        dispatcher: &Arc<Dispatcher>,
        plan: Option<ReservationPlan>,
        budget: Budget,
    ) -> Result<ConditionalResult, Setback> {
        let deadline = budget.deadline;
        let (id, _reserved) = begin_attempt(dispatcher, plan, deadline).await?;
        let (found, mut reservation) = self.read(dispatcher, id, deadline).await?;
        let succeeded = self.conditions.iter().all(|(key, predicate)| predicate.holds(&found[key]));
        let branch = if succeeded { &self.then } else { &self.otherwise };
        let answered = self.conditions.iter().map(|(key, _)| key).chain(&branch.gets);
        let bytes = answered.map(|key| found[key].value.len()).sum();
        reserve_answer(dispatcher, &mut reservation, bytes, deadline).await?;
        let version = if branch.writes.is_empty() && branch.deleted.is_empty() {
            id
        } else {
            let writes = branch.deleted.with_primary(self.with_checks(branch));
            let plan = CommitPlan::at_snapshot(dispatcher, id, writes);
            commit(dispatcher, plan.deleting(branch.deleted.clone()), budget).await?
        };
        let of = |key: &Bytes| found[key].clone();
        Ok(ConditionalResult {
            succeeded,
            version,
            current: self.conditions.iter().map(|(key, _)| of(key)).collect(),
            values: branch.gets.iter().map(of).collect(),
            reservation,
        })
    }

    /// The keys that the call may read, write or delete, whether its conditions hold or not.
    fn spans(&self) -> Vec<Span<Bytes>> {
        let branches = || [&self.then, &self.otherwise].into_iter();
        let keys = branches().flat_map(|it| self.with_checks(it)).map(|write| write.span());
        keys.chain(branches().flat_map(|it| it.deleted.as_slice()).cloned()).collect()
    }

    /// Reads all keys of the call at one version, which the oracle has handed out.
    async fn read(
        &self,
        dispatcher: &Dispatcher,
        version: Timestamp,
        deadline: Instant,
    ) -> Result<(BTreeMap<Bytes, NodeValue>, CallReservation), Failure> {
        let conditions = self.conditions.iter().map(|(key, _)| key);
        let gets = self.then.gets.iter().chain(&self.otherwise.gets);
        let mut keys: Vec<Bytes> = conditions.chain(gets).cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        let at = ReadOptions { version, ..ReadOptions::default() };
        let (values, reservation) = batch_get(dispatcher, &keys, at, deadline, false).await?;
        Ok((keys.into_iter().zip(values).collect(), reservation))
    }

    /// The writes of a branch, and checks of the keys that it only reads, sorted by key.
    fn with_checks(&self, branch: &Branch) -> Vec<Write> {
        let mut all: BTreeMap<_, _> =
            branch.writes.iter().map(|write| (&write.key, write.clone())).collect();
        for key in self.conditions.iter().map(|(key, _)| key).chain(&branch.gets) {
            let check = || Write { key: key.clone(), write_op: WriteOp::Check, ttl_ms: 0 };
            all.entry(key).or_insert_with(check).cover_read();
        }
        all.into_values().collect()
    }
}

/// Reserves memory for an answer of `bytes`. The reservation of the read may not suffice: a key is read once, but its
/// value is in the answer as often as the call names the key.
async fn reserve_answer(
    dispatcher: &Dispatcher,
    reservation: &mut CallReservation,
    bytes: usize,
    deadline: Instant,
) -> Result<(), Failure> {
    if bytes > ANSWER_BYTES_MAX {
        let most = ANSWER_BYTES_MAX >> 20;
        let message =
            format!("the values in the answer exceed {most} MiB in total; name each key once");
        return Err(Failure::TooLarge { message });
    }
    let (bytes, held) = (bytes as u64, reservation.bytes());
    if bytes > held.max(CALL_BYTES) {
        let deadline = deadline.min(Instant::now() + RESERVATION_TIMEOUT);
        reservation.merge(dispatcher.memory.wait_for(bytes, held, deadline).await?);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(value: &'static [u8], version: u64) -> NodeValue {
        NodeValue { found: true, value: Bytes::from_static(value), version, expiry_version: 0 }
    }

    #[test]
    fn predicates_are_evaluated() {
        let absent = NodeValue::default();
        assert!(Predicate::Absent.holds(&absent) && !Predicate::Absent.holds(&found(b"", 1)));
        assert!(Predicate::Present.holds(&found(b"", 1)) && !Predicate::Present.holds(&absent));
        assert!(Predicate::ValueIs(Bytes::new()).holds(&found(b"", 1)));
        assert!(
            !Predicate::ValueIs(Bytes::new()).holds(&absent),
            "a missing value is not an empty one"
        );
        assert!(Predicate::VersionIs(Timestamp(1)).holds(&found(b"x", 1)));
        assert!(!Predicate::VersionIs(Timestamp(2)).holds(&found(b"x", 1)));
    }

    #[test]
    fn increments_are_checked_only_if_their_keys_are_read() {
        let add = |key: &'static str, is_checked| Write {
            key: key.into(),
            write_op: WriteOp::Increment { delta: 1, is_checked },
            ttl_ms: 0,
        };
        let writes = vec![add("a", false), add("b", false), add("c", false)];
        let conditional = Conditional {
            conditions: vec![("a".into(), Predicate::Present)],
            then: Branch { gets: vec!["b".into()], writes, ..Branch::default() },
            otherwise: Branch::default(),
        };
        let all = conditional.with_checks(&conditional.then);
        assert_eq!(all, [add("a", true), add("b", true), add("c", false)]);
    }

    #[test]
    fn keys_that_are_only_read_are_checked() {
        let write =
            |key: &'static str, write_op| Write { key: Bytes::from(key), write_op, ttl_ms: 0 };
        let conditional = Conditional {
            conditions: vec![("b".into(), Predicate::Absent), ("d".into(), Predicate::Present)],
            then: Branch {
                gets: vec!["a".into()],
                writes: vec![write("b", WriteOp::Put("1".into())), write("c", WriteOp::Delete)],
                ..Branch::default()
            },
            otherwise: Branch { gets: vec!["z".into()], ..Branch::default() },
        };
        let all = conditional.with_checks(&conditional.then);
        let expected = [
            write("a", WriteOp::Check),
            write("b", WriteOp::Put("1".into())),
            write("c", WriteOp::Delete),
            write("d", WriteOp::Check),
        ];
        assert_eq!(all, expected);
    }
}
