//! Which queue a call passes (`docs/internals/overload.md`). That depends on its operation, and not on its transport.
//!
//! Invariant: every route is named here. Tests walk those of gRPC and REST, and the compiler checks those of etcd.

use axum::extract::Request;
use axum::http::{Method as HttpMethod, Uri, header};
use bytes::Bytes;
use prost::Message as _;
use rangedb_etcd::encoding::{Method, next_field};
use rangedb_gateway_core::admission::{CallQueue, CountedCall, OpenCalls};
use rangedb_proto::v1::{PutRequest, RequestContext};
use std::sync::Arc;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CallKind {
    Read,
    Write,
    /// Passes both queues, on behalf of the later steps of its transaction.
    Begin,
    Commit,
    /// Administers, waits for other callers, keeps or releases something, or holds a list of calls, which queue one by one.
    #[default]
    Unqueued,
}

/// What happens to a call that cannot start at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Treatment {
    /// It waits, and may be refused.
    NewWork,
    /// It waits, and is never refused: that would waste the earlier steps of its transaction.
    LaterStep,
    /// It starts anyway, because a lock expires without it.
    Renewal,
}

impl Treatment {
    pub(super) fn of_read(context: Option<&RequestContext>) -> Self {
        let is_later = context.is_some_and(|it| !it.transaction.is_empty() || it.at_version != 0);
        if is_later { Self::LaterStep } else { Self::NewWork }
    }

    pub(super) const fn of_put(put: &PutRequest) -> Self {
        if put.keep_value && put.condition.is_some() { Self::Renewal } else { Self::NewWork }
    }
}

impl CallKind {
    /// `None` if there is no such call.
    pub fn of_grpc(path: &str) -> Option<Self> {
        Some(match path.strip_prefix("/rangedb.v1.")?.split_once('/')? {
            ("KeyValue", "Get" | "BatchGet" | "Range") | ("Queries", "Query" | "Execute") => {
                Self::Read
            }
            (
                "KeyValue",
                "Put" | "Delete" | "Increment" | "DeleteRange" | "Batch" | "Conditional",
            ) => Self::Write,
            ("Transactions", "Begin" | "BeginAgain") => Self::Begin,
            ("Transactions", "Commit") => Self::Commit,
            ("KeyValue", "Watch" | "Share" | "Pipeline" | "CommitStatus")
            | ("Transactions", "Acquire" | "TakeSnapshot" | "Renew" | "Rollback")
            | ("Admin" | "Auth" | "Backups" | "Diagnostics" | "Locations", _)
            | ("Replication" | "ReplicationSource", _) => Self::Unqueued,
            _ => return None,
        })
    }

    /// `None` if there is no such route.
    pub fn of_rest(method: &HttpMethod, path: &str) -> Option<Self> {
        Some(match (method.as_str(), path.split('/').nth(1)?, path) {
            ("GET" | "HEAD", "keys", _) | ("POST", _, "/query") => Self::Read,
            ("PUT" | "PATCH" | "DELETE", "keys", _)
            | ("POST", "increment", _)
            | ("POST", _, "/batch") => Self::Write,
            ("POST", _, "/transactions") => Self::Begin,
            ("POST", _, "/transactions/commit") => Self::Commit,
            (_, "auth" | "console", _)
            | (_, _, "/transactions/rollback" | "/share" | "/watch" | "/openapi.json") => {
                Self::Unqueued
            }
            _ => return None,
        })
    }

    pub fn of_etcd(method: Method) -> Self {
        use Method::*;
        match method {
            Range | LeaseTimeToLive | LeaseLeases | Leader => Self::Read,
            Put | DeleteRange | Txn | LeaseGrant | Proclaim => Self::Write,
            Watch | Observe | Lock | Campaign => Self::Unqueued,
            LeaseKeepAlive | LeaseRevoke | Unlock | Resign => Self::Unqueued,
            Compact | MemberList | Status | Alarm | HashKV | Defragment | Snapshot => {
                Self::Unqueued
            }
            Authenticate | AuthStatus | AuthEnable | AuthDisable | UserAdd | UserGet | UserList
            | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole | RoleAdd
            | RoleGet | RoleList | RoleDelete | RoleGrantPermission | RoleRevokePermission => {
                Self::Unqueued
            }
        }
    }

    /// The queues that the call passes, in this order.
    pub(super) fn queues(self, calls: &OpenCalls) -> [Option<&Arc<CallQueue>>; 2] {
        [
            matches!(self, Self::Read | Self::Begin).then_some(&calls.reads),
            matches!(self, Self::Write | Self::Begin | Self::Commit).then_some(&calls.writes),
        ]
    }

    /// What a call keeps of its place in a queue. A Begin keeps it only under overload, where that limits how many
    /// transactions begin before the Commit of the first one arrives.
    pub(super) fn keep_place(self, place: CountedCall, queue: &CallQueue) -> CountedCall {
        if self == Self::Begin && !queue.is_overloaded() { CountedCall::default() } else { place }
    }

    /// `message` is that of a gRPC call, without its prefix. REST has no token in its reads, so every read at a given
    /// version counts as a later step.
    pub(super) fn treatment(self, request: &Request, message: Option<Bytes>) -> Treatment {
        let call = request.uri().path().strip_prefix("/rangedb.v1.").zip(message);
        let has_condition = || request.headers().contains_key(header::IF_MATCH);
        let has_version = || parameter(request.uri(), "at").is_some_and(|it| it != "0");
        match (self, call) {
            (Self::Commit, _) => Treatment::LaterStep,
            (Self::Read, Some((call, message))) => {
                Treatment::of_read(context_of(call, message).as_ref())
            }
            (Self::Read, None) if has_version() => Treatment::LaterStep,
            (Self::Read, None) => Treatment::NewWork,
            (Self::Write, Some(("KeyValue/Put", message))) => {
                Treatment::of_put(&PutRequest::decode(message).unwrap_or_default())
            }
            _ if request.method() == HttpMethod::PATCH && has_condition() => Treatment::Renewal,
            _ => Treatment::NewWork,
        }
    }
}

/// Decodes only the context of a read, because its lists have not been checked yet.
fn context_of(call: &str, message: Bytes) -> Option<RequestContext> {
    let numbers: &[u32] = match call {
        "KeyValue/Range" => &[6],
        "Queries/Query" => &[3],
        "Queries/Execute" => &[1, 3],
        _ => &[2],
    };
    let context =
        numbers.iter().try_fold(message, |outer, number| fields(outer, *number).next())?;
    RequestContext::decode(context).ok()
}

fn fields(mut message: Bytes, number: u32) -> impl Iterator<Item = Bytes> {
    let all = std::iter::from_fn(move || next_field(&mut message));
    all.filter_map(move |(found, content)| (found == number).then_some(content))
}

/// A parameter of a request whose route has not checked its query yet.
pub(super) fn parameter<'a>(uri: &'a Uri, name: &str) -> Option<&'a str> {
    uri.query()?.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::Treatment::{LaterStep, NewWork, Renewal};
    use super::*;
    use axum::body::Body;
    use rangedb_proto::v1::{
        BatchGetRequest, ExecuteRequest, GetRequest, QueryRequest, RangeRequest,
    };

    #[test]
    fn every_call_of_grpc_has_a_kind() {
        let text = |message: &Bytes, number| {
            String::from_utf8(fields(message.clone(), number).next().unwrap().to_vec()).unwrap()
        };
        let mut calls = 0;
        // The numbers are those of descriptor.proto.
        let files = fields(Bytes::from_static(rangedb_proto::v1::FILE_DESCRIPTOR_SET), 1);
        for service in
            files.filter(|file| text(file, 2) == "rangedb.v1").flat_map(|it| fields(it, 6))
        {
            for method in fields(service.clone(), 2) {
                let path = format!("/rangedb.v1.{}/{}", text(&service, 1), text(&method, 1));
                assert!(CallKind::of_grpc(&path).is_some(), "choose the queue of {path}");
                calls += 1;
            }
        }
        assert!(calls > 90, "{calls}");
        assert_eq!(CallKind::of_grpc("/rangedb.v1.KeyValue/New"), None);
    }

    fn of_grpc(call: &str, message: &impl prost::Message) -> Treatment {
        let path = format!("/rangedb.v1.{call}");
        let request = Request::post(&path).body(Body::empty()).unwrap();
        CallKind::of_grpc(&path).unwrap().treatment(&request, Some(message.encode_to_vec().into()))
    }

    #[test]
    fn the_reads_of_a_transaction_are_later_steps() {
        let plain = RequestContext { session_version: 7, ..Default::default() };
        let with_token = RequestContext { transaction: "token".into(), ..Default::default() };
        let with_version = RequestContext { at_version: 7, ..Default::default() };
        for (context, expected) in
            [(plain, NewWork), (with_token, LaterStep), (with_version, LaterStep)]
        {
            let context = || Some(context.clone());
            let query =
                QueryRequest { sql: "SELECT".into(), context: context(), ..Default::default() };
            let found = [
                of_grpc("KeyValue/Get", &GetRequest { key: "a".into(), context: context() }),
                of_grpc(
                    "KeyValue/BatchGet",
                    &BatchGetRequest { keys: vec!["a".into()], context: context() },
                ),
                of_grpc(
                    "KeyValue/Range",
                    &RangeRequest { limit: 1, context: context(), ..Default::default() },
                ),
                of_grpc("Queries/Query", &query),
                of_grpc("Queries/Execute", &ExecuteRequest { query: Some(query), cursor: None }),
            ];
            assert_eq!(found, [expected; 5]);
        }
    }

    #[test]
    fn rest_has_later_steps_and_renewals_too() {
        for (method, uri, expected) in [
            ("GET", "/keys/a?encoding=x&at=7", LaterStep),
            ("GET", "/keys?at=0&attic=7", NewWork),
            ("POST", "/transactions", NewWork),
            ("POST", "/transactions/commit", LaterStep),
            ("PUT", "/keys/a?at=7", NewWork),
            ("PATCH", "/keys/a?ttl=1s", Renewal),
        ] {
            let request =
                Request::builder().method(method).uri(uri).header(header::IF_MATCH, "\"1\"");
            let request = request.body(Body::empty()).unwrap();
            let kind = CallKind::of_rest(request.method(), request.uri().path()).unwrap();
            assert_eq!(kind.treatment(&request, None), expected, "{method} {uri}");
        }
    }
}
