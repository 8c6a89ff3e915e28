//! A store of the etcd API on a cluster of processes, and a client for it.
//!
//! The client has short forms of the calls that tests make often.

use crate::processes::READY_LIMIT;
use crate::{ProcessCluster, ports, wait};
use anyhow::{Context as _, Result};
use bytes::Bytes;
use rangedb_client::proto::CreateEtcdStoreRequest;
use rangedb_etcd::wire::kv_client::KvClient;
use rangedb_etcd::wire::lease_client::LeaseClient;
use rangedb_etcd::wire::watch_client::WatchClient;
use rangedb_etcd::wire::watch_request::RequestUnion;
use rangedb_etcd::wire::{self, request_op};
use rangedb_types::key::prefix_end;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};

/// The prefix of the store, which gateways serve by default.
pub const STORE: &str = "etcd/";
/// How long a response of a stream may take.
pub const RESPONSE_LIMIT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Creates the store, and restarts each gateway with an etcd port. Returns a client of each, which is an administrator.
pub async fn serve(cluster: &mut ProcessCluster) -> Result<Vec<EtcdClient>> {
    let native = cluster.client().await?;
    wait::until("the store is created", READY_LIMIT, async || {
        let request = CreateEtcdStoreRequest { prefix: STORE.into(), ..Default::default() };
        Ok(native.admin().create_etcd_store(request).await?)
    })
    .await?;
    let mut clients = Vec::new();
    for number in 0..cluster.gateways.len() {
        let (gateway, address) = (&mut cluster.gateways[number], ports::free_address()?);
        gateway.arguments.extend(["--etcd-listen".to_owned(), address.clone()]);
        gateway.restart_as(false).await?;
        let (channel, metadata) = if let Ok(secured) = cluster.secured() {
            (secured.connect(&address, None).await?.channel, vec![("token", secured.admin_key())])
        } else {
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
            (endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy(), Vec::new())
        };
        let client = EtcdClient { channel, metadata };
        wait::until("the store serves", READY_LIMIT, async || Ok(client.list("a", 0).await?))
            .await?;
        clients.push(client);
    }
    Ok(clients)
}

/// `key` and `range_end` for all keys with a prefix.
pub fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    if prefix.is_empty() {
        return ("\0".into(), "\0".into());
    }
    (prefix.to_owned().into(), prefix_end(prefix.as_bytes()).into())
}

/// A watch of all keys with a prefix, from now on.
pub fn watch_of(prefix: &str) -> wire::WatchCreateRequest {
    let (key, range_end) = prefix_range(prefix);
    wire::WatchCreateRequest { key, range_end, ..Default::default() }
}

pub fn put_op(key: &str, value: &str, lease: i64) -> wire::RequestOp {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let put = wire::PutRequest { key, value, lease, ..Default::default() };
    wire::RequestOp { request: Some(request_op::Request::RequestPut(put)) }
}

/// Deletes all keys with a prefix.
pub fn delete_op(prefix: &str) -> wire::RequestOp {
    let (key, range_end) = prefix_range(prefix);
    let delete = wire::DeleteRangeRequest { key, range_end, prev_kv: false };
    wire::RequestOp { request: Some(request_op::Request::RequestDeleteRange(delete)) }
}

/// The revision of a header; 0 without one.
pub fn revision(header: Option<wire::ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

/// A client of one gateway. Its methods return the errors of their calls.
#[derive(Clone)]
pub struct EtcdClient {
    pub channel: Channel,
    metadata: Vec<(&'static str, String)>,
}

impl EtcdClient {
    /// The same connection, with this metadata in each call.
    pub fn with(&self, name: &'static str, value: &str) -> Self {
        let mut client = self.clone();
        client.metadata.push((name, value.to_owned()));
        client
    }

    /// # Panics
    /// The metadata is not ASCII.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        for (name, value) in &self.metadata {
            request.metadata_mut().insert(*name, value.parse().expect("metadata is ASCII"));
        }
        request
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    pub fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    /// Runs operations in one Txn, and returns its revision.
    pub async fn write(&self, success: Vec<wire::RequestOp>) -> Result<i64, Status> {
        let txn = wire::TxnRequest { success, ..Default::default() };
        Ok(revision(self.kv().txn(self.request(txn)).await?.into_inner().header))
    }

    pub async fn put(&self, key: &str, value: &str) -> Result<i64, Status> {
        self.write(vec![put_op(key, value, 0)]).await
    }

    /// Reads all keys with a prefix at a revision; with 0, at the present one.
    pub async fn list(&self, prefix: &str, revision: i64) -> Result<wire::RangeResponse, Status> {
        let (key, range_end) = prefix_range(prefix);
        let range = wire::RangeRequest { key, range_end, revision, ..Default::default() };
        Ok(self.kv().range(self.request(range)).await?.into_inner())
    }

    /// Returns the id of a new lease.
    pub async fn grant(&self, ttl: i64) -> Result<i64, Status> {
        let request = self.request(wire::LeaseGrantRequest { ttl, id: 0 });
        Ok(self.leases().lease_grant(request).await?.into_inner().id)
    }

    /// Returns the time to live of the answer.
    pub async fn renew(&self, id: i64) -> Result<i64, Status> {
        let requests = self.request(tokio_stream::once(wire::LeaseKeepAliveRequest { id }));
        let mut responses = self.leases().lease_keep_alive(requests).await?.into_inner();
        Ok(responses.message().await?.ok_or_else(|| Status::unknown("no answer"))?.ttl)
    }

    /// Returns the revision of the header.
    pub async fn revoke(&self, id: i64) -> Result<i64, Status> {
        let request = self.request(wire::LeaseRevokeRequest { id });
        Ok(revision(self.leases().lease_revoke(request).await?.into_inner().header))
    }

    pub async fn watches(&self) -> Result<Watches, Status> {
        let (requests, sent) = mpsc::unbounded_channel();
        let client = WatchClient::new(self.channel.clone());
        let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
        let responses = client.watch(self.request(UnboundedReceiverStream::new(sent))).await?;
        Ok(Watches { requests: Some(requests), responses: responses.into_inner() })
    }

    /// Waits until the gateway's feed of the store has passed all writes. The port's own watches keep that feed open, and it
    /// is some seconds behind while they get no changes. It would read the newest changes for a watch that catches up.
    pub async fn advance_feed(&self) -> Result<()> {
        let mut watches = self.watches().await?;
        watches.create(watch_of("advance")).await?;
        self.put("advance", "").await?;
        while watches.response().await?.events.is_empty() {}
        Ok(())
    }
}

/// A stream of watches.
pub struct Watches {
    requests: Option<mpsc::UnboundedSender<wire::WatchRequest>>,
    pub responses: Streaming<wire::WatchResponse>,
}

impl Watches {
    /// The responses tell if the stream has ended.
    pub fn send(&self, request: RequestUnion) {
        let request = wire::WatchRequest { request_union: Some(request) };
        let _sent = self.requests.as_ref().map(|requests| requests.send(request));
    }

    pub fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(wire::WatchProgressRequest {}));
    }

    pub fn end_requests(&mut self) {
        self.requests = None;
    }

    /// Returns the next response, which is the answer unless other watches have events.
    pub async fn create(&mut self, watch: wire::WatchCreateRequest) -> Result<wire::WatchResponse> {
        self.send(RequestUnion::CreateRequest(watch));
        self.response().await
    }

    /// Fails if the stream ends, or has no response in time.
    pub async fn response(&mut self) -> Result<wire::WatchResponse> {
        let next = timeout(RESPONSE_LIMIT, self.responses.message()).await;
        next.context("a watch has no response")??.context("the stream of watches has ended")
    }

    /// Asks for progress, and returns the responses before the answer.
    pub async fn until_progress(&mut self) -> Result<Vec<wire::WatchResponse>> {
        self.request_progress();
        let mut responses = Vec::new();
        loop {
            match self.response().await? {
                response if response.watch_id == -1 && !response.created => return Ok(responses),
                response => responses.push(response),
            }
        }
    }
}
