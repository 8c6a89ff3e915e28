//! Connections to the measured system.
//!
//! Invariant: for all systems, unary calls are plain gRPC calls of the same library, with a deadline and without
//! retries. Only `--api client` and `--api stream` retry.

mod client;
pub mod echo;
mod etcd;
mod stream;
mod unary;

use crate::support::connect;
use crate::support::exit::{Exit, Failure};
use bytes::Bytes;
use futures::stream::BoxStream;
use rangedb_client::{AuthenticatedChannel, Client, Credentials};
use rangedb_proto::v1::TransactionReads;
use rangedb_service::grpc::ProcessKind;
use std::time::Duration;
use tonic::{Code, Status};

/// Why an operation failed.
#[derive(Clone, Debug)]
pub struct OperationError {
    /// The server refused the operation because of overload or a rate limit.
    pub is_refused: bool,
    pub message: String,
}

impl OperationError {
    pub fn failed(message: impl Into<String>) -> Self {
        Self { is_refused: false, message: message.into() }
    }
}

impl From<Status> for OperationError {
    fn from(status: Status) -> Self {
        let message = format!("{:?}: {}", status.code(), status.message());
        Self { is_refused: status.code() == Code::ResourceExhausted, message }
    }
}

impl From<rangedb_client::Error> for OperationError {
    fn from(error: rangedb_client::Error) -> Self {
        Self { is_refused: error.code() == Code::ResourceExhausted, message: error.to_string() }
    }
}

pub type Answer<T> = Result<T, OperationError>;

/// The versions of the changes in each message of a watch.
pub type WatchedVersions = BoxStream<'static, Result<Vec<u64>, Status>>;

/// What a get has found.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    pub version: u64,
    pub value_bytes: usize,
}

/// What a scan has found.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scanned {
    pub keys: u64,
    pub empty_values: u64,
}

impl Scanned {
    pub fn add(&mut self, value: &[u8]) {
        self.keys += 1;
        self.empty_values += u64::from(value.is_empty());
    }
}

/// A serializable transaction that has read, and has yet to commit.
#[derive(Default)]
pub struct Attempt {
    pub found: Vec<Entry>,
    /// These two are for RangeDB. etcd compares the versions of `found` instead.
    token: Bytes,
    reads: TransactionReads,
}

pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    version: u64,
}

/// A key and its new value. `None` deletes it.
pub type Write = (Bytes, Option<Bytes>);

/// The protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Unary,
    Stream,
    Client,
    Etcd,
    Echo,
    EchoStream,
}

/// One connection or stream, which many clients share.
pub enum BenchTarget {
    Unary(unary::Unary),
    Stream(stream::PipelineStream),
    Client(client::ClientCalls),
    Etcd(etcd::Etcd),
    Echo(echo::EchoCalls),
    EchoStream(echo::EchoStream),
}

impl BenchTarget {
    /// Opens the connection with this number. Only the Rust client uses more than one of the endpoints.
    pub async fn connect(
        protocol: Protocol,
        endpoints: &[String],
        number: usize,
        credentials: &Credentials,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let address = &endpoints[number % endpoints.len()];
        let plain = Credentials::default();
        Ok(match protocol {
            Protocol::Unary => {
                Self::Unary(unary::Unary::new(channel(address, credentials).await?, timeout))
            }
            Protocol::Stream => {
                Self::Stream(stream::PipelineStream::open(address, credentials, timeout).await?)
            }
            Protocol::Client => {
                Self::Client(client::ClientCalls::connect(endpoints, credentials, timeout).await?)
            }
            Protocol::Etcd => Self::Etcd(etcd::Etcd::new(channel(address, &plain).await?, timeout)),
            Protocol::Echo => {
                Self::Echo(echo::EchoCalls::new(channel(address, &plain).await?, timeout))
            }
            Protocol::EchoStream => {
                let opened = echo::EchoStream::open(channel(address, &plain).await?, timeout).await;
                Self::EchoStream(opened.map_err(|error| cannot_connect(address, &error.message))?)
            }
        })
    }

    /// The plain calls of a client that is connected already.
    pub const fn of_client(client: Client) -> Self {
        Self::Client(client::ClientCalls(client))
    }

    /// Writes a key, and returns the version of the write.
    pub async fn put(&self, key: Bytes, value: Bytes) -> Answer<u64> {
        match self {
            Self::Unary(target) => target.put(key, value).await,
            Self::Stream(target) => target.put(key, value).await,
            Self::Client(target) => Box::pin(target.put(key, value)).await,
            Self::Etcd(target) => target.put(key, value).await,
            _ => unsupported(),
        }
    }

    /// Reads a key linearizably.
    pub async fn get(&self, key: Bytes) -> Answer<Option<Found>> {
        match self {
            Self::Unary(target) => target.get(key).await,
            Self::Stream(target) => target.get(key).await,
            Self::Client(target) => Box::pin(target.get(key)).await,
            Self::Etcd(target) => target.get(key).await,
            _ => unsupported(),
        }
    }

    /// Writes a key if it has this version. Returns whether it had.
    pub async fn put_if(&self, key: Bytes, value: Bytes, version: u64) -> Answer<bool> {
        match self {
            Self::Unary(target) => target.put_if(key, value, version).await,
            Self::Stream(target) => target.put_if(key, value, version).await,
            Self::Etcd(target) => target.put_if(key, value, version).await,
            _ => unsupported(),
        }
    }

    /// Adds 1 to a counter, and returns the version of the write.
    pub async fn increment(&self, key: Bytes) -> Answer<u64> {
        match self {
            Self::Unary(target) => target.increment(key).await,
            Self::Stream(target) => target.increment(key).await,
            _ => unsupported(),
        }
    }

    /// Adds 1 to a counter in a transaction, and returns how often it had to be repeated.
    pub async fn increment_by_transaction(&self, key: Bytes) -> Answer<u64> {
        match self {
            Self::Stream(target) => target.increment_by_transaction(key).await,
            _ => unsupported(),
        }
    }

    /// Begins a transaction, and reads keys in one call.
    pub async fn begin_with_keys(&self, keys: Vec<Bytes>) -> Answer<Attempt> {
        match self {
            Self::Unary(target) => target.begin_with_keys(keys).await,
            Self::Etcd(target) => target.begin_with_keys(keys).await,
            _ => unsupported(),
        }
    }

    /// Begins a transaction, and reads the first key of `[start, end)`.
    pub async fn begin_with_first(&self, start: Bytes, end: Bytes) -> Answer<Attempt> {
        match self {
            Self::Unary(target) => target.begin_with_first(start, end).await,
            Self::Etcd(target) => target.begin_with_first(start, end).await,
            _ => unsupported(),
        }
    }

    /// Returns false after a conflict.
    pub async fn commit(&self, attempt: Attempt, writes: Vec<Write>) -> Answer<bool> {
        match self {
            Self::Unary(target) => target.commit(attempt, writes).await,
            Self::Etcd(target) => target.commit(attempt, writes).await,
            _ => unsupported(),
        }
    }

    /// Writes different keys atomically, and returns the version of the writes.
    pub async fn batch(&self, writes: Vec<(Bytes, Bytes)>) -> Answer<u64> {
        match self {
            Self::Unary(target) => target.batch(writes).await,
            Self::Client(target) => Box::pin(target.batch(writes)).await,
            Self::Etcd(target) => target.batch(writes).await,
            _ => unsupported(),
        }
    }

    /// Reads the keys and values of `[start, end)` linearizably, and visits each value.
    pub async fn scan(&self, start: Bytes, end: Bytes, visit: impl FnMut(&[u8])) -> Answer<()> {
        match self {
            Self::Unary(target) => target.scan(start, end, visit).await,
            Self::Client(target) => Box::pin(target.scan(start, end, visit)).await,
            Self::Etcd(target) => target.scan(start, end, visit).await,
            _ => unsupported(),
        }
    }

    /// Watches a key. Its first message confirms that all later changes are delivered.
    pub async fn watch(&self, key: Bytes) -> Answer<WatchedVersions> {
        match self {
            Self::Unary(target) => target.watch(key).await,
            Self::Etcd(target) => target.watch(key).await,
            _ => unsupported(),
        }
    }

    /// Sends an empty message, and waits for the answer.
    pub async fn echo(&self) -> Answer<()> {
        match self {
            Self::Echo(target) => target.echo().await,
            Self::EchoStream(target) => target.echo().await,
            _ => unsupported(),
        }
    }
}

fn unsupported<T>() -> Answer<T> {
    Err(OperationError::failed("the protocol does not have this operation"))
}

async fn channel(
    address: &str,
    credentials: &Credentials,
) -> Result<AuthenticatedChannel, Failure> {
    let endpoint =
        connect::endpoint(address)?.with_security(credentials.security(), ProcessKind::Gateway);
    let channel = endpoint
        .connect()
        .await
        .map_err(|error| cannot_connect(address, &connect::cause(&error)))?;
    Ok(credentials.authenticate(channel))
}

fn cannot_connect(address: &str, why: &str) -> Failure {
    Failure::new(Exit::Unavailable, format!("cannot connect to {address}: {why}"))
}
