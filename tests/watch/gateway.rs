//! The gRPC clients of one gateway, without retries or failover, so that a test knows what each call has returned.

use anyhow::{Result, bail};
use rangedb_client::proto::RetryAdvice;
use rangedb_client::proto::key_value_client::KeyValueClient;
use rangedb_client::proto::transactions_client::TransactionsClient;
use rangedb_proto::error::detail_of;
use rangedb_tests::ProcessCluster;
use rangedb_tests::watch_history::Outcome;
use std::time::Duration;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The clients, which share a connection. It is opened by the first call, and again after a failure.
#[derive(Clone)]
pub struct Gateway {
    pub keys: KeyValueClient<Channel>,
    pub transactions: TransactionsClient<Channel>,
}

impl Gateway {
    /// # Errors
    /// The address is invalid.
    pub fn new(address: &str) -> Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy();
        Ok(Self {
            keys: KeyValueClient::new(channel.clone()),
            transactions: TransactionsClient::new(channel),
        })
    }

    /// New connections to all gateways of a cluster.
    ///
    /// # Errors
    /// An address is invalid.
    pub fn all(cluster: &ProcessCluster) -> Result<Vec<Self>> {
        cluster.endpoints().iter().map(|address| Self::new(address)).collect()
    }
}

/// The outcome of a write that returned its version or a status. Without a typed detail the connection broke.
///
/// # Errors
/// The status says that the same write would always fail.
pub fn outcome(written: Result<u64, Status>) -> Result<Outcome> {
    let status = match written {
        Ok(version) => return Ok(Outcome::Committed(version)),
        Err(status) => status,
    };
    match detail_of(&status).map(|detail| detail.retry()) {
        Some(RetryAdvice::Safe) => Ok(Outcome::Refused),
        Some(RetryAdvice::Never) => bail!("a write failed permanently: {status}"),
        _ => Ok(Outcome::Unknown),
    }
}
