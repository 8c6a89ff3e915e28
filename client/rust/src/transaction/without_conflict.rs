//! Reads that do not conflict. To the servers they are ordinary reads of the transaction, which its Commit leaves out.

use super::overlay::Read;
use super::pessimistic::PessimisticTransaction;
use super::scope::TransactionScope;
use crate::{Entry, Error, RangeQuery};
use bytes::Bytes;

impl TransactionScope {
    /// Like [`Self::get`], but the transaction commits even if the key has changed by then. Use it where an outdated value
    /// does no harm. The key still conflicts if the transaction also puts, deletes or checks it, or reads it in the
    /// ordinary way.
    pub async fn get_without_conflict(
        &self,
        key: impl Into<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        self.read_key(key.into(), Read::WithoutConflict).await
    }

    /// Like [`Self::get_many`], [without a conflict](Self::get_without_conflict).
    pub async fn get_many_without_conflict<K>(&self, keys: K) -> Result<Vec<Option<Bytes>>, Error>
    where
        K: IntoIterator,
        K::Item: Into<Bytes>,
    {
        self.read_keys(keys.into_iter().map(Into::into).collect(), Read::WithoutConflict).await
    }

    /// Like [`Self::range`], [without a conflict](Self::get_without_conflict).
    pub async fn range_without_conflict(&self, query: RangeQuery) -> Result<Vec<Entry>, Error> {
        self.read_range(query, Read::WithoutConflict).await
    }
}

impl PessimisticTransaction {
    /// Like [`Self::get`], but the transaction commits even if the key has changed by then.
    pub async fn get_without_conflict(
        &self,
        key: impl Into<Bytes>,
    ) -> Result<Option<Bytes>, Error> {
        self.read_key(key.into(), Read::WithoutConflict).await
    }

    /// Like [`Self::range`], [without a conflict](Self::get_without_conflict).
    pub async fn range_without_conflict(&self, query: RangeQuery) -> Result<Vec<Entry>, Error> {
        self.read_range(query, Read::WithoutConflict).await
    }
}
