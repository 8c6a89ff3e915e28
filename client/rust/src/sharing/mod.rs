//! Lets the calls that are submitted at the same moment share one request (`KeyValue.Share`).
//!
//! Sharing is another way to send one attempt, below the loop that retries a call. Invariants:
//! * Only the first attempt of a call is shared. It keeps its own timeout, request id and trace.
//! * A call is sent as a plain one instead only if the shared request has not executed it.
//! * No call waits for the answer to another one.

mod request;

pub use request::status_of;

use crate::endpoints::Gateway;
use crate::share_list::{Answer, List, Member};
use crate::{Client, trace};
use futures::future::BoxFuture;
use prost::Message as _;
use rangedb_host::boxed;
use rangedb_proto::v1::PipelineOperation;
use rangedb_proto::v1::pipeline_operation::Operation;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tonic::Status;

/// A larger operation is a plain call, because it would delay the others of its list.
const OPERATION_BYTES_MAX: usize = 16 << 10;

/// Decides how the attempts of one call are sent. Create it before the call counts as open.
pub struct FirstAttempt {
    is_due: AtomicBool,
    /// The client has no other open call.
    is_lone: bool,
}

impl FirstAttempt {
    /// For a call that is shared if it `may_share`, and the client has other open calls.
    pub fn new(client: &Client, may_share: bool) -> Self {
        let is_lone = client.retry_budget().open_calls() == 0;
        Self { is_due: AtomicBool::new(may_share && !is_lone), is_lone }
    }

    /// For a Begin with a read, which no plain call can carry.
    pub fn always_shared(client: &Client) -> Self {
        Self { is_due: AtomicBool::new(true), ..Self::new(client, true) }
    }

    /// Submits an attempt with this timeout, unless it has to be a plain call.
    pub fn share(
        &self,
        gateway: &Gateway,
        time: Duration,
        operation: &dyn Fn() -> PipelineOperation,
    ) -> SharedAttempt {
        let plain = SharedAttempt { time, submitted: None };
        if !self.is_due.swap(false, Ordering::Relaxed) || !gateway.health.sharing.is_supported() {
            return plain;
        }
        let operation = with_call_state(operation(), time);
        let bytes = operation.encoded_len();
        if bytes > OPERATION_BYTES_MAX {
            return plain;
        }
        let (caller, answer) = oneshot::channel();
        let member = Member { operation, caller };
        let route = if self.is_lone {
            Route::Direct(boxed(request::send(gateway.clone(), vec![member])))
        } else {
            let (list, is_new) = gateway.health.sharing.join(member, bytes);
            if is_new {
                // The task ends with its request, which ends when no caller waits for it.
                let (gateway, members) = (gateway.clone(), Arc::clone(&list).complete());
                tokio::spawn(boxed(async move { request::send(gateway, members.await).await }));
            }
            Route::Listed(list)
        };
        SharedAttempt { time, submitted: Some((route, answer)) }
    }
}

/// Adds what a plain call has in its metadata. Call it in the caller's task, which knows the trace.
fn with_call_state(operation: PipelineOperation, time: Duration) -> PipelineOperation {
    // Zero would mean the gateway's default.
    let timeout_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX).max(1);
    PipelineOperation { timeout_ms, traceparent: trace::traceparent(), ..operation }
}

/// An operation that begins no transaction.
pub fn listed(operation: Operation) -> PipelineOperation {
    PipelineOperation { operation: Some(operation), ..PipelineOperation::default() }
}

enum Route {
    /// A request of its own, which the caller's task sends.
    Direct(BoxFuture<'static, ()>),
    Listed(Arc<List>),
}

/// An attempt that may have joined a shared request. Dropping it cancels the attempt.
pub struct SharedAttempt {
    /// The timeout of the attempt. After [`Self::answer`], what is left of it for a plain call.
    pub time: Duration,
    submitted: Option<(Route, oneshot::Receiver<Answer>)>,
}

impl SharedAttempt {
    /// The error of an operation is an `Err`, except for a read whose Begin has succeeded.
    pub async fn answer(&mut self) -> Answer {
        let (route, answer) = self.submitted.take()?;
        let began = Instant::now();
        let answered = timeout(self.time, async move {
            match route {
                Route::Direct(request) => request.await,
                Route::Listed(list) => {
                    if !list.wait_for_others().await {
                        return None;
                    }
                }
            }
            let dropped = |_| Some(Err(Status::cancelled("the runtime has dropped the request")));
            answer.await.unwrap_or_else(dropped)
        });
        let late = |_| Some(Err(Status::deadline_exceeded("no response in time")));
        let answer = answered.await.unwrap_or_else(late);
        if answer.is_none() {
            self.time = self.time.saturating_sub(began.elapsed());
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_operation_has_the_trace_and_the_timeout_of_its_call() {
        let state = |time| {
            let operation = with_call_state(PipelineOperation::default(), time);
            (operation.traceparent, operation.timeout_ms)
        };
        let traced = trace::with_traceparent("parent", async { state(Duration::from_secs(2)) });
        assert_eq!(traced.await, ("parent".to_owned(), 2000));
        assert_eq!(state(Duration::ZERO), (String::new(), 1));
        assert_eq!(state(Duration::MAX).1, u32::MAX);
    }
}
