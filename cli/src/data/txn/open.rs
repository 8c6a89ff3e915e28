//! An open transaction, optimistic or pessimistic.

use crate::support::exit::Failure;
use crate::support::progress::Progress;
use bytes::Bytes;
use rangedb_cli_formats::choice;
use rangedb_client::{
    Client, Entry, Error, Isolation, PessimisticTransaction, RangeQuery, RetryAdvice,
    SavedTransaction, Transaction, TransactionOptions, Version,
};
use serde::{Deserialize, Serialize};
use std::time::Duration;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct BeginArguments {
    /// Isolation level; weaker levels are faster but permit anomalies (see docs/develop/consistency.md)
    #[arg(long, value_parser = choice::<IsolationLevel>(), default_value = "serializable")]
    isolation: IsolationLevel,
    /// Lock keys when they are accessed, and wait for locks of other transactions; outside `shell`, locks expire four
    /// seconds after the last command
    #[arg(long)]
    pessimistic: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IsolationLevel {
    /// Every read returns the latest committed data; reads are not checked at commit
    #[value(name = "read_committed")]
    ReadCommitted,
    /// All reads use one snapshot; two transactions cannot write the same key
    Snapshot,
    /// Equivalent to a serial execution of all transactions
    Serializable,
}

impl From<IsolationLevel> for Isolation {
    fn from(level: IsolationLevel) -> Self {
        match level {
            IsolationLevel::ReadCommitted => Self::ReadCommitted,
            IsolationLevel::Snapshot => Self::Snapshot,
            IsolationLevel::Serializable => Self::Serializable,
        }
    }
}

impl From<Isolation> for IsolationLevel {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::ReadCommitted => Self::ReadCommitted,
            Isolation::Snapshot => Self::Snapshot,
            Isolation::Serializable => Self::Serializable,
        }
    }
}

pub enum OpenTransaction {
    Optimistic(Transaction),
    Pessimistic(PessimisticTransaction),
}

impl OpenTransaction {
    pub async fn begin(
        client: &Client,
        arguments: BeginArguments,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let options = TransactionOptions { isolation: arguments.isolation.into(), timeout };
        Ok(if arguments.pessimistic {
            Self::Pessimistic(client.begin_pessimistic(options).await?)
        } else {
            Self::Optimistic(client.begin(options).await?)
        })
    }

    pub fn resume(client: &Client, saved: SavedTransaction) -> Self {
        if saved.locks.is_some() {
            Self::Pessimistic(client.resume_pessimistic(saved))
        } else {
            Self::Optimistic(client.resume(saved))
        }
    }

    pub fn save(&self) -> SavedTransaction {
        match self {
            Self::Optimistic(transaction) => transaction.save(),
            Self::Pessimistic(transaction) => transaction.save(),
        }
    }

    /// Pessimistic transactions lock the key, so that the value cannot change.
    pub async fn get(&self, key: Bytes) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Optimistic(transaction) => transaction.get(key).await,
            Self::Pessimistic(transaction) => transaction.get_for_update(key).await,
        }
    }

    /// Writes a key with its time to live, or deletes it. Pessimistic transactions lock it now; optimistic ones buffer
    /// the write until the commit.
    pub async fn write(
        &self,
        key: Bytes,
        value: Option<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<(), Error> {
        match (self, value, ttl) {
            (Self::Optimistic(it), Some(value), Some(ttl)) => it.put_with_ttl(key, value, ttl),
            (Self::Optimistic(it), Some(value), None) => it.put(key, value),
            (Self::Optimistic(it), None, _) => it.delete(key),
            (Self::Pessimistic(it), Some(value), Some(ttl)) => {
                it.put_with_ttl(key, value, ttl).await?
            }
            (Self::Pessimistic(it), Some(value), None) => it.put(key, value).await?,
            (Self::Pessimistic(it), None, _) => it.delete(key).await?,
        }
        Ok(())
    }

    /// Deletes the keys from `start` to `end` (exclusive; unbounded if empty) at the commit.
    pub fn delete_span(&self, start: Bytes, end: Bytes) -> Result<(), Failure> {
        match self {
            Self::Optimistic(it) if end.is_empty() => it.delete_from(start),
            Self::Optimistic(it) => it.delete_range(start, end),
            Self::Pessimistic(_) => {
                return Err(Failure::usage(
                    "a pessimistic transaction cannot delete a range; begin one without --pessimistic",
                ));
            }
        }
        Ok(())
    }

    pub async fn range(&self, query: RangeQuery) -> Result<Vec<Entry>, Error> {
        match self {
            Self::Optimistic(transaction) => transaction.range(query).await,
            Self::Pessimistic(transaction) => transaction.range(query).await,
        }
    }

    pub async fn commit(self) -> Result<Version, Error> {
        let _progress = Progress::spinner("committing");
        match self {
            Self::Optimistic(transaction) => transaction.commit().await,
            Self::Pessimistic(transaction) => transaction.commit().await,
        }
    }

    pub async fn rollback(self) -> Result<(), Error> {
        match self {
            Self::Optimistic(transaction) => transaction.rollback().await,
            Self::Pessimistic(transaction) => transaction.rollback().await,
        }
    }
}

/// True if a commit that has failed so may succeed, or tell its outcome, when it is repeated.
pub fn may_repeat_commit(error: &Error) -> bool {
    !matches!(error, Error::Conflict { .. }) && error.retry_advice() != RetryAdvice::Never
}
