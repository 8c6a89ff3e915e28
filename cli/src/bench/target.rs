//! Connections to the measured database.
//!
//! Owns: connections and protocols. Must not know: clients, timing. Invariant: for both databases, unary calls are
//! plain gRPC calls of the same library, without retries.

use crate::connect;
use crate::exit::{Exit, Failure};
use bytes::Bytes;
use rangedb_client::{AuthenticatedChannel, Client, Credentials, Pipeline};
use rangedb_proto::v1::key_value_client::KeyValueClient;
use rangedb_proto::v1::{GetRequest, PutRequest};
use rangedb_service::grpc::ProcessKind;
use std::time::Duration;
use tonic::{Code, Request, Status};

/// The messages of etcd's API.
#[allow(clippy::all, reason = "generated code")]
mod etcd {
    tonic::include_proto!("etcdserverpb");
}

/// Maximum number of concurrent operations on a stream. Each client has at most one.
const STREAM_OPERATIONS_MAX: usize = 100_000;

/// Why an operation failed.
#[derive(Clone, Debug)]
pub struct OperationError {
    /// The server refused the operation because of overload or a rate limit.
    pub is_refused: bool,
    pub message: String,
}

/// The connections, which clients share by their number.
pub enum Target {
    Unary(Vec<KeyValueClient<AuthenticatedChannel>>),
    Stream(Vec<Pipeline>),
    Etcd(Vec<etcd::kv_client::KvClient<AuthenticatedChannel>>),
}

impl Target {
    /// RangeDB with unary calls.
    ///
    /// # Errors
    /// An endpoint is invalid or does not respond.
    pub async fn unary(
        endpoints: &[String],
        channels: usize,
        credentials: &Credentials,
    ) -> Result<Self, Failure> {
        let channels = connect_all(endpoints, channels, credentials).await?;
        Ok(Self::Unary(channels.into_iter().map(KeyValueClient::new).collect()))
    }

    /// RangeDB with pipelines.
    ///
    /// # Errors
    /// As for `unary`.
    pub async fn stream(
        endpoints: &[String],
        streams: usize,
        timeout: Duration,
        credentials: &Credentials,
    ) -> Result<Self, Failure> {
        let options = rangedb_client::Options {
            timeout,
            pipeline_operations_max: STREAM_OPERATIONS_MAX,
            ..Default::default()
        };
        let mut pipelines = Vec::with_capacity(streams);
        for endpoint in endpoints.iter().cycle().take(streams) {
            let client = Client::connect_as([endpoint.clone()], credentials, options).await?;
            pipelines.push(client.pipeline());
        }
        Ok(Self::Stream(pipelines))
    }

    /// etcd with unary calls.
    ///
    /// # Errors
    /// As for `unary`.
    pub async fn etcd(endpoints: &[String], channels: usize) -> Result<Self, Failure> {
        let channels = connect_all(endpoints, channels, &Credentials::default()).await?;
        Ok(Self::Etcd(channels.into_iter().map(etcd::kv_client::KvClient::new).collect()))
    }

    /// Writes a key.
    ///
    /// # Errors
    /// The message of the error.
    pub async fn put(
        &self,
        client: usize,
        key: Bytes,
        value: Bytes,
        timeout: Duration,
    ) -> Result<(), OperationError> {
        match self {
            Self::Unary(rpcs) => {
                let put = PutRequest { key, value, ..PutRequest::default() };
                let mut rpc = rpcs[client % rpcs.len()].clone();
                rpc.put(timed(put, timeout)).await.map(drop).map_err(failed)
            }
            Self::Stream(pipelines) => {
                let put = pipelines[client % pipelines.len()].put(key, value).await;
                put.map(drop).map_err(failed_in_stream)
            }
            Self::Etcd(rpcs) => {
                let mut rpc = rpcs[client % rpcs.len()].clone();
                let put = etcd::PutRequest { key, value };
                rpc.put(timed(put, timeout)).await.map(drop).map_err(failed)
            }
        }
    }

    /// Reads a key linearizably.
    ///
    /// # Errors
    /// The message of the error. A missing key is an error.
    pub async fn get(
        &self,
        client: usize,
        key: Bytes,
        timeout: Duration,
    ) -> Result<(), OperationError> {
        let found = match self {
            Self::Unary(rpcs) => {
                let mut rpc = rpcs[client % rpcs.len()].clone();
                let get = GetRequest { key, context: None };
                rpc.get(timed(get, timeout)).await.map_err(failed)?.into_inner().found
            }
            Self::Stream(pipelines) => {
                let get = pipelines[client % pipelines.len()].get(key).await;
                get.map_err(failed_in_stream)?.is_some()
            }
            Self::Etcd(rpcs) => {
                let mut rpc = rpcs[client % rpcs.len()].clone();
                let get = etcd::RangeRequest { key, serializable: false };
                let response = rpc.range(timed(get, timeout)).await.map_err(failed)?;
                !response.into_inner().kvs.is_empty()
            }
        };
        if found {
            return Ok(());
        }
        let message = "a key that was written is missing".to_owned();
        Err(OperationError { is_refused: false, message })
    }
}

fn timed<T>(message: T, timeout: Duration) -> Request<T> {
    connect::request(message, timeout)
}

fn failed(status: Status) -> OperationError {
    let message = format!("{:?}: {}", status.code(), status.message());
    OperationError { is_refused: status.code() == Code::ResourceExhausted, message }
}

fn failed_in_stream(error: rangedb_client::Error) -> OperationError {
    let is_refused = error.code() == Code::ResourceExhausted;
    OperationError { is_refused, message: error.to_string() }
}

/// Opens `count` connections, distributed over the endpoints.
async fn connect_all(
    endpoints: &[String],
    count: usize,
    credentials: &Credentials,
) -> Result<Vec<AuthenticatedChannel>, Failure> {
    let mut channels = Vec::with_capacity(count);
    for address in endpoints.iter().cycle().take(count) {
        let endpoint =
            connect::endpoint(address)?.with_security(credentials.security(), ProcessKind::Gateway);
        let channel = endpoint.connect().await.map_err(|error| {
            Failure::new(Exit::Unavailable, format!("cannot connect to {address}: {error}"))
        })?;
        channels.push(credentials.authenticate(channel));
    }
    Ok(channels)
}
