//! etcd with one gRPC call for each request. Its revisions serve as versions.

use super::{Answer, Attempt, Entry, Found, WatchedVersions, Write};
use crate::support::connect::{RESPONSE_BYTES_MAX, request};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::AuthenticatedChannel;
use rangedb_etcd::wire::compare::{CompareTarget, TargetUnion};
use rangedb_etcd::wire::kv_client::KvClient;
use rangedb_etcd::wire::watch_client::WatchClient;
use rangedb_etcd::wire::{self, request_op::Request, response_op::Response, watch_request};
use std::time::Duration;

pub struct Etcd {
    rpc: KvClient<AuthenticatedChannel>,
    /// Boxed, so that the variants of `BenchTarget` have about the same size.
    watches: Box<WatchClient<AuthenticatedChannel>>,
    timeout: Duration,
}

impl Etcd {
    pub fn new(channel: AuthenticatedChannel, timeout: Duration) -> Self {
        let rpc = KvClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Self { rpc, watches: Box::new(WatchClient::new(channel)), timeout }
    }

    pub async fn put(&self, key: Bytes, value: Bytes) -> Answer<u64> {
        let put = request(wire::PutRequest { key, value, ..Default::default() }, self.timeout);
        Ok(revision(self.rpc.clone().put(put).await?.into_inner().header))
    }

    pub async fn put_if(&self, key: Bytes, value: Bytes, version: u64) -> Answer<bool> {
        let compare = vec![unchanged(key.clone(), version)];
        Ok(self.txn(compare, vec![encode_write((key, Some(value)))]).await?.succeeded)
    }

    pub async fn batch(&self, writes: Vec<(Bytes, Bytes)>) -> Answer<u64> {
        let puts = writes.into_iter().map_to_vec(|(key, value)| encode_write((key, Some(value))));
        let response = self.txn(Vec::new(), puts).await?;
        Ok(if response.succeeded { revision(response.header) } else { 0 })
    }

    pub async fn begin_with_keys(&self, keys: Vec<Bytes>) -> Answer<Attempt> {
        let get = |key| Request::RequestRange(wire::RangeRequest { key, ..Default::default() });
        let got = self.txn(Vec::new(), keys.into_iter().map_to_vec(get)).await?;
        Ok(attempt_with(got.responses.into_iter().flat_map(|it| match it.response {
            Some(Response::ResponseRange(range)) => range.kvs,
            _ => Vec::new(),
        })))
    }

    pub async fn begin_with_first(&self, key: Bytes, range_end: Bytes) -> Answer<Attempt> {
        let range = wire::RangeRequest { key, range_end, limit: 1, ..Default::default() };
        let got = self.rpc.clone().range(request(range, self.timeout)).await?;
        Ok(attempt_with(got.into_inner().kvs))
    }

    pub async fn commit(&self, attempt: Attempt, writes: Vec<Write>) -> Answer<bool> {
        let compare = attempt.found.into_iter().map(|it| unchanged(it.key, it.version)).collect();
        Ok(self.txn(compare, writes.into_iter().map_to_vec(encode_write)).await?.succeeded)
    }

    async fn txn(
        &self,
        compare: Vec<wire::Compare>,
        requests: Vec<Request>,
    ) -> Answer<wire::TxnResponse> {
        let success =
            requests.into_iter().map(|it| wire::RequestOp { request: Some(it) }).collect();
        let txn = wire::TxnRequest { compare, success, failure: Vec::new() };
        let txn = request(txn, self.timeout);
        Ok(self.rpc.clone().txn(txn).await?.into_inner())
    }

    pub async fn get(&self, key: Bytes) -> Answer<Option<Found>> {
        let entries = self.range(key, Bytes::new()).await?;
        Ok(entries.first().map(|entry| Found {
            version: entry.mod_revision.cast_unsigned(),
            value_bytes: entry.value.len(),
        }))
    }

    pub async fn scan(&self, start: Bytes, end: Bytes, mut visit: impl FnMut(&[u8])) -> Answer<()> {
        let entries = self.range(start, end).await?;
        entries.iter().for_each(|entry| visit(&entry.value));
        Ok(())
    }

    async fn range(&self, key: Bytes, range_end: Bytes) -> Answer<Vec<wire::KeyValue>> {
        let range =
            request(wire::RangeRequest { key, range_end, ..Default::default() }, self.timeout);
        Ok(self.rpc.clone().range(range).await?.into_inner().kvs)
    }

    pub async fn watch(&self, key: Bytes) -> Answer<WatchedVersions> {
        let create = wire::WatchCreateRequest { key, ..Default::default() };
        let create = wire::WatchRequest {
            request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
        };
        // etcd's own client also keeps its side of the stream open.
        let requests = stream::iter([create]).chain(stream::pending());
        let mut watches = self.watches.as_ref().clone();
        let messages = watches.watch(requests).await?.into_inner();
        Ok(messages.map_ok(versions).boxed())
    }
}

fn unchanged(key: Bytes, version: u64) -> wire::Compare {
    wire::Compare {
        target: CompareTarget::Mod.into(),
        key,
        target_union: Some(TargetUnion::ModRevision(version.cast_signed())),
        ..Default::default()
    }
}

fn encode_write((key, value): Write) -> Request {
    match value {
        Some(value) => Request::RequestPut(wire::PutRequest { key, value, ..Default::default() }),
        None => Request::RequestDeleteRange(wire::DeleteRangeRequest { key, ..Default::default() }),
    }
}

fn attempt_with(found: impl IntoIterator<Item = wire::KeyValue>) -> Attempt {
    let entry = |it: wire::KeyValue| Entry {
        key: it.key,
        value: it.value,
        version: it.mod_revision.cast_unsigned(),
    };
    Attempt { found: found.into_iter().map(entry).collect(), ..Attempt::default() }
}

fn revision(header: Option<wire::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision.cast_unsigned())
}

fn versions(message: wire::WatchResponse) -> Vec<u64> {
    let entries = message.events.into_iter().filter_map(|event| event.kv);
    entries.map(|entry| entry.mod_revision.cast_unsigned()).collect()
}
