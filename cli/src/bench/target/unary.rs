//! RangeDB with one gRPC call for each request.

use super::{Answer, Found, Scanned, WatchedVersions};
use crate::support::connect::{RESPONSE_BYTES_MAX, request};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use rangedb_client::AuthenticatedChannel;
use rangedb_proto::v1::key_value_client::KeyValueClient;
use rangedb_proto::v1::{self, condition::Predicate, transaction_write::WriteOp};
use std::time::Duration;
use tonic::{Code, Status};

pub struct Unary {
    rpc: KeyValueClient<AuthenticatedChannel>,
    timeout: Duration,
}

impl Unary {
    pub fn new(channel: AuthenticatedChannel, timeout: Duration) -> Self {
        let rpc = KeyValueClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Self { rpc, timeout }
    }

    pub async fn put(&self, key: Bytes, value: Bytes) -> Answer<u64> {
        Ok(self.send_put(v1::PutRequest { key, value, ..Default::default() }).await?)
    }

    pub async fn put_if(&self, key: Bytes, value: Bytes, version: u64) -> Answer<bool> {
        let condition = Some(v1::Condition { predicate: Some(Predicate::VersionIs(version)) });
        match self.send_put(v1::PutRequest { key, value, condition, ..Default::default() }).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::FailedPrecondition => Ok(false),
            Err(status) => Err(status.into()),
        }
    }

    async fn send_put(&self, put: v1::PutRequest) -> Result<u64, Status> {
        Ok(self.rpc.clone().put(request(put, self.timeout)).await?.into_inner().version)
    }

    pub async fn get(&self, key: Bytes) -> Answer<Option<Found>> {
        let get = request(v1::GetRequest { key, context: None }, self.timeout);
        let got = self.rpc.clone().get(get).await?.into_inner();
        Ok(got.found.then_some(Found { version: got.version, value_bytes: got.value.len() }))
    }

    pub async fn increment(&self, key: Bytes) -> Answer<u64> {
        let increment = request(v1::IncrementRequest { key, ..Default::default() }, self.timeout);
        Ok(self.rpc.clone().increment(increment).await?.into_inner().version)
    }

    pub async fn batch(&self, writes: Vec<(Bytes, Bytes)>) -> Answer<u64> {
        let writes = writes.into_iter().map(|(key, value)| v1::TransactionWrite {
            key,
            write_op: Some(WriteOp::Put(value)),
            ttl_ms: 0,
        });
        let batch = request(v1::BatchRequest { writes: writes.collect() }, self.timeout);
        Ok(self.rpc.clone().batch(batch).await?.into_inner().version)
    }

    pub async fn scan(&self, start: Bytes, end: Bytes) -> Answer<Scanned> {
        let range = request(v1::RangeRequest { start, end, ..Default::default() }, self.timeout);
        let mut pages = self.rpc.clone().range(range).await?.into_inner();
        let mut scanned = Scanned::default();
        while let Some(page) = pages.message().await? {
            page.entries.iter().for_each(|entry| scanned.add(&entry.value));
        }
        Ok(scanned)
    }

    pub async fn watch(&self, key: Bytes) -> Answer<WatchedVersions> {
        let end = Bytes::from([&key[..], &[0_u8][..]].concat());
        let watch = v1::WatchRequest { start: key, end, ..Default::default() };
        let messages = self.rpc.clone().watch(watch).await?.into_inner();
        Ok(messages.map_ok(versions).boxed())
    }
}

fn versions(message: v1::WatchResponse) -> Vec<u64> {
    message.changes.iter().map(|change| change.version).collect()
}
