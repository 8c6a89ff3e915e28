//! The gRPC client of one gateway, without retries or failover, so that a test knows what each call has returned.

use anyhow::Result;
use rangedb_client::proto::key_value_client::KeyValueClient;
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Its connection is opened by the first call, and again after a failure.
#[derive(Clone)]
pub struct Gateway {
    pub keys: KeyValueClient<Channel>,
}

impl Gateway {
    pub fn new(address: &str) -> Result<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        let channel = endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy();
        Ok(Self { keys: KeyValueClient::new(channel) })
    }
}
