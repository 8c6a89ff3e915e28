//! Conditions on several keys, with operations for both outcomes.

use crate::transaction::{Transaction, TransactionOptions};
use crate::{Client, Error, IncrementOptions, Value, Version};
use bytes::Bytes;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Operation {
    /// Key, value, and time to live.
    Put(Bytes, Bytes, Option<Duration>),
    Delete(Bytes),
    DeleteRange(Bytes, Bytes),
    DeletePrefix(Bytes),
    Increment(Bytes, i64, IncrementOptions),
    Get(Bytes),
}

/// The operations for one of the two outcomes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Operations {
    operations: Vec<Operation>,
}

impl Operations {
    /// No operations.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Writes a key.
    #[must_use]
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.operations.push(Operation::Put(key.into(), value.into(), None));
        self
    }

    /// Writes a key that expires after `ttl`.
    #[must_use]
    pub fn put_with_ttl(
        mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Self {
        self.operations.push(Operation::Put(key.into(), value.into(), Some(ttl)));
        self
    }

    /// Deletes a key.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        self.operations.push(Operation::Delete(key.into()));
        self
    }

    /// Deletes a span, as [`crate::TransactionScope::delete_range`] does. Later operations may write into it.
    #[must_use]
    pub fn delete_range(mut self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        self.operations.push(Operation::DeleteRange(start.into(), end.into()));
        self
    }

    /// Like [`Self::delete_range`], for all keys with this prefix.
    #[must_use]
    pub fn delete_prefix(mut self, prefix: impl Into<Bytes>) -> Self {
        self.operations.push(Operation::DeletePrefix(prefix.into()));
        self
    }

    /// Adds to the number in a key, as [`crate::TransactionScope::increment`] does.
    #[must_use]
    pub fn increment(self, key: impl Into<Bytes>, delta: i64) -> Self {
        self.increment_with(key, delta, IncrementOptions::new())
    }

    /// Like [`Self::increment`], with a time to live for a new key.
    #[must_use]
    pub fn increment_with(
        mut self,
        key: impl Into<Bytes>,
        delta: i64,
        options: IncrementOptions,
    ) -> Self {
        self.operations.push(Operation::Increment(key.into(), delta, options));
        self
    }

    /// Reads a key as it is before the writes.
    #[must_use]
    pub fn get(mut self, key: impl Into<Bytes>) -> Self {
        self.operations.push(Operation::Get(key.into()));
        self
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Predicate {
    VersionIs(Version),
    ValueIs(Bytes),
    Absent,
    Present,
}

impl Predicate {
    fn holds(&self, found: Option<&Value>) -> bool {
        match self {
            Self::VersionIs(version) => found.is_some_and(|value| value.version == *version),
            Self::ValueIs(wanted) => found.is_some_and(|value| value.value == *wanted),
            Self::Absent => found.is_none(),
            Self::Present => found.is_some(),
        }
    }
}

/// Conditions, with the operations to run if all of them hold, and those to run otherwise.
///
/// ```
/// use rangedb_client::{Conditional, Operations};
///
/// let take = Conditional::new()
///     .absent("seats/7")
///     .value_is("sale", "open")
///     .then(Operations::new().put("seats/7", "ann"))
///     .otherwise(Operations::new().get("seats/7"));
/// # let _ = take;
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditional {
    conditions: Vec<(Bytes, Predicate)>,
    then: Operations,
    otherwise: Operations,
}

impl Conditional {
    /// No conditions; they hold.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The key must not exist.
    #[must_use]
    pub fn absent(self, key: impl Into<Bytes>) -> Self {
        self.when(key.into(), Predicate::Absent)
    }

    /// The key must exist.
    #[must_use]
    pub fn present(self, key: impl Into<Bytes>) -> Self {
        self.when(key.into(), Predicate::Present)
    }

    /// The key must have this version.
    #[must_use]
    pub fn version_is(self, key: impl Into<Bytes>, version: Version) -> Self {
        self.when(key.into(), Predicate::VersionIs(version))
    }

    /// The key must have this value.
    #[must_use]
    pub fn value_is(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.when(key.into(), Predicate::ValueIs(value.into()))
    }

    /// The operations to run if all conditions hold.
    #[must_use]
    pub fn then(mut self, operations: Operations) -> Self {
        self.then = operations;
        self
    }

    /// The operations to run if a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, operations: Operations) -> Self {
        self.otherwise = operations;
        self
    }

    fn when(mut self, key: Bytes, predicate: Predicate) -> Self {
        self.conditions.push((key, predicate));
        self
    }

    async fn run(&self, txn: Transaction) -> Result<ConditionalOutcome, Error> {
        let keys: Vec<Bytes> = self.conditions.iter().map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| txn.check(key.clone()));
        let current = txn.values(keys).await?;
        let compared = self.conditions.iter().zip(&current);
        let succeeded =
            compared.into_iter().all(|((_, predicate), found)| predicate.holds(found.as_ref()));
        let branch = if succeeded { &self.then } else { &self.otherwise };
        let gets: Vec<Bytes> = branch.operations.iter().filter_map(Operation::read_key).collect();
        gets.iter().for_each(|key| txn.check(key.clone()));
        let values = if gets.is_empty() { Vec::new() } else { txn.values(gets).await? };
        let mut writes = 0;
        for operation in &branch.operations {
            match operation {
                Operation::Put(key, value, ttl) => txn.write(key.clone(), value.clone(), *ttl),
                Operation::Delete(key) => txn.delete(key.clone()),
                Operation::DeleteRange(start, end) => txn.delete_range(start.clone(), end.clone()),
                Operation::DeletePrefix(prefix) => txn.delete_prefix(prefix.clone()),
                Operation::Increment(key, delta, options) => {
                    txn.increment_with(key.clone(), *delta, *options)?
                }
                Operation::Get(_) => continue,
            }
            writes += 1;
        }
        // Without writes no commit is needed, because all reads use the same version.
        let version = if writes > 0 { txn.commit().await? } else { txn.id() };
        Ok(ConditionalOutcome { succeeded, version, current, values })
    }
}

impl Operation {
    fn read_key(&self) -> Option<Bytes> {
        match self {
            Self::Get(key) => Some(key.clone()),
            Self::Put(..)
            | Self::Delete(_)
            | Self::DeleteRange(..)
            | Self::DeletePrefix(_)
            | Self::Increment(..) => None,
        }
    }
}

/// The result of [`Client::conditional`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionalOutcome {
    /// True if all conditions held.
    pub succeeded: bool,
    /// The version of the writes, or without writes the version of the reads.
    pub version: Version,
    /// The values that the conditions were compared with, in the order of the conditions.
    pub current: Vec<Option<Value>>,
    /// The values of the gets, in their order.
    pub values: Vec<Option<Value>>,
}

impl Client {
    /// Checks conditions on any keys and runs one of two lists of operations, atomically. It is a transaction, so a
    /// lost response does not cause a second execution. Clients without an SDK can use the `Conditional` call of the
    /// gateways.
    ///
    /// # Errors
    /// [`Error::Conflict`] if concurrent transactions prevented the commit until the timeout; nothing was written. See
    /// [`Error`].
    pub async fn conditional(&self, conditional: Conditional) -> Result<ConditionalOutcome, Error> {
        self.retry_on_conflict(TransactionOptions::default(), |txn| conditional.run(txn)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predicates_are_evaluated() {
        let value =
            Value { value: Bytes::from_static(b"x"), version: Version(3), expires_in: None };
        assert!(Predicate::Absent.holds(None) && !Predicate::Absent.holds(Some(&value)));
        assert!(Predicate::Present.holds(Some(&value)) && !Predicate::Present.holds(None));
        assert!(Predicate::ValueIs("x".into()).holds(Some(&value)));
        assert!(!Predicate::ValueIs(Bytes::new()).holds(None));
        assert!(Predicate::VersionIs(Version(3)).holds(Some(&value)));
        assert!(!Predicate::VersionIs(Version(4)).holds(Some(&value)));
    }
}
