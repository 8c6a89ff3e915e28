//! Many concurrent operations over one stream.

mod driver;
mod state;

use crate::attempts::Attempts;
use crate::error::{AttemptError, Error, classify_operation_error, classify_status};
use crate::{Client, Condition, PutOptions, Value, Version, WriteId};
use bytes::Bytes;
use rangedb_host::boxed;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{BatchGetRequest, DeleteRequest, GetRequest, PutRequest, RequestContext};
use state::{Finished, State};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A larger put is a call of its own. A proxy can refuse that with 413, whereas it can only break an open stream.
const STREAMED_VALUE_BYTES_MAX: usize = 1_000_000;

/// A stream to a gateway that carries many operations concurrently. This is the fastest way to execute many small
/// operations: those that are submitted at the same time share a message. Operations are not ordered. A put of more
/// than 1 MB is sent beside the stream, and does not count towards its limit of open operations.
///
/// If the stream breaks, it is reopened, if necessary to another gateway, and open operations are retried; writes keep
/// their request ids. Cheap to clone. The stream closes when the last clone is dropped.
///
/// ```no_run
/// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
/// let pipeline = client.pipeline();
/// let writes = (0..1000).map(|i| pipeline.put(format!("key/{i}"), "value"));
/// for written in futures::future::join_all(writes).await {
///     written?;
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Pipeline {
    handle: Arc<Handle>,
    timeout: Duration,
}

/// Closes the stream when the last clone of the pipeline is dropped.
#[derive(Debug)]
struct Handle {
    state: Arc<State>,
    client: Client,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.state.close();
    }
}

impl Client {
    /// Opens a stream for many concurrent operations.
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        let options = self.options();
        let state = State::new(options.pipeline_operations_max);
        // `close` wakes the task, which then ends.
        tokio::spawn(boxed(driver::run(Arc::clone(&state), self.shared())));
        let handle = Arc::new(Handle { state, client: self.clone() });
        Pipeline { handle, timeout: options.timeout }
    }
}

impl Pipeline {
    /// Reads a key.
    ///
    /// # Errors
    /// See [`Error`]. A missing key is not an error.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        let request = GetRequest { key: key.into(), context: None };
        match self.call(self.timeout, None, |_| Operation::Get(request.clone())).await? {
            OperationResult::Get(get) => Ok(self.handle.client.record_value(None, get)),
            _ => Err(MISMATCH),
        }
    }

    /// Reads several keys. Values are in the order of the keys.
    ///
    /// # Errors
    /// See [`Error`]. Missing keys are not errors.
    pub async fn batch_get<K>(&self, keys: K) -> Result<Vec<Option<Value>>, Error>
    where
        K: IntoIterator,
        K::Item: Into<Bytes>,
    {
        let keys = keys.into_iter().map(Into::into).collect();
        let request = BatchGetRequest { keys, context: None };
        match self.call(self.timeout, None, |_| Operation::BatchGet(request.clone())).await? {
            OperationResult::BatchGet(batch) => {
                let record = |value| self.handle.client.record_value(None, value);
                Ok(batch.values.into_iter().map(record).collect())
            }
            _ => Err(MISMATCH),
        }
    }

    /// Writes a key. Returns the version of the write.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Version, Error> {
        self.put_with(key, value, PutOptions::new()).await
    }

    /// Writes a key with a time to live, a condition, or both.
    ///
    /// # Errors
    /// `ConditionFailed` with the current value of the key. See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn put_with(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        options: PutOptions,
    ) -> Result<Version, Error> {
        self.send_put(options.request(key.into(), value.into())).await
    }

    /// Writes a key if a condition holds.
    ///
    /// # Errors
    /// `ConditionFailed` with the current value of the key. See [`Error`].
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<Version, Error> {
        self.put_with(key, value, PutOptions::new().condition(condition)).await
    }

    /// Writes a key that expires after `ttl`.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Version, Error> {
        self.put_with(key, value, PutOptions::new().ttl(ttl)).await
    }

    /// Sets the time to live of a key. The value stays and is not transferred.
    ///
    /// # Errors
    /// `ConditionFailed` if the key does not exist. See [`Error`].
    pub async fn set_ttl(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<Version, Error> {
        self.send_put(PutOptions::new().ttl(ttl).keep_value(key.into())).await
    }

    async fn send_put(&self, request: PutRequest) -> Result<Version, Error> {
        let (client, began) = (&self.handle.client, Instant::now());
        if request.value.len() > STREAMED_VALUE_BYTES_MAX {
            return Box::pin(client.send_put(request)).await;
        }
        let response = self.write(&request.key, |context| {
            Operation::Put(PutRequest { context, ..request.clone() })
        });
        match client.with_current_value(request.key.clone(), began, response.await).await? {
            OperationResult::Put(put) => Ok(self.record_write(put.version)),
            _ => Err(MISMATCH),
        }
    }

    /// Deletes a key. Succeeds if the key does not exist.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Version, Error> {
        let key: Bytes = key.into();
        let response = self.write(&key, |context| {
            Operation::Delete(DeleteRequest { key: key.clone(), condition: None, context })
        });
        match response.await? {
            OperationResult::Delete(delete) => Ok(self.record_write(delete.version)),
            _ => Err(MISMATCH),
        }
    }

    /// Runs a write with retries. All attempts have the same request id.
    pub(crate) async fn write(
        &self,
        key: &Bytes,
        build: impl Fn(Option<RequestContext>) -> Operation,
    ) -> Result<OperationResult, Error> {
        let (write, time_left) = self.handle.client.new_write(key).await?;
        let build = move |repeated| build(Some(write.context(repeated)));
        self.call(time_left, Some(write), build).await
    }

    pub(crate) fn record_write(&self, version: u64) -> Version {
        self.handle.client.record_outcome(version)
    }

    /// Runs one operation with retries. The argument of `build` is true for retries.
    async fn call(
        &self,
        time: Duration,
        write: Option<WriteId>,
        build: impl Fn(bool) -> Operation,
    ) -> Result<OperationResult, Error> {
        let mut attempts = Attempts::new(time, write);
        let retry_budget = self.handle.client.retry_budget();
        let _open = retry_budget.begin_call();
        loop {
            let operation = build(attempts.maybe_applied());
            let finished = self.handle.state.submit(operation, attempts.deadline()).await;
            let attempt_error = match finished {
                Finished::Completed(Some(OperationResult::Error(error))) => {
                    classify_operation_error(error)
                }
                Finished::Completed(Some(response)) => {
                    attempts.accepted(retry_budget);
                    return Ok(response);
                }
                Finished::Completed(None) => AttemptError::lost("empty response"),
                Finished::NotSent => AttemptError::NotApplied(Error::Unavailable {
                    message: "no gateway was reachable in time".to_owned(),
                }),
                Finished::Lost => AttemptError::lost("the stream broke"),
                Finished::TimedOut => AttemptError::lost("no response in time"),
                Finished::Refused(status) => classify_status(status),
            };
            let shared = self.handle.client.shared();
            let attempt_error =
                Box::pin(shared.endpoints.follow_key(attempt_error, &mut attempts.tried_key)).await;
            Box::pin(attempts.failed(attempt_error, retry_budget)).await?;
        }
    }
}

pub(crate) const MISMATCH: Error =
    Error::Protocol("the response belongs to a different kind of operation");
