//! RangeDB as an application calls it: the Rust client chooses among the gateways, shares requests, and retries.

use super::{Answer, Found};
use crate::support::exit::Failure;
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::{
    Client, Credentials, Options, RangeQuery, TransactionOptions, TransactionScope,
};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub struct ClientCalls(pub Client);

impl ClientCalls {
    pub async fn connect(
        endpoints: &[String],
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let options = Options { timeout, ..Default::default() };
        Ok(Self(Client::connect_as(endpoints.to_vec(), credentials, options).await?))
    }

    pub async fn put(&self, key: Bytes, value: Bytes) -> Answer<u64> {
        Ok(self.0.put(key, value).await?.0)
    }

    pub async fn get(&self, key: Bytes) -> Answer<Option<Found>> {
        let got = self.0.get(key).await?;
        Ok(got.map(|got| Found { version: got.version.0, value_bytes: got.value.len() }))
    }

    pub async fn batch(&self, writes: Vec<(Bytes, Bytes)>) -> Answer<u64> {
        Ok(self.0.batch(writes.into_iter().map(|(key, value)| (key, Some(value)))).await?.0)
    }

    pub async fn scan(&self, start: Bytes, end: Bytes, mut visit: impl FnMut(&[u8])) -> Answer<()> {
        let mut entries = self.0.range(RangeQuery::between(start, end)).await?;
        while let Some(entry) = entries.try_next().await? {
            visit(&entry.value);
        }
        Ok(())
    }

    /// Runs a serializable transaction, and adds each repetition to `conflicts`.
    pub async fn transact<F>(
        &self,
        conflicts: &AtomicU64,
        run: impl Fn(TransactionScope) -> F,
    ) -> Answer<()>
    where
        F: Future<Output = Answer<()>>,
    {
        let has_run = AtomicBool::new(false);
        let counted = |txn| {
            if has_run.swap(true, Ordering::Relaxed) {
                conflicts.fetch_add(1, Ordering::Relaxed);
            }
            run(txn)
        };
        let options =
            TransactionOptions { timeout: self.0.options().timeout, ..Default::default() };
        self.0.transact(options, counted).await
    }
}
