//! Shared requests. The list goes to its gateway unchanged, and each of its writes that has an id is repeated like a call
//! of its own. A Batch or a Conditional has none, so its copy could be applied again.

use super::Proxy;
use super::calls::{Answer, Call, Identity, broken, decode, encode};
use crate::journal;
use bytes::Bytes;
use futures::channel::oneshot;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use http_body_util::BodyExt as _;
use rangedb_proto::error::{detail_of, status_with_detail};
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::key_value_client::KeyValueClient;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{
    ErrorDetail, KeyLocked, PipelineError, PipelineOperation, PipelineRequest, PipelineResponse,
    PipelineResult, RetryAdvice,
};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::error::Error as _;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tonic::codegen::http::{HeaderMap, HeaderValue, Response, header};
use tonic::service::AxumBody as Body;
use tonic::{Code, Status, Streaming};

/// The message of the status that stands for the result `alone`.
pub const ALONE: &str = "the write must be sent alone";
const MESSAGE_RESULTS_MAX: usize = 256;

impl Proxy {
    /// Passes each result on when it is known.
    pub(super) async fn share(self: Arc<Self>, share: Call) -> Result<Response<Body>, Status> {
        let list: PipelineRequest = share.message();
        let mut rpc = KeyValueClient::new(self.own.clone()).max_decoding_message_size(usize::MAX);
        let opened = rpc.share(share.request(list.clone())).await;
        let results = opened.map_err(|it| if it.source().is_some() { broken(it) } else { it })?;
        let (work, mut callers) = (FuturesUnordered::new(), BTreeMap::new());
        for operation in list.operations {
            mark(&operation);
            let (caller, first) = oneshot::channel();
            callers.insert(operation.tag, caller);
            let call = write_of(&share, &operation).filter(|it| it.identity() != Identity::None);
            work.push(Arc::clone(&self).result_of(operation, call, first).map(Some).boxed());
        }
        work.push(deliver(results.into_inner(), callers).map(|()| None).boxed());
        let messages = work.filter_map(ready).ready_chunks(MESSAGE_RESULTS_MAX);
        let body =
            messages.map(|results| Ok::<_, Infallible>(encode(&PipelineResponse { results })));
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let body = Body::from_stream(body).with_trailers(ready(Some(Ok(trailers))));
        let mut response = Response::new(Body::new(body));
        let grpc = HeaderValue::from_static("application/grpc");
        response.headers_mut().insert(header::CONTENT_TYPE, grpc);
        Ok(response)
    }

    /// The result for the client. `write` is the operation as a call, if it may be repeated.
    async fn result_of(
        self: Arc<Self>,
        operation: PipelineOperation,
        write: Option<Call>,
        first: oneshot::Receiver<PipelineResult>,
    ) -> PipelineResult {
        let tag = operation.tag;
        let first = first.map(move |it| it.unwrap_or_else(|lost| failed(tag, &broken(lost))));
        let Some(write) = write else { return first.await };
        let first = first.shared();
        match self.repeat(&write, first.clone().map(answer_of).boxed()).await {
            Ok(answer) => {
                let result = applied(operation.operation, &answer.message);
                PipelineResult { tag, result, ..PipelineResult::default() }
            }
            Err(status) => {
                let first = first.await;
                let is_own =
                    answer_of(first.clone()).is_err_and(|it| it.message() == status.message());
                if is_own { first } else { failed(tag, &status) }
            }
        }
    }
}

/// If the response breaks, the callers that are left find their channels closed.
async fn deliver(
    mut results: Streaming<PipelineResponse>,
    mut callers: BTreeMap<u64, oneshot::Sender<PipelineResult>>,
) {
    while let Ok(Some(message)) = results.message().await {
        for result in message.results {
            let Some(caller) = callers.remove(&result.tag) else {
                journal::fail("proxy", &[], format_args!("a surplus result: {result:?}"));
            };
            let _cancelled = caller.send(result);
        }
    }
}

fn mark(operation: &PipelineOperation) {
    match (&operation.operation, operation.begin.is_some()) {
        (Some(_), true) => journal::reached("proxy: a shared request had a first read"),
        (Some(Operation::Get(_)), _) => journal::reached("proxy: a shared request had a get"),
        (Some(Operation::Put(_)), _) => journal::reached("proxy: a shared request had a put"),
        (Some(Operation::Range(_)), _) => journal::reached("proxy: a shared request had a range"),
        (Some(Operation::Commit(_)), _) => journal::reached("proxy: a shared request had a commit"),
        (Some(Operation::Increment(_)), _) => {
            journal::reached("proxy: a shared request had an increment");
        }
        _ => {}
    }
}

fn write_of(share: &Call, operation: &PipelineOperation) -> Option<Call> {
    let (path, body) = match operation.operation.as_ref()? {
        Operation::Put(put) => ("/rangedb.v1.KeyValue/Put", encode(put)),
        Operation::Delete(delete) => ("/rangedb.v1.KeyValue/Delete", encode(delete)),
        Operation::Increment(increment) => ("/rangedb.v1.KeyValue/Increment", encode(increment)),
        Operation::Commit(commit) => ("/rangedb.v1.Transactions/Commit", encode(commit)),
        _ => return None,
    };
    Some(share.with_method(path, body, Duration::from_millis(operation.timeout_ms.into())))
}

/// What the write would have got as a call.
fn answer_of(result: PipelineResult) -> Result<Answer, Status> {
    Ok(Answer::of_message(match result.result {
        Some(OperationResult::Put(put)) => encode(&put),
        Some(OperationResult::Delete(delete)) => encode(&delete),
        Some(OperationResult::Increment(sum)) => encode(&sum),
        Some(OperationResult::Commit(commit)) => encode(&commit),
        Some(OperationResult::Error(PipelineError { code, message, detail, .. })) => {
            let code = Code::from_i32(code);
            let typed = detail.map(|detail| status_with_detail(code, &message, &detail));
            return Err(typed.unwrap_or_else(|| Status::new(code, message)));
        }
        Some(OperationResult::Alone(_)) => {
            let (retry, kind) =
                (RetryAdvice::Safe.into(), Some(Kind::KeyLocked(KeyLocked::default())));
            let locked = ErrorDetail { retry, kind, ..ErrorDetail::default() };
            return Err(status_with_detail(Code::Aborted, ALONE, &locked));
        }
        other => journal::fail("proxy", &[], format_args!("a write has the result {other:?}")),
    }))
}

fn applied(write: Option<Operation>, message: &Bytes) -> Option<OperationResult> {
    match write? {
        Operation::Put(_) => Some(OperationResult::Put(decode(message))),
        Operation::Delete(_) => Some(OperationResult::Delete(decode(message))),
        Operation::Increment(_) => Some(OperationResult::Increment(decode(message))),
        Operation::Commit(_) => Some(OperationResult::Commit(decode(message))),
        _ => None,
    }
}

fn failed(tag: u64, status: &Status) -> PipelineResult {
    let (code, message) = (status.code().into(), status.message().to_owned());
    let error = PipelineError { code, message, detail: detail_of(status), queued: false };
    PipelineResult { tag, result: Some(OperationResult::Error(error)), ..PipelineResult::default() }
}
