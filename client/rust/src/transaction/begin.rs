//! The options of a transaction, and the call that begins one.

use crate::client::{RESPONSE_BYTES_MAX, timed};
use crate::credentials::AuthenticatedChannel;
use crate::endpoints::Gateway;
use crate::error::classify_status;
use crate::locator::Target;
use crate::operation::MISMATCH;
use crate::sharing::FirstAttempt;
use crate::{Client, Error, Version};
use bytes::Bytes;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::transactions_client::TransactionsClient;
use rangedb_proto::v1::{self, BeginRequest, BeginResponse, PipelineOperation, PipelineResult};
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
        Ok(Version(self.send_begin(TransactionOptions::default(), false).await?.id))
    }

    pub(super) async fn send_begin(
        &self,
        options: TransactionOptions,
        pessimistic: bool,
    ) -> Result<BeginResponse, Error> {
        let request = BeginRequest { pessimistic, ..begin_request(options, Bytes::new()) };
        Ok(self.begin_with(&request, None).await?.0)
    }

    /// Begins a transaction. Only a shared first attempt carries `read`; its result, which may be an error, is then
    /// returned too.
    pub(super) async fn begin_with(
        &self,
        request: &BeginRequest,
        read: Option<&Operation>,
    ) -> Result<(BeginResponse, Option<PipelineResult>), Error> {
        let limit = Duration::from_millis(request.timeout_ms);
        let client = if limit.is_zero() { self } else { &self.within(limit) };
        let key = match read {
            Some(Operation::Get(get)) => Some(&get.key),
            Some(Operation::BatchGet(batch)) => batch.keys.first(),
            _ => None,
        };
        let target = key.cloned().map_or(Target::Anywhere, Target::Leader);
        let first = match read {
            Some(_) => FirstAttempt::always_shared(self),
            None => FirstAttempt::new(self, true),
        };
        let mut attempts = client.attempts().with_target(Some(target));
        attempts.is_begin = true;
        let sent = client.repeat(attempts, |gateway, time, _| {
            let mut shared = first.share(gateway, time, &|| PipelineOperation {
                begin: Some(request.clone()),
                operation: read.cloned(),
                ..PipelineOperation::default()
            });
            let mut rpc = transactions(gateway);
            async move {
                if let Some(answer) = shared.answer().await {
                    return answer.map_err(classify_status);
                }
                let begun = rpc.begin(timed(request.clone(), shared.time)).await;
                let begun = Some(begun.map_err(classify_status)?.into_inner());
                Ok(PipelineResult { begun, ..PipelineResult::default() })
            }
        });
        let mut result = sent.await.map_err(|end| end.error)?;
        let begun = result.begun.take().ok_or(MISMATCH)?;
        self.record_version(Version(begun.id));
        Ok((begun, Some(result).filter(|it| it.result.is_some())))
    }
}

/// The Begin of an optimistic transaction. `retry_token` is empty for a first attempt.
pub(super) fn begin_request(options: TransactionOptions, retry_token: Bytes) -> BeginRequest {
    let isolation = match options.isolation {
        Isolation::ReadCommitted => v1::Isolation::ReadCommitted,
        Isolation::Snapshot => v1::Isolation::Snapshot,
        Isolation::Serializable => v1::Isolation::Serializable,
    };
    let timeout_ms = u64::try_from(options.timeout.as_millis()).unwrap_or(u64::MAX);
    BeginRequest { isolation: isolation.into(), pessimistic: false, timeout_ms, retry_token }
}

pub(crate) fn transactions(gateway: &Gateway) -> TransactionsClient<AuthenticatedChannel> {
    TransactionsClient::new(gateway.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX)
}
