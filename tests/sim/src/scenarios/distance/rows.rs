//! The calls that are counted, and the most round trips that each may take.

use super::etcd::{self, EtcdCall};
use super::native::{self, Keys, NativeCall};
use crate::cluster::Cluster;
use anyhow::{Context as _, Result};
use rangedb_client::Client;
use std::time::Duration;
use tokio::time::timeout;
use tonic::transport::Channel;

/// Streams and etcd's calls have no timeout of their own.
const CALL_LIMIT: Duration = Duration::from_secs(60);

enum Call {
    Native(NativeCall),
    Etcd(EtcdCall),
}

pub struct Row {
    pub name: &'static str,
    call: Call,
    /// Over how many ranges its keys are spread.
    pub ranges: usize,
    /// Near and far: by default, and then with `lease_reads`.
    pub goals: [[u32; 2]; 2],
}

/// A row whose name ends with "16 ranges" must also equal the one with "2 ranges".
pub fn all() -> Vec<Row> {
    use NativeCall::*;
    let row = |name, call, ranges, goals| Row { name, call: Call::Native(call), ranges, goals };
    let etcd = |name, call, goals| Row { name, call: Call::Etcd(call), ranges: 1, goals };
    let txn = |read, written| Optimistic { read, written };
    vec![
        row("get", Get, 1, [[1, 2], [0, 1]]),
        row("get with max_age", StaleGet, 1, [[0, 0], [0, 0]]),
        row("get at a version beside writes", GetBesideWrites, 1, [[1, 2], [0, 1]]),
        row("get_many over 2 ranges", GetMany, 2, [[2, 4], [0, 2]]),
        row("get_many over 16 ranges", GetMany, 16, [[2, 4], [0, 2]]),
        row("scan of 500 kB", Scan, 1, [[2, 2], [0, 1]]),
        row("put", Put, 1, [[2, 3], [1, 2]]),
        row("put until its event", WatchedPut, 1, [[2, 4], [1, 3]]),
        row("batch", Batch, 1, [[3, 5], [1, 3]]),
        row("batch over 2 ranges", Batch, 2, [[3, 5], [1, 3]]),
        row("batch over 16 ranges", Batch, 16, [[3, 5], [1, 3]]),
        row("batch over 48 ranges", Batch, 48, [[3, 5], [1, 3]]),
        row("read-only transaction", txn(0..2, 0..0), 2, [[2, 4], [0, 2]]),
        row("transfer", txn(0..2, 0..2), 1, [[4, 7], [1, 4]]),
        row("transfer over 2 ranges", txn(0..2, 0..2), 2, [[4, 7], [1, 4]]),
        row("transfer over 16 ranges", txn(0..16, 0..16), 16, [[4, 7], [1, 4]]),
        // Each waits until the intents of the one before are resolved: the primary first, then the other.
        row("transfers back to back", RepeatedTransfer, 2, [[4, 7], [3, 6]]),
        row("read one range and write another", txn(1..2, 0..1), 2, [[7, 10], [2, 5]]),
        row("read a third key and write 2 ranges", txn(2..3, 0..2), 2, [[9, 12], [3, 6]]),
        row("read a third key and write 16 ranges", txn(16..17, 0..16), 16, [[9, 12], [3, 6]]),
        row("pessimistic", Pessimistic(2), 1, [[5, 8], [2, 5]]),
        row("pessimistic with ten keys", Pessimistic(10), 2, [[10, 13], [4, 7]]),
        row("pessimistic over 2 ranges", Pessimistic(2), 2, [[10, 13], [4, 7]]),
        row("pessimistic over 16 ranges", Pessimistic(16), 16, [[10, 13], [4, 7]]),
        row("lock", Lock, 1, [[4, 5], [1, 2]]),
        row("lock handover", Handover, 1, [[8, 10], [2, 5]]),
        etcd("etcd: get", EtcdCall::Get { serializable: false }, [[2, 3], [0, 1]]),
        etcd("etcd: serializable get", EtcdCall::Get { serializable: true }, [[2, 3], [0, 1]]),
        etcd("etcd: put", EtcdCall::Put, [[2, 3], [1, 2]]),
        etcd("etcd: put until its event", EtcdCall::WatchedPut, [[2, 4], [1, 3]]),
        etcd("etcd: Txn", EtcdCall::Txn, [[4, 5], [1, 2]]),
        etcd("etcd: lease grant", EtcdCall::Grant, [[4, 5], [1, 2]]),
        etcd("etcd: lease renewal", EtcdCall::Renewal, [[4, 5], [1, 2]]),
        etcd("etcd: lock", EtcdCall::Lock, [[7, 9], [1, 3]]),
        row("batch of 1.2 MB", LargeBatch, 16, [[12, 17], [6, 12]]),
        row("delete_range over 50 ranges", DeleteRange, 50, [[7, 8], [3, 4]]),
    ]
}

/// An application with a connection to each port.
pub struct Application {
    /// Part of its keys.
    pub name: String,
    pub client: Client,
    etcd: Channel,
}

impl Application {
    /// Uses the etcd port of the server with this index.
    pub fn new(name: String, client: Client, cluster: &Cluster, server: usize) -> Result<Self> {
        let etcd = rangedb_grpc::endpoint(&cluster.etcd_endpoints()[server])?.connect_lazy();
        Ok(Self { name, client, etcd })
    }

    /// Returns the time of the call, without its preparation.
    pub async fn call(&self, row: &Row) -> Result<Duration> {
        let name = format!("{}/{}", self.name, row.name);
        let call = async {
            match &row.call {
                Call::Native(call) => {
                    call.time(&self.client, &Keys { name: &name, ranges: row.ranges }).await
                }
                Call::Etcd(call) => call.time(&self.etcd, &name).await,
            }
        };
        timeout(CALL_LIMIT, call).await.context("no answer").flatten().context(name.clone())
    }
}

/// Creates so many ranges, and the data that the calls read.
pub async fn prepare(cluster: &Cluster, client: &Client, ranges: usize) -> Result<()> {
    native::prepare(client, ranges).await?;
    etcd::prepare(cluster).await
}
