//! Sends the reads and writes of keys: in a shared request if that is possible, and otherwise as plain calls.

use crate::attempts::{Attempts, TimeShare};
use crate::client::{SEEN_VERSION_METADATA, key_value, timed, version_in};
use crate::error::classify_status;
use crate::sharing::{FirstAttempt, listed};
use crate::{Client, Error, WriteId};
use bytes::Bytes;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{DeleteRequest, IncrementRequest, PipelineResult, PutRequest};
use std::time::Duration;
use tonic::{Response, Status};

/// Metadata of a read response: the version that was read, if it is not the latest.
const READ_VERSION_METADATA: &str = "rangedb-read-version";

pub(crate) const MISMATCH: Error =
    Error::Protocol("the response belongs to a different kind of operation");

impl Client {
    /// Runs a put, delete or increment of `key` with retries, under one request id. The caller records the version.
    pub(crate) async fn write(
        &self,
        key: &Bytes,
        time_share: TimeShare,
        operation: &Operation,
    ) -> Result<OperationResult, Error> {
        let attempts = self.write_attempts(key, time_share).await?;
        self.send_operation(attempts, operation).await?.result.ok_or(MISMATCH)
    }

    /// Runs a get, a read of several keys, a put, a delete or an increment with retries.
    pub(crate) async fn send_operation(
        &self,
        attempts: Attempts,
        operation: &Operation,
    ) -> Result<PipelineResult, Error> {
        // A read of no keys asks for the metadata of its response.
        let has_keys = !matches!(operation, Operation::BatchGet(it) if it.keys.is_empty());
        let (write, first) = (attempts.write(), &FirstAttempt::new(self, has_keys));
        let sent = self.repeat(attempts, move |gateway, time, is_repeated| {
            let build = move || with_id(operation, write, is_repeated);
            let (mut shared, index) =
                (first.share(gateway, time, &|| listed(build())), gateway.index);
            async move {
                if let Some(answer) = shared.answer().await {
                    return answer.map_err(classify_status);
                }
                // Boxed, because the future of every shared call would otherwise have room for it.
                let plain = Box::pin(self.send_plain(index, build(), shared.time));
                plain.await.map_err(classify_status)
            }
        });
        sent.await.map_err(|end| end.error)
    }

    async fn send_plain(
        &self,
        gateway_index: usize,
        operation: Operation,
        time: Duration,
    ) -> Result<PipelineResult, Status> {
        let mut rpc = key_value(self.endpoints().at(gateway_index));
        Ok(match operation {
            Operation::Get(get) => {
                result_of(rpc.get(timed(get, time)).await?, OperationResult::Get)
            }
            Operation::BatchGet(keys) => {
                let response = rpc.batch_get(timed(keys, time)).await?;
                if let Some(seen) = version_in(&response, SEEN_VERSION_METADATA) {
                    self.record_version(seen);
                }
                result_of(response, OperationResult::BatchGet)
            }
            Operation::Put(put) => {
                result_of(rpc.put(timed(put, time)).await?, OperationResult::Put)
            }
            Operation::Delete(delete) => {
                result_of(rpc.delete(timed(delete, time)).await?, OperationResult::Delete)
            }
            Operation::Increment(add) => {
                result_of(rpc.increment(timed(add, time)).await?, OperationResult::Increment)
            }
            _ => unreachable!("ranges and commits send their plain calls themselves"),
        })
    }
}

/// The operation of one attempt.
fn with_id(operation: &Operation, write: Option<WriteId>, is_repeated: bool) -> Operation {
    let mut operation = operation.clone();
    if let Operation::Put(PutRequest { context, .. })
    | Operation::Delete(DeleteRequest { context, .. })
    | Operation::Increment(IncrementRequest { context, .. }) = &mut operation
    {
        *context = write.map(|write| write.context(is_repeated));
    }
    operation
}

fn result_of<T>(response: Response<T>, wrap: fn(T) -> OperationResult) -> PipelineResult {
    let read_version = version_in(&response, READ_VERSION_METADATA).map_or(0, |it| it.0);
    let result = Some(wrap(response.into_inner()));
    PipelineResult { result, read_version, ..PipelineResult::default() }
}
