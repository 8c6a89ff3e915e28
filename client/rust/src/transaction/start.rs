//! Begins an optimistic transaction with its first read, which saves a round trip.
//!
//! Invariant: all reads and the commit of a transaction use one token. Concurrent first reads wait for it.

use super::begin::{TransactionOptions, begin_request};
use crate::error::{AttemptError, classify_status};
use crate::sharing::status_of;
use crate::{Client, Entries, Error, RangeQuery, Value, limits};
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{
    BatchGetRequest, BeginResponse, GetRequest, PipelineResult, RangeRequest, RequestContext,
};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// The Begin of a transaction, which may not have been sent yet.
#[derive(Debug)]
pub(super) struct Start {
    /// The timeout counts from `created`.
    options: TransactionOptions,
    created: Instant,
    retry_token: Bytes,
    begun: OnceCell<BeginResponse>,
    /// Why the last Begin has failed. The reads that have waited for it fail too, instead of trying one after the other.
    failure: Mutex<Option<Error>>,
}

/// How a read of a transaction that has begun is served.
struct Reader {
    /// The result, if Begin has carried the read.
    first: Option<PipelineResult>,
    client: Client,
    context: Option<RequestContext>,
}

impl Start {
    /// `retry_token` is empty for a first attempt.
    pub(super) fn deferred(options: TransactionOptions, retry_token: Bytes) -> Self {
        let (begun, failure) = (OnceCell::new(), Mutex::default());
        Self { options, created: Instant::now(), retry_token, begun, failure }
    }

    pub(super) fn completed(begun: BeginResponse) -> Self {
        let begun = OnceCell::new_with(Some(begun));
        Self { begun, ..Self::deferred(TransactionOptions::default(), Bytes::new()) }
    }

    pub(super) fn begun(&self) -> Option<&BeginResponse> {
        self.begun.get()
    }

    /// Begins the transaction without a read, unless it has begun.
    pub(super) async fn begin(&self, client: &Client) -> Result<&BeginResponse, Error> {
        match self.begun() {
            Some(begun) => Ok(begun),
            None => Ok(Box::pin(self.begin_once(client, None)).await?.0),
        }
    }

    pub(super) async fn get(&self, client: &Client, key: Bytes) -> Result<Option<Value>, Error> {
        limits::key(&key)?;
        let read = || Operation::Get(GetRequest { key: key.clone(), context: None });
        let read = self.begun().is_none().then(read);
        let Reader { first, client, context } = self.reader(client, read).await?;
        if let Some(result) = first {
            return client.record_get(result);
        }
        client.get_in(key, context).await
    }

    pub(super) async fn batch_get(
        &self,
        client: &Client,
        keys: Vec<Bytes>,
    ) -> Result<Vec<Option<Value>>, Error> {
        limits::keys(&keys)?;
        let read = || Operation::BatchGet(BatchGetRequest { keys: keys.clone(), context: None });
        let read = (self.begun().is_none() && !keys.is_empty()).then(read);
        let Reader { first, client, context } = self.reader(client, read).await?;
        if let Some(result) = first {
            return client.record_batch_get(result, keys.len());
        }
        client.batch_get_in(keys, context).await
    }

    pub(super) async fn range(&self, client: &Client, query: RangeQuery) -> Result<Entries, Error> {
        let request = RangeRequest { context: None, ..query.into_request(client) };
        limits::bounds(&request.start, &request.end)?;
        let is_carried = self.begun().is_none() && crate::range::is_small(&request);
        let read = is_carried.then(|| Operation::Range(request.clone()));
        let Reader { first, client, context } = self.reader(client, read).await?;
        client.read_range(RangeRequest { context, ..request }, first).await
    }

    /// Begins the transaction with `read`, unless it has begun.
    async fn reader(&self, client: &Client, read: Option<Operation>) -> Result<Reader, Error> {
        let began = Instant::now();
        let (begun, first) = match self.begun() {
            Some(begun) => (begun, None),
            None => Box::pin(self.begin_once(client, read)).await?,
        };
        let transaction = begun.token.clone();
        let context = Some(RequestContext { transaction, ..RequestContext::default() });
        let Some(PipelineResult { result: Some(OperationResult::Error(error)), .. }) = &first
        else {
            return Ok(Reader { first, client: client.clone(), context });
        };
        if let AttemptError::Final(error) = classify_status(status_of(error)) {
            return Err(error);
        }
        let client = client.within(client.options().timeout.saturating_sub(began.elapsed()));
        Ok(Reader { first: None, client, context })
    }

    /// Also returns the result of `read`, if this call has sent the Begin, and that has carried it.
    async fn begin_once(
        &self,
        client: &Client,
        read: Option<Operation>,
    ) -> Result<(&BeginResponse, Option<PipelineResult>), Error> {
        *self.failure.lock() = None;
        let mut first = None;
        let slot = &mut first;
        let begun = self.begun.get_or_try_init(move || async move {
            let failure = self.failure.lock().clone();
            if let Some(error) = failure {
                return Err(error);
            }
            let options = TransactionOptions { timeout: self.time_left()?, ..self.options };
            let request = begin_request(options, self.retry_token.clone());
            let sent = client.begin_with(&request, read.as_ref()).await;
            let (begun, result) = sent.inspect_err(|it| *self.failure.lock() = Some(it.clone()))?;
            *slot = result;
            Ok(begun)
        });
        let begun = begun.await?;
        Ok((begun, first))
    }

    /// The timeout for Begin. Zero: the gateway's default.
    fn time_left(&self) -> Result<Duration, Error> {
        if self.options.timeout.is_zero() {
            return Ok(Duration::ZERO);
        }
        let left = self.options.timeout.checked_sub(self.created.elapsed());
        let expired = || Error::Conflict { message: "the transaction has expired".to_owned() };
        Ok(left.ok_or_else(expired)?.max(Duration::from_millis(1)))
    }
}
