//! The requester: the caller for which a task sends requests, and the priority of its call.
//!
//! The requester is task-local, like the span of a trace, because the functions between the interface and the connection
//! would only pass it on. Work that moves to another task must be wrapped in [`Requester::scope`] again.

use tonic::codegen::http::HeaderMap;

/// The header by which a client chooses the priority of a call, over gRPC and HTTP alike.
const PRIORITY_HEADER: &str = "rangedb-priority";
const BATCH: &str = "batch";

tokio::task_local! {
    static CURRENT: Requester;
}

/// The caller and the priority that the requests of a task carry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requester {
    pub priority: Priority,
    /// A number for the caller. Callers take turns while a storage node is overloaded. 0: the gateway itself.
    pub caller: u64,
}

impl Requester {
    /// The requester of the present task.
    pub fn current() -> Self {
        CURRENT.try_with(|requester| *requester).unwrap_or_default()
    }

    /// Runs work on behalf of this requester.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, work)
    }
}

/// The order in which requests are sent while a storage node is overloaded. The names are labels of metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Priority {
    /// Requests that end transactions and release locks. They never wait.
    System,
    #[default]
    Normal,
    /// Calls that may wait: they get the capacity that the others leave.
    Batch,
}

impl Priority {
    pub const ALL: [Self; 3] = [Self::System, Self::Normal, Self::Batch];

    /// The priority that the caller chose.
    pub fn of_call(headers: &HeaderMap) -> Self {
        let chosen = headers.get(PRIORITY_HEADER).and_then(|value| value.to_str().ok());
        if chosen == Some(BATCH) { Self::Batch } else { Self::Normal }
    }

    /// Runs work with this priority, for the present caller.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        Requester { priority: self, ..Requester::current() }.scope(work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_call_chooses_the_priority_of_its_requests() {
        let mut headers = HeaderMap::new();
        assert_eq!(Priority::of_call(&headers), Priority::Normal);
        headers.insert(PRIORITY_HEADER, "batch".parse().unwrap());
        let priority = Priority::of_call(&headers);
        assert_eq!(priority.scope(async { Requester::current().priority }).await, Priority::Batch);
        assert_eq!(Requester::current().priority, Priority::Normal);
        // Applications cannot choose the system's priority.
        headers.insert(PRIORITY_HEADER, "system".parse().unwrap());
        assert_eq!(Priority::of_call(&headers), Priority::Normal);
    }
}
