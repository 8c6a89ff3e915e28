//! Sends a list as one request, and passes each result to its caller when it arrives.

use crate::client::{key_value, timed};
use crate::endpoints::Gateway;
use crate::error::{AttemptError, classify_status};
use crate::share_list::{Answer, Member};
use futures::future::{Either, select};
use rangedb_proto::error::{QUEUED_METADATA, status_with_detail};
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{PipelineError, PipelineRequest, PipelineResponse, PipelineResult};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status, Streaming};

/// How long the end of a response may follow its last result. A request that is dropped earlier resets its stream.
const END_WAIT_MAX: Duration = Duration::from_millis(100);

/// The callers by the tags of their operations. `None` after the result.
type Callers = [Option<oneshot::Sender<Answer>>];

/// Ends when every caller has its answer, or has been cancelled.
pub(super) async fn send(gateway: Gateway, members: Vec<Member>) {
    let waiting = members.into_iter().filter(|member| !member.caller.is_closed());
    let tagged = waiting.zip(0..).map(|(Member { mut operation, caller }, tag)| {
        operation.tag = tag;
        (operation, Some(caller))
    });
    let (operations, mut callers): (Vec<_>, Vec<_>) = tagged.unzip();
    let Some(longest_ms) = operations.iter().map(|it| it.timeout_ms).max() else { return };
    let request = timed(PipelineRequest { operations }, Duration::from_millis(longest_ms.into()));
    let mut rpc = key_value(&gateway);
    let rest = match unless_abandoned(rpc.share(request), &mut callers).await {
        Some(Ok(response)) => match receive(response.into_inner(), &mut callers).await {
            Some(status) => Some(Err(status)),
            None => return,
        },
        Some(Err(status)) => {
            if status.code() == Code::Unimplemented {
                gateway.health.sharing.mark_unsupported();
            }
            after_refusal(status)
        }
        None => return,
    };
    for caller in callers.into_iter().flatten() {
        // The caller may have been cancelled.
        let _ = caller.send(rest.clone());
    }
}

/// Delivers the results. Returns the status of the operations that are left without one, if a caller waits for any.
async fn receive(
    mut results: Streaming<PipelineResponse>,
    callers: &mut Callers,
) -> Option<Status> {
    while callers.iter().any(Option::is_some) {
        let message = match unless_abandoned(results.message(), callers).await? {
            Ok(Some(message)) => message,
            Ok(None) => return Some(Status::unavailable("the response ended without a result")),
            Err(status) => return Some(after_break(status)),
        };
        for result in message.results {
            let index = usize::try_from(result.tag).unwrap_or(usize::MAX);
            if let Some(caller) = callers.get_mut(index).and_then(Option::take) {
                // The caller may have been cancelled.
                let _ = caller.send(answer_of(result));
            }
        }
    }
    let _ = timeout(END_WAIT_MAX, results.message()).await;
    None
}

/// `None` as soon as no caller waits any more.
async fn unless_abandoned<F: Future>(work: F, callers: &mut Callers) -> Option<F::Output> {
    match select(pin!(work), pin!(abandoned(callers))).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

async fn abandoned(callers: &mut Callers) {
    for slot in callers {
        let Some(caller) = slot else { continue };
        caller.closed().await;
    }
}

/// A final error may concern only the request, such as its method or its size, so each call asks for its own.
fn after_refusal(status: Status) -> Answer {
    match classify_status(status.clone()) {
        AttemptError::Final(_) => None,
        AttemptError::NotApplied(_) | AttemptError::MaybeApplied(..) => Some(Err(status)),
    }
}

/// Once a response has begun, its operations may have been applied, whatever status ends it.
fn after_break(status: Status) -> Status {
    match classify_status(status.clone()) {
        AttemptError::MaybeApplied(..) => status,
        AttemptError::Final(_) | AttemptError::NotApplied(_) => {
            Status::unavailable(status.message())
        }
    }
}

fn answer_of(result: PipelineResult) -> Answer {
    match &result.result {
        _ if result.begun.is_some() => Some(Ok(result)),
        Some(OperationResult::Alone(_)) => None,
        Some(OperationResult::Error(error)) => Some(Err(status_of(error))),
        Some(_) => Some(Ok(result)),
        None => Some(Err(Status::unknown("the result is empty"))),
    }
}

/// The status that the operation would have had as a plain call.
pub fn status_of(error: &PipelineError) -> Status {
    let code = Code::from_i32(error.code);
    let mut status = match &error.detail {
        Some(detail) => status_with_detail(code, &error.message, detail),
        None => Status::new(code, &error.message),
    };
    if error.queued {
        status.metadata_mut().insert(QUEUED_METADATA, MetadataValue::from_static("true"));
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::error::detail_of;
    use rangedb_proto::v1::{ErrorDetail, RetryAdvice};

    #[test]
    fn no_status_after_the_first_response_says_that_nothing_was_applied() {
        let safe = ErrorDetail { retry: RetryAdvice::Safe.into(), ..ErrorDetail::default() };
        for status in [
            Status::out_of_range("a message is too large"),
            Status::resource_exhausted("a proxy has no memory"),
            status_with_detail(Code::Unavailable, "stopping", &safe),
        ] {
            assert!(matches!(classify_status(after_break(status)), AttemptError::MaybeApplied(..)));
        }
    }

    #[test]
    fn only_a_request_that_was_not_executed_becomes_plain_calls() {
        assert!(after_refusal(Status::unimplemented("")).is_none());
        assert!(after_refusal(Status::unknown("mapped from HTTP status code 413")).is_none());
        assert!(matches!(after_refusal(Status::unavailable("gone")), Some(Err(_))));
    }

    #[test]
    fn the_error_of_a_commit_keeps_its_retry_token_and_its_turn() {
        let detail = Some(ErrorDetail { retry_token: "token".into(), ..ErrorDetail::default() });
        let (code, message) = (Code::Aborted.into(), "lost".to_owned());
        let status = status_of(&PipelineError { code, message, detail, queued: true });
        assert_eq!(detail_of(&status).unwrap().retry_token, "token");
        assert!(status.code() == Code::Aborted && status.metadata().contains_key(QUEUED_METADATA));
    }
}
