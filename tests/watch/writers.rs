//! Writers of every kind of change, which record each write and its outcome.

use crate::gateway::{Gateway, outcome};
use anyhow::Result;
use bytes::Bytes;
use futures::stream;
use rand::Rng as _;
use rand::rngs::StdRng;
use rangedb_client::proto::transaction_write::{Delete, WriteOp};
use rangedb_client::proto::{
    BatchRequest, BeginRequest, CommitRequest, DeleteRangeRequest, DeleteRequest, Isolation,
    PutRequest, TransactionWrite,
};
use rangedb_tests::wait;
use rangedb_tests::watch_history::{Operation, Outcome, Write};
use rangedb_types::Span;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tonic::{Request, Status};

pub const KEYS: usize = 400;
/// Timeout of one call: shorter than some faults, so that some outcomes are unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const TTL_MS: std::ops::RangeInclusive<u64> = 300..=3_000;
/// The maximum number of keys of a transaction, and of those between the bounds of a deletion.
const TRANSACTION_KEYS_MAX: usize = 6;
const DELETED_KEYS_MAX: usize = 30;
/// The keys of a batch that writes below one key. It lies in one range, and rarely waits for other writers.
const CHILDREN: usize = 100;

pub fn key(number: usize) -> String {
    format!("k/{number:03}")
}

/// State shared by all writers.
#[derive(Default)]
pub struct Progress {
    pub stop: AtomicBool,
    /// Acknowledged changes.
    pub changes: AtomicUsize,
}

/// How a write is sent.
#[derive(Clone, Copy)]
enum Call {
    /// One operation, with the call of its kind.
    Single,
    Batch,
    /// Begin and Commit.
    Transaction,
}

/// One writer.
pub struct Writer {
    pub number: usize,
    pub gateways: Vec<Gateway>,
    pub random: StdRng,
    /// The number of values written so far.
    pub values: usize,
}

impl Writer {
    /// Writes until it is told to stop.
    ///
    /// # Errors
    /// A write that would always fail.
    pub async fn run(mut self, progress: Arc<Progress>) -> Result<Vec<Write>> {
        let mut writes = Vec::new();
        while !progress.stop.load(Ordering::Relaxed) {
            let (call, operations) = self.choose();
            let outcome = outcome(self.send(call, &operations).await)?;
            if let Outcome::Committed(_) = outcome {
                progress.changes.fetch_add(operations.len(), Ordering::Relaxed);
            } else {
                wait::pause().await;
            }
            writes.push(Write { operations, outcome });
        }
        Ok(writes)
    }

    fn choose(&mut self) -> (Call, Vec<Operation>) {
        let number = self.random.random_range(0..KEYS);
        match self.random.random_range(0..100) {
            0..10 => {
                let keys = (0..CHILDREN).map(|child| format!("{}/{child:02}", key(number)));
                (Call::Batch, keys.map(|key| self.put_key(key, 0)).collect())
            }
            10..48 => (Call::Single, vec![self.put(number, 0)]),
            48..58 => {
                let ttl_ms = self.random.random_range(TTL_MS);
                (Call::Single, vec![self.put(number, ttl_ms)])
            }
            58..68 => (Call::Single, vec![Operation::Delete { key: key(number).into() }]),
            68..71 => {
                let end = number + self.random.random_range(1..=DELETED_KEYS_MAX);
                let (start, end) = (key(number).into(), key(end).into());
                (Call::Single, vec![Operation::DeleteRange(Span { start, end })])
            }
            71..86 => (Call::Batch, self.transaction()),
            _ => (Call::Transaction, self.transaction()),
        }
    }

    fn put(&mut self, number: usize, ttl_ms: u64) -> Operation {
        self.put_key(key(number), ttl_ms)
    }

    fn put_key(&mut self, key: String, ttl_ms: u64) -> Operation {
        self.values += 1;
        let value = Bytes::from(format!("{}-{}", self.number, self.values));
        Operation::Put { key: key.into(), value, ttl_ms }
    }

    /// Puts and deletions of keys in several ranges. The first one is a put, by whose value the transaction is known.
    fn transaction(&mut self) -> Vec<Operation> {
        let count = self.random.random_range(2..=TRANSACTION_KEYS_MAX);
        let keys: BTreeSet<usize> = (0..count).map(|_| self.random.random_range(0..KEYS)).collect();
        let mut operations = Vec::new();
        for number in keys {
            let is_put = operations.is_empty() || self.random.random_bool(0.7);
            operations.push(if is_put {
                let ttl_ms = self.random.random_range(TTL_MS);
                let expires = self.random.random_bool(0.1);
                self.put(number, if expires { ttl_ms } else { 0 })
            } else {
                Operation::Delete { key: key(number).into() }
            });
        }
        operations
    }

    /// Sends a write to one of the gateways, and returns its version.
    async fn send(&mut self, call: Call, operations: &[Operation]) -> Result<u64, Status> {
        let at = self.random.random_range(0..self.gateways.len());
        let gateway = &mut self.gateways[at];
        let (keys, writes) = (&mut gateway.keys, || operations.iter().map(to_write).collect());
        match (call, operations) {
            (Call::Single, [Operation::Put { key, value, ttl_ms }]) => {
                let (key, value, ttl_ms) = (key.clone(), value.clone(), *ttl_ms);
                let put = PutRequest { key, value, ttl_ms, ..PutRequest::default() };
                Ok(keys.put(limited(put)).await?.into_inner().version)
            }
            (Call::Single, [Operation::Delete { key }]) => {
                let delete = DeleteRequest { key: key.clone(), ..DeleteRequest::default() };
                Ok(keys.delete(limited(delete)).await?.into_inner().version)
            }
            (Call::Single, [Operation::DeleteRange(Span { start, end })]) => {
                let (start, end) = (start.clone().into(), end.clone().into());
                let delete = DeleteRangeRequest { start, end, context: None };
                Ok(keys.delete_range(limited(delete)).await?.into_inner().version)
            }
            (Call::Transaction, _) => {
                let isolation = Isolation::Snapshot.into();
                let begin = BeginRequest { isolation, ..BeginRequest::default() };
                let begun = gateway.transactions.begin(limited(begin)).await;
                let token = match begun {
                    Ok(begun) => begun.into_inner().token,
                    // Whatever the status says, nothing was written: the write is made with a batch.
                    Err(_) => return gateway.batch(writes()).await,
                };
                let commit = CommitRequest { token, writes: writes(), ..CommitRequest::default() };
                let commit = limited(stream::iter([commit]));
                Ok(gateway.transactions.commit(commit).await?.into_inner().version)
            }
            _ => gateway.batch(writes()).await,
        }
    }
}

impl Gateway {
    async fn batch(&mut self, writes: Vec<TransactionWrite>) -> Result<u64, Status> {
        let batch = limited(BatchRequest { writes });
        Ok(self.keys.batch(batch).await?.into_inner().version)
    }
}

fn limited<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

fn to_write(operation: &Operation) -> TransactionWrite {
    let (key, write_op, ttl_ms) = match operation {
        Operation::Put { key, value, ttl_ms } => (key, WriteOp::Put(value.clone()), *ttl_ms),
        Operation::Delete { key } => (key, WriteOp::Delete(Delete {}), 0),
        Operation::DeleteRange(_) => unreachable!("a transaction deletes single keys"),
    };
    TransactionWrite { key: key.clone(), write_op: Some(write_op), ttl_ms }
}
