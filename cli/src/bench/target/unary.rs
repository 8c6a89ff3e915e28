//! RangeDB with one gRPC call for each request.

use super::{Answer, Attempt, Entry, Found, WatchedVersions, Write};
use crate::support::connect::{RESPONSE_BYTES_MAX, request};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::AuthenticatedChannel;
use rangedb_proto::v1::key_value_client::KeyValueClient;
use rangedb_proto::v1::transactions_client::TransactionsClient;
use rangedb_proto::v1::{self, condition::Predicate, transaction_write::WriteOp};
use rangedb_types::key::next_key;
use std::time::Duration;
use tonic::{Code, Status};

pub struct Unary {
    rpc: KeyValueClient<AuthenticatedChannel>,
    /// Boxed, so that the variants of `BenchTarget` have about the same size.
    transactions: Box<TransactionsClient<AuthenticatedChannel>>,
    timeout: Duration,
}

impl Unary {
    pub fn new(channel: AuthenticatedChannel, timeout: Duration) -> Self {
        let transactions = Box::new(TransactionsClient::new(channel.clone()));
        let rpc = KeyValueClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Self { rpc, transactions, timeout }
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
        let writes = writes.into_iter().map_to_vec(|(key, value)| encode_write((key, Some(value))));
        let batch = request(v1::BatchRequest { writes }, self.timeout);
        Ok(self.rpc.clone().batch(batch).await?.into_inner().version)
    }

    pub async fn scan(&self, start: Bytes, end: Bytes, mut visit: impl FnMut(&[u8])) -> Answer<()> {
        let range = request(v1::RangeRequest { start, end, ..Default::default() }, self.timeout);
        let mut pages = self.rpc.clone().range(range).await?.into_inner();
        while let Some(page) = pages.message().await? {
            page.entries.iter().for_each(|entry| visit(&entry.value));
        }
        Ok(())
    }

    /// Every attempt is a plain Begin, so the servers do not know that it repeats another one.
    async fn begin(&self) -> Answer<Bytes> {
        let isolation = v1::Isolation::Serializable.into();
        let begin = request(v1::BeginRequest { isolation, ..Default::default() }, self.timeout);
        Ok(self.transactions.as_ref().clone().begin(begin).await?.into_inner().token)
    }

    pub async fn begin_with_keys(&self, keys: Vec<Bytes>) -> Answer<Attempt> {
        let token = self.begin().await?;
        let get = v1::BatchGetRequest { keys: keys.clone(), context: Some(context(&token)) };
        let got = self.rpc.clone().batch_get(request(get, self.timeout)).await?.into_inner();
        let found = keys.iter().cloned().zip(got.values).filter(|(_, it)| it.found);
        let found =
            found.map_to_vec(|(key, it)| Entry { key, value: it.value, version: it.version });
        Ok(Attempt { found, token, reads: v1::TransactionReads { keys, spans: Vec::new() } })
    }

    pub async fn begin_with_first(&self, start: Bytes, end: Bytes) -> Answer<Attempt> {
        let token = self.begin().await?;
        let mut read = v1::ReadSpan { start: start.clone(), end: end.clone() };
        let context = Some(context(&token));
        let range = v1::RangeRequest { start, end, limit: 1, context, ..Default::default() };
        let mut pages = self.rpc.clone().range(request(range, self.timeout)).await?.into_inner();
        let mut found = Vec::new();
        while let Some(page) = pages.message().await? {
            for v1::KeyValueEntry { key, value, version, .. } in page.entries {
                // As in the clients, a limited read conflicts only up to its last key.
                read.end = next_key(&key).into();
                found.push(Entry { key, value, version });
            }
        }
        let reads = v1::TransactionReads { keys: Vec::new(), spans: vec![read] };
        Ok(Attempt { found, token, reads })
    }

    pub async fn commit(&self, attempt: Attempt, writes: Vec<Write>) -> Answer<bool> {
        let commit = v1::CommitRequest {
            token: attempt.token,
            writes: writes.into_iter().map_to_vec(encode_write),
            reads: Some(attempt.reads),
            first_attempt: true,
        };
        let commit = request(stream::iter([commit]), self.timeout);
        match self.transactions.as_ref().clone().commit(commit).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::Aborted => Ok(false),
            Err(status) => Err(status.into()),
        }
    }

    pub async fn watch(&self, key: Bytes) -> Answer<WatchedVersions> {
        let end = next_key(&key).into();
        let watch = v1::WatchRequest { start: key, end, ..Default::default() };
        let messages = self.rpc.clone().watch(watch).await?.into_inner();
        Ok(messages.map_ok(versions).boxed())
    }
}

fn context(token: &Bytes) -> v1::RequestContext {
    v1::RequestContext { transaction: token.clone(), ..Default::default() }
}

fn encode_write((key, value): Write) -> v1::TransactionWrite {
    let write_op = value.map_or(WriteOp::Delete(v1::transaction_write::Delete {}), WriteOp::Put);
    v1::TransactionWrite { key, write_op: Some(write_op), ..Default::default() }
}

fn versions(message: v1::WatchResponse) -> Vec<u64> {
    message.changes.iter().map_to_vec(|change| change.version)
}
