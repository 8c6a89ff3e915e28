//! Begins an optimistic transaction with its first read, which saves a round trip.
//!
//! Invariant: all reads and the commit of a transaction use one token. Concurrent first reads wait for it.

use super::begin::{TransactionOptions, begin_request};
use crate::error::{AttemptError, classify_status};
use crate::sharing::status_of;
use crate::{Client, Entries, Error, RangeQuery, Value, limits};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, WeakShared};
use parking_lot::Mutex;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{
    BatchGetRequest, BeginResponse, GetRequest, PipelineResult, RangeRequest, RequestContext,
};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::Instant;

type Beginning = BoxFuture<'static, Result<(BeginResponse, Option<PipelineResult>), Error>>;

/// The Begin of a transaction, which may not have been sent yet.
#[derive(Debug)]
pub(super) struct Start {
    /// The timeout counts from `created`.
    options: TransactionOptions,
    created: Instant,
    retry_token: Bytes,
    begun: OnceLock<BeginResponse>,
    /// The Begin in progress. Each read that waits for it drives it, because the first one may not be polled any more.
    sending: Mutex<Option<WeakShared<Beginning>>>,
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
        let (begun, sending) = (OnceLock::new(), Mutex::default());
        Self { options, created: Instant::now(), retry_token, begun, sending }
    }

    pub(super) fn completed(begun: BeginResponse) -> Self {
        let begun = OnceLock::from(begun);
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
        let (beginning, is_own) = {
            let mut sending = self.sending.lock();
            let open = sending.as_ref().and_then(WeakShared::upgrade);
            // In this order, because a successful Begin is stored before its future is dropped.
            if let Some(begun) = self.begun() {
                return Ok((begun, None));
            }
            if let Some(open) = open.filter(|it| !matches!(it.peek(), Some(Err(_)))) {
                (open, false)
            } else {
                let options = TransactionOptions { timeout: self.time_left()?, ..self.options };
                let (request, client) =
                    (begin_request(options, self.retry_token.clone()), client.clone());
                let own = async move { client.begin_with(&request, read.as_ref()).await }
                    .boxed()
                    .shared();
                *sending = own.downgrade();
                (own, true)
            }
        };
        // The clone keeps the result available to other reads until it is stored.
        let (begun, first) = beginning.clone().await?;
        let stored = self.begun.get_or_init(|| begun);
        drop(beginning);
        Ok((stored, first.filter(|_| is_own)))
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
