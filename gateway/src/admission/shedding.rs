//! Refuses calls before they are decoded, while the gateway's own threads are the bottleneck.
//!
//! A refusal at the queue of a node costs most of the work of serving the call. If that is more than the threads can do,
//! calls wait in front of the gateway, where no limit sees them.
//!
//! Invariant: only callers are affected that have just been refused for another reason.

use crate::errors::Failure;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::response::Response;
use futures::StreamExt as _;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

/// The calls that may be refused. None of them ends a transaction.
const PATHS: [&str; 3] =
    ["/rangedb.v1.KeyValue/Put", "/rangedb.v1.KeyValue/Get", "/rangedb.v1.KeyValue/Delete"];
/// With more tasks in the runtime's global queue, the queue of a thread has overflowed.
const BACKLOG_TASKS_MAX: usize = 16;
/// How long after a refusal the calls of the same caller may be shed.
const SHEDDING_TIME: Duration = Duration::from_millis(300);
/// The number of callers whose last refusal is kept.
const SLOTS: usize = 64;
/// How long the rest of a refused request is awaited. Many resets of unfinished streams would close the connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sheds the calls of callers that send too much.
pub struct LoadShedder {
    /// A caller, and the time of its last refusal.
    refusals: Mutex<[Option<(u64, Instant)>; SLOTS]>,
    /// The encoded status.
    refusal: HeaderMap,
    shed: prometheus::IntCounter,
}

impl LoadShedder {
    #[must_use]
    pub fn new(shed: prometheus::IntCounter) -> Self {
        let refusal = Status::from(Failure::Overloaded).into_http::<()>().headers().clone();
        Self { refusals: Mutex::new([None; SLOTS]), refusal, shed }
    }

    /// True if a call must be answered by [`Self::refuse`].
    #[must_use]
    pub fn sheds(&self, caller: u64, path: &str, backlog_tasks: usize) -> bool {
        backlog_tasks > BACKLOG_TASKS_MAX
            && PATHS.contains(&path)
            && self.refusals.lock()[slot(caller)]
                .is_some_and(|(refused, at)| refused == caller && at.elapsed() < SHEDDING_TIME)
    }

    pub async fn refuse(&self, request: Request) -> Response {
        self.shed.inc();
        let mut body = request.into_body().into_data_stream();
        let _stalled =
            timeout(REQUEST_TIMEOUT, async { while let Some(Ok(_)) = body.next().await {} }).await;
        let mut response = Response::default();
        response.headers_mut().clone_from(&self.refusal);
        response
    }

    /// Records the response to a call that was not shed.
    pub fn record_response(&self, caller: u64, response: &Response) {
        let code =
            response.headers().get(Status::GRPC_STATUS).map(|it| Code::from_bytes(it.as_bytes()));
        if code == Some(Code::ResourceExhausted) {
            self.refusals.lock()[slot(caller)] = Some((caller, Instant::now()));
        }
    }
}

const fn slot(caller: u64) -> usize {
    (caller % SLOTS as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_refused_caller_of_an_overloaded_gateway_is_shed() {
        let shedder = LoadShedder::new(prometheus::IntCounter::new("shed", "shed").unwrap());
        let (put, backlog) = (PATHS[0], BACKLOG_TASKS_MAX + 1);
        shedder.record_response(1, &Status::not_found("").into_http());
        assert!(!shedder.sheds(1, put, backlog));
        shedder.record_response(1, &shedder.refuse(Request::default()).await);
        assert!(shedder.sheds(1, put, backlog));
        assert!(!shedder.sheds(1, put, 0), "the gateway keeps up");
        assert!(!shedder.sheds(1 + SLOTS as u64, put, backlog), "another caller");
        assert!(!shedder.sheds(1, "/rangedb.v1.Transactions/Rollback", backlog));
        tokio::time::advance(SHEDDING_TIME).await;
        assert!(!shedder.sheds(1, put, backlog));
    }
}
