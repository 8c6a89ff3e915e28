//! One interface for optimistic and pessimistic transactions.

use bytes::Bytes;
use rangedb_client::{
    Client, Entry, Error, PessimisticTransaction, RangeQuery, SavedTransaction, Transaction,
    Version,
};

pub enum Handle {
    Optimistic(Transaction),
    Pessimistic(PessimisticTransaction),
}

impl Handle {
    pub fn save(&self) -> SavedTransaction {
        match self {
            Self::Optimistic(txn) => txn.save(),
            Self::Pessimistic(txn) => txn.save(),
        }
    }

    pub fn resume(client: &Client, saved: SavedTransaction) -> Self {
        match saved.locks {
            None => Self::Optimistic(client.resume(saved)),
            Some(_) => Self::Pessimistic(client.resume_pessimistic(saved)),
        }
    }

    pub async fn get(&self, key: String, locks: bool) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Optimistic(txn) => txn.get(key).await,
            Self::Pessimistic(txn) if locks => txn.get_for_update(key).await,
            Self::Pessimistic(txn) => txn.get(key).await,
        }
    }

    pub async fn range(&self, query: RangeQuery) -> Result<Vec<Entry>, Error> {
        match self {
            Self::Optimistic(txn) => txn.range(query).await,
            Self::Pessimistic(txn) => txn.range(query).await,
        }
    }

    pub async fn put(&self, (key, value): (String, String)) -> Result<(), Error> {
        match self {
            Self::Optimistic(txn) => txn.put(key, value),
            Self::Pessimistic(txn) => txn.put(key, value).await?,
        }
        Ok(())
    }

    pub async fn commit(self) -> Result<Version, Error> {
        match self {
            Self::Optimistic(txn) => txn.commit().await,
            Self::Pessimistic(txn) => txn.commit().await,
        }
    }

    pub async fn roll_back(self) -> Result<(), Error> {
        match self {
            Self::Optimistic(txn) => txn.rollback().await,
            Self::Pessimistic(txn) => txn.rollback().await,
        }
    }
}
