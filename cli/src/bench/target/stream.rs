//! RangeDB with the Pipeline of the Rust client.

use super::{Answer, Found};
use crate::exit::Failure;
use bytes::Bytes;
use rangedb_client::{Client, Condition, Credentials, Error, Options, Pipeline, Version};
use std::time::Duration;

/// Maximum number of concurrent operations on a stream. Each client has at most one.
const STREAM_OPERATIONS_MAX: usize = 100_000;

pub struct PipelineStream(Pipeline);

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
        Ok(Self(client.pipeline()))
    }

    pub async fn put(&self, key: Bytes, value: Bytes) -> Answer<u64> {
        Ok(self.0.put(key, value).await?.0)
    }

    pub async fn put_if(&self, key: Bytes, value: Bytes, version: u64) -> Answer<bool> {
        match self.0.put_if(key, value, Condition::VersionIs(Version(version))).await {
            Ok(_) => Ok(true),
            Err(Error::ConditionFailed { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn get(&self, key: Bytes) -> Answer<Option<Found>> {
        let got = self.0.get(key).await?;
        Ok(got.map(|got| Found { version: got.version.0, value_bytes: got.value.len() }))
    }
}
