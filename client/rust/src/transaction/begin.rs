//! The options of a transaction, and the call that begins one.

use crate::client::RESPONSE_BYTES_MAX;
use crate::credentials::AuthenticatedChannel;
use crate::endpoints::Gateway;
use crate::locator::Target;
use crate::{Client, Error, Version};
use bytes::Bytes;
use rangedb_proto::v1::transactions_client::TransactionsClient;
use rangedb_proto::v1::{self, BeginRequest, BeginResponse};
use std::time::Duration;

/// Isolation levels of transactions, described in `docs/develop/consistency.md`. Weaker levels are faster but permit
/// anomalies: two transactions may both count the free seats and both book the last one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Isolation {
    /// Every read returns the latest committed data. Reads are not checked at commit.
    ReadCommitted,
    /// All reads use one snapshot. If two transactions write the same key, the second commit fails.
    Snapshot,
    /// Equivalent to a serial execution: the commit fails if data that was read has changed.
    #[default]
    Serializable,
}

/// Options of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionOptions {
    pub isolation: Isolation,
    /// Maximum time until the commit, including all runs of [`Client::transact`]. Zero means one minute.
    pub timeout: Duration,
}

impl Client {
    /// A current version, as the id of a transaction. That uses no resources on servers.
    pub(crate) async fn fetch_timestamp(&self) -> Result<Version, Error> {
        Ok(Version(self.send_begin(TransactionOptions::default(), false, Bytes::new()).await?.id))
    }

    /// `retry_token` is empty for a first attempt.
    pub(super) async fn send_begin(
        &self,
        options: TransactionOptions,
        pessimistic: bool,
        retry_token: Bytes,
    ) -> Result<BeginResponse, Error> {
        let isolation = match options.isolation {
            Isolation::ReadCommitted => v1::Isolation::ReadCommitted,
            Isolation::Snapshot => v1::Isolation::Snapshot,
            Isolation::Serializable => v1::Isolation::Serializable,
        };
        let timeout_ms = u64::try_from(options.timeout.as_millis()).unwrap_or(u64::MAX);
        let request =
            BeginRequest { isolation: isolation.into(), pessimistic, timeout_ms, retry_token };
        let client = if options.timeout.is_zero() { self } else { &self.within(options.timeout) };
        let attempts = client.attempts().with_target(Some(Target::Anywhere));
        let begun = client.unary(attempts, transactions, &request, |mut rpc, call| async move {
            rpc.begin(call).await
        });
        let begun = begun.await?.into_inner();
        self.record_version(Version(begun.id));
        Ok(begun)
    }
}

pub(crate) fn transactions(gateway: &Gateway) -> TransactionsClient<AuthenticatedChannel> {
    TransactionsClient::new(gateway.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}
