//! Locks the keys of one Acquire, in two rounds of consensus if they are free.
//!
//! The primary's range comes first, so that a status check caused by any other intent finds the primary. The other
//! ranges are tried at once, without waiting. If a key is taken, the call unlocks the later ones, waits for that key
//! alone, and continues range by range. So calls wait in key order, and do not deadlock each other.
//!
//! The steps return only values that fit into the memory that every call has, so a call reserves nothing while it waits
//! for locks. Larger values are read afterwards, as BatchGet reads them.
//!
//! Invariant: a lock that a repeated step has found is never unlocked, because another copy of the call may have
//! reported it. A deadlock over such a lock is left to the detector.

use super::range_batches::{Results, for_each_batch, next_batch};
use super::write::Write;
use crate::dispatch::{Dispatcher, ReadOptions, ReadPolicy};
use crate::errors::Failure;
use crate::reads::batch_get_within;
use bytes::Bytes;
use rangedb_host::fault_point;
use rangedb_proto::internal::v1::NodeValue;
use rangedb_proto::internal::v1::transaction_step::{self, Kind, PlacedLock};
use rangedb_service::Budget;
use rangedb_service::calls::{CALL_BYTES, CallReservation};
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use rangedb_types::{Timestamp, planted};
use tonic::Code;

/// A wait for a single key is fair, but costs a round. After so many, a call waits for whole batches.
const SINGLE_WAITS_MAX: usize = 64;
/// Maximum size of the values that the steps of one call return. Each key has an equal share.
const STEP_VALUES_BYTES_MAX: usize = CALL_BYTES as usize / 2;
/// Maximum size of all other values in an answer. Clients accept this much.
const ANSWER_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;

/// The progress of one Acquire.
pub(super) struct Locking<'a> {
    dispatcher: &'a Dispatcher,
    transaction: transaction_step::Transaction,
    /// Sorted by key, without duplicates.
    writes: &'a [Write],
    /// True if the caller wants the bytes of the values.
    read: bool,
    budget: Budget,
    /// The values of the first writes, which are locked.
    values: Vec<NodeValue>,
    /// The indexes of those that lack their bytes.
    omitted: Vec<usize>,
    /// The greatest version at which one of them was read.
    pub(super) version: Timestamp,
    /// The least such version.
    first_version: Timestamp,
    /// The last commit or expiry on one of these keys. Above `first_version` if one of the later ones was taken.
    touched_at: Timestamp,
    /// The indexes of the writes whose intents this call has placed, with the versions of their steps.
    placed: Vec<(usize, u64)>,
}

impl<'a> Locking<'a> {
    pub(super) fn new(
        dispatcher: &'a Dispatcher,
        transaction: transaction_step::Transaction,
        (writes, read): (&'a [Write], bool),
        budget: Budget,
    ) -> Self {
        Self {
            dispatcher,
            transaction,
            writes,
            read,
            budget,
            values: Vec::new(),
            omitted: Vec::new(),
            version: Timestamp::ZERO,
            first_version: Timestamp::MAX,
            touched_at: Timestamp::ZERO,
            placed: Vec::new(),
        }
    }

    /// A version at which all values were the latest, even if the transaction has lost a lock between two steps. No
    /// earlier holder of the locks has committed after it.
    pub(super) fn common_version(&self) -> Option<Timestamp> {
        let is_untouched = self.touched_at <= self.first_version;
        (is_untouched || self.version == self.first_version).then_some(self.first_version)
    }

    /// The values of all keys at `version`, and their memory. Without `read` they lack their bytes.
    pub(super) async fn into_values(
        mut self,
        version: Timestamp,
    ) -> Result<(Vec<NodeValue>, CallReservation), Failure> {
        let has_expired = |value: &&mut NodeValue| (1..=version.0).contains(&value.expiry_version);
        self.values.iter_mut().filter(has_expired).for_each(|it| *it = NodeValue::default());
        if !self.read || self.omitted.is_empty() {
            return Ok((self.values, CallReservation::default()));
        }
        let keys: Vec<_> = self.omitted.iter().map(|at| self.writes[*at].key.clone()).collect();
        let at =
            ReadOptions { version, policy: ReadPolicy::LeaderAtSnapshot, ..Default::default() };
        let reading = batch_get_within(
            self.dispatcher,
            &keys,
            at,
            self.budget.deadline,
            false,
            ANSWER_BYTES_MAX,
        );
        let (found, reservation) = match reading.await {
            Err(Failure::TooLarge { message }) => {
                // As after a conflict, a Rollback would name only the first key.
                let _unlocked = self.unlock_from(1).await;
                // After the code of gRPC's own limit, Python clients lock without reading. 0.4.0 also needs its words.
                let message = format!("the answer is larger than maximum allowed: {message}");
                return Err(Failure::ChangeRefused { code: Code::ResourceExhausted, message });
            }
            read => read?,
        };
        self.omitted.iter().zip(found).for_each(|(at, value)| self.values[*at] = value);
        Ok((self.values, reservation))
    }

    /// Locks the first key, with those of its range that follow it and are free.
    pub(super) async fn lock_primary(&mut self) -> Result<(), Failure> {
        let end = self.batch_end().await?;
        if end > 1 {
            self.lock(end, Kind::TryAcquire).await?;
        }
        if self.values.is_empty() {
            self.lock(1, Kind::Acquire).await?;
        }
        Ok(())
    }

    pub(super) async fn lock_rest(&mut self) -> Result<(), Failure> {
        let locked = self.lock_in_order().await;
        if let Err(Failure::WriteConflict { .. }) = locked {
            // A Rollback follows, which names only the first key. Locks that remain expire.
            let _unlocked = self.unlock_from(1).await;
        }
        locked
    }

    async fn lock_in_order(&mut self) -> Result<(), Failure> {
        let mut waits = 0;
        while self.values.len() < self.writes.len() {
            let end = if waits == 0 { self.writes.len() } else { self.batch_end().await? };
            let may_wait = end == self.values.len() + 1 || waits == SINGLE_WAITS_MAX;
            self.lock(end, if may_wait { Kind::Acquire } else { Kind::TryAcquire }).await?;
            if self.values.len() < end {
                self.touched_at = Timestamp::MAX;
                fault_point!(task "before later keys are unlocked");
                if !planted!("lock-wait-holds-later-keys") {
                    self.unlock_from(self.values.len()).await?;
                }
                self.lock(self.values.len() + 1, Kind::Acquire).await?;
                waits += 1;
            }
        }
        Ok(())
    }

    /// The index after the next writes that fit into one step.
    async fn batch_end(&self) -> Result<usize, Failure> {
        let next = self.values.len();
        Ok(next + next_batch(self.dispatcher, &self.writes[next..], self.budget.deadline).await?)
    }

    /// Sends the writes that are not locked yet, up to the index `end`, in steps of this kind.
    async fn lock(
        &mut self,
        end: usize,
        kind: fn(transaction_step::Acquire) -> Kind,
    ) -> Result<(), Failure> {
        let share = if self.read { STEP_VALUES_BYTES_MAX / self.writes.len() } else { 0 };
        let step = |part: &[usize]| {
            kind(transaction_step::Acquire {
                transaction: Some(self.transaction.clone()),
                writes: part.iter().map(|at| self.writes[*at].to_wire()).collect(),
                value_bytes_max: Some(share as u32),
            })
        };
        let wanted = (self.values.len()..end).collect();
        let (results, done) =
            for_each_batch(self.dispatcher, self.writes, wanted, true, self.budget, &step).await;
        self.record(results, share);
        done
    }

    /// Takes the values up to the first key that was not locked.
    fn record(&mut self, results: Results, value_bytes_max: usize) {
        let mut locked = Vec::new();
        for (part, result) in results {
            let version = result.version;
            self.touched_at = self.touched_at.max(Timestamp(result.untouched_since));
            let placed = part.iter().zip(result.placed).filter(|(_, is_placed)| *is_placed);
            self.placed.extend(placed.map(|(at, _)| (*at, version)));
            let omitted = result.omitted.into_iter().chain(std::iter::repeat(false));
            let values = part.into_iter().zip(result.values.into_iter().zip(omitted));
            locked.extend(values.map(|(at, it)| (at, it, version)));
        }
        locked.sort_unstable_by_key(|(at, ..)| *at);
        for (at, (mut value, is_omitted), version) in locked {
            if at == self.values.len() {
                // A node of 0.4.0 sends every value.
                if is_omitted || value.value.len() > value_bytes_max {
                    value.value = Bytes::new();
                    self.omitted.push(at);
                }
                self.values.push(value);
                self.first_version = self.first_version.min(Timestamp(version));
                self.version = self.version.max(Timestamp(version));
            }
        }
    }

    /// Removes the intents that this call has placed for the writes from the index `first` on.
    async fn unlock_from(&mut self, first: usize) -> Result<(), Failure> {
        self.placed.sort_unstable();
        let placed = self.placed.split_off(self.placed.partition_point(|(at, _)| *at < first));
        let keys: Vec<_> = placed.iter().map(|(at, _)| self.writes[*at].key.clone()).collect();
        let step = |part: &[usize]| {
            let lock = |at: &usize| PlacedLock { key: keys[*at].clone(), version: placed[*at].1 };
            let locks = part.iter().map(lock).collect();
            Kind::Unlock(transaction_step::Unlock { id: self.transaction.id, locks })
        };
        let all = (0..keys.len()).collect();
        for_each_batch(self.dispatcher, &keys, all, false, self.budget, &step).await.1
    }
}
