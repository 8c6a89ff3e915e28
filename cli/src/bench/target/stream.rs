//! RangeDB with the Rust client: its Pipeline, and its transactions.

use super::{Answer, Found, OperationError};
use crate::support::exit::Failure;
use bytes::Bytes;
use rangedb_client::{
    Client, Condition, Credentials, Error, IncrementOptions, Options, Pipeline, TransactionOptions,
    TransactionScope, Version,
};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Maximum number of concurrent operations of a pipeline. Each client has at most one.
const STREAM_OPERATIONS_MAX: usize = 100_000;

pub struct PipelineStream {
    pipeline: Pipeline,
    client: Client,
}

impl PipelineStream {
    pub async fn open(
        address: &str,
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let options = Options {
            timeout,
            pipeline_operations_max: STREAM_OPERATIONS_MAX,
            ..Default::default()
        };
        let client = Client::connect_as([address.to_owned()], credentials, options).await?;
        Ok(Self { pipeline: client.pipeline(), client })
    }

    pub async fn put(&self, key: Bytes, value: Bytes) -> Answer<u64> {
        Ok(self.pipeline.put(key, value).await?.0)
    }

    pub async fn put_if(&self, key: Bytes, value: Bytes, version: u64) -> Answer<bool> {
        match self.pipeline.put_if(key, value, Condition::VersionIs(Version(version))).await {
            Ok(_) => Ok(true),
            Err(Error::ConditionFailed { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn increment(&self, key: Bytes) -> Answer<u64> {
        Ok(self.pipeline.increment_with(key, 1, IncrementOptions::new()).await?.version.0)
    }

    pub async fn increment_by_transaction(&self, key: Bytes) -> Answer<u64> {
        let attempts = AtomicU64::new(0);
        let add = |txn| {
            attempts.fetch_add(1, Ordering::Relaxed);
            add_one(txn, key.clone())
        };
        self.client.transact(TransactionOptions::default(), add).await?;
        Ok(attempts.into_inner() - 1)
    }

    pub async fn get(&self, key: Bytes) -> Answer<Option<Found>> {
        let got = self.pipeline.get(key).await?;
        Ok(got.map(|got| Found { version: got.version.0, value_bytes: got.value.len() }))
    }
}

async fn add_one(txn: TransactionScope, key: Bytes) -> Answer<()> {
    let number = match txn.get(key.clone()).await? {
        Some(found) => str::from_utf8(&found).ok().and_then(|it| it.parse::<i64>().ok()),
        None => Some(0),
    };
    let sum = number.and_then(|number| number.checked_add(1));
    let sum = sum.ok_or_else(|| OperationError::failed("the key is no counter"))?;
    txn.put(key, sum.to_string());
    Ok(())
}
