//! One stream of a watch: a plain gRPC call, or the Rust client's, which continues at other gateways by itself.

use crate::excuses::calls_may_fail;
use futures::stream::{self, LocalBoxStream};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use rangedb_client::proto::error_detail::Kind;
use rangedb_client::proto::{self, PreviousValue, WatchRequest, WatchResponse};
use rangedb_client::{
    Change, ChangeKind, Client, CommittedVersions, Error, RetryAdvice, Version, WatchQuery,
};
use rangedb_proto::error::detail_of;
use std::task::Poll;
use tonic::Status;

pub type Responses = LocalBoxStream<'static, Result<WatchResponse, StreamError>>;

#[derive(Debug)]
pub enum StreamError {
    TooOld {
        oldest: u64,
    },
    /// Another stream may continue this one.
    Temporary,
    /// Nothing excuses it.
    Final(anyhow::Error),
}

impl From<Status> for StreamError {
    fn from(status: Status) -> Self {
        match detail_of(&status).map(|detail| (detail.retry(), detail.kind)) {
            Some((_, Some(Kind::VersionTooOld(gone)))) => {
                Self::TooOld { oldest: gone.oldest_version }
            }
            Some((proto::RetryAdvice::Never, _)) => Self::Final(status.into()),
            _ if calls_may_fail() => Self::Temporary,
            _ => Self::Final(status.into()),
        }
    }
}

impl From<Error> for StreamError {
    fn from(error: Error) -> Self {
        match error {
            Error::VersionTooOld { oldest } => Self::TooOld { oldest: oldest.0 },
            _ if error.retry_advice() == RetryAdvice::Safe && calls_may_fail() => Self::Temporary,
            _ => Self::Final(error.into()),
        }
    }
}

/// Shows what the client would hide, such as changes that come twice.
pub fn of_gateway(client: Client, request: WatchRequest) -> Responses {
    let open = async move { client.key_value().watch(request).await };
    open.map_ok(tonic::Response::into_inner).try_flatten_stream().err_into().boxed_local()
}

pub fn of_client(client: Client, request: WatchRequest) -> Responses {
    let open = async move { client.watch_versions(to_query(request)).await };
    open.map_ok(to_responses).err_into().try_flatten_stream().boxed_local()
}

fn to_query(request: WatchRequest) -> WatchQuery {
    let kinds = [ChangeKind::Put, ChangeKind::Delete, ChangeKind::Expire, ChangeKind::DeleteRange];
    let kinds = kinds.into_iter().filter(|kind| request.kinds.contains(&to_number(*kind)));
    let mut query = WatchQuery::between(request.start, request.end).kinds(kinds);
    if request.previous_values {
        query = query.previous_values();
    }
    if request.keys_only {
        query = query.keys_only();
    }
    query.after(Version(request.after_version))
}

/// Like a gateway, it reports where it begins, and progress without changes.
fn to_responses(mut versions: CommittedVersions) -> Responses {
    let first = WatchResponse { changes: Vec::new(), version: versions.version().0 };
    let rest = stream::poll_fn(move |context| {
        let before = versions.version();
        let changes = match versions.poll_next_unpin(context) {
            Poll::Ready(Some(Ok(committed))) => {
                committed.changes.into_iter().map(to_message).collect()
            }
            Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error.into()))),
            Poll::Ready(None) => return Poll::Ready(None),
            Poll::Pending if versions.version() == before => return Poll::Pending,
            Poll::Pending => Vec::new(),
        };
        Poll::Ready(Some(Ok(WatchResponse { changes, version: versions.version().0 })))
    });
    stream::iter([Ok(first)]).chain(rest).boxed_local()
}

fn to_message(change: Change) -> proto::Change {
    let Change { kind, key, value, version, end, previous, ttl } = change;
    let previous = previous.map(|it| PreviousValue { value: it.value, version: it.version.0 });
    let ttl_ms = ttl.map_or(0, |ttl| ttl.as_millis() as u64);
    proto::Change { kind: to_number(kind), key, value, version: version.0, end, previous, ttl_ms }
}

fn to_number(kind: ChangeKind) -> i32 {
    proto::ChangeKind::from(kind).into()
}
