//! `/transactions`: optimistic transactions. Their state is in the token, which the client holds.
//!
//! Their reads are those of `/keys` with the transaction's id as `at`.

use super::call::Call;
use super::json::invalid_member;
use super::problem::Problem;
use super::{Rest, answer, body};
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use rangedb_gateway_core::errors::Failure;
use rangedb_json::schema::Member::{May, Set};
use rangedb_json::schema::{BASE64_PATTERN, Choice, KEY, restrict};
use rangedb_json::{
    VersionJson, VersionNumber, WriteJson, decode_base64, encode_base64, one_of, required_key,
};
use rangedb_proto::internal::gateway::transactions_server::Transactions as _;
use rangedb_proto::v1::{
    BeginAgainRequest, BeginRequest, BeginResponse, CommitRequest, Isolation, ReadSpan,
    RollbackRequest, TransactionReads,
};
use rangedb_types::key::{next_key, prefix_end};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;
use utoipa::ToSchema;

const RESERVED_SPANS_MAX: usize = 10_000;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Begin)]
pub struct BeginJson {
    #[schema(inline)]
    isolation: Option<IsolationJson>,
    /// The time until the commit; 60 s by default.
    #[schema(maximum = 600000)]
    timeout_ms: Option<u64>,
    /// For a transaction that is run again: the newest `retry_token` of its conflicts.
    retry_token: Option<String>,
    /// Without a `retry_token`: how many attempts have ended in a conflict.
    #[schema(maximum = 65535)]
    lost_attempts: Option<u16>,
    /// Without a `retry_token`: what the last attempt has read and written, which the gateway may reserve.
    #[schema(max_items = 10000)]
    reserve: Option<Vec<ReadJson>>,
}

/// `serializable` by default.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Isolation)]
pub enum IsolationJson {
    ReadCommitted,
    Snapshot,
    Serializable,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Begun)]
pub struct BegunJson {
    token: String,
    /// Also the version of the transaction's snapshot.
    id: VersionNumber,
    /// Present if other writers wait for the transaction. Commit it even if it has no writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    reserved: Option<bool>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Commit)]
pub struct CommitJson {
    token: String,
    /// Each key at most once.
    writes: Option<Vec<WriteJson>>,
    /// All that the transaction has read; required for serializable ones.
    reads: Option<Vec<ReadJson>>,
    /// True if the transaction was certainly not committed before.
    first_attempt: Option<bool>,
}

/// What a transaction has read: a key, all keys with a prefix, or those from `start` to `end`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Read)]
struct ReadJson {
    key: Option<String>,
    key_base64: Option<String>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Rollback)]
pub struct RollbackJson {
    token: String,
    /// The smallest key that the commit writes.
    key: Option<String>,
    key_base64: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Done)]
struct DoneJson {}

const READ: Choice = &[
    &[Set("key")],
    &[Set("key_base64")],
    &[Set("prefix")],
    &[Set("prefix_base64")],
    &[Set("start"), May("end")],
    &[Set("start"), Set("end_base64")],
    &[Set("start_base64"), May("end")],
    &[Set("start_base64"), Set("end_base64")],
    &[Set("end")],
    &[Set("end_base64")],
];

/// Adds the forms of these documents to their derived schemas.
pub fn refine(schemas: &mut Value) {
    restrict(&mut schemas["Commit"], &[]);
    restrict(&mut schemas["Read"], &[READ]);
    restrict(&mut schemas["Rollback"], &[KEY]);
    for name in ["Begun", "Commit", "Rollback"] {
        schemas[name]["properties"]["token"]["pattern"] = json!(BASE64_PATTERN);
    }
    schemas["Begin"]["properties"]["retry_token"]["pattern"] = json!(BASE64_PATTERN);
}

impl From<IsolationJson> for Isolation {
    fn from(isolation: IsolationJson) -> Self {
        match isolation {
            IsolationJson::ReadCommitted => Self::ReadCommitted,
            IsolationJson::Snapshot => Self::Snapshot,
            IsolationJson::Serializable => Self::Serializable,
        }
    }
}

impl From<&BeginResponse> for BegunJson {
    fn from(begun: &BeginResponse) -> Self {
        let (token, reserved) = (encode_base64(&begun.token), begun.reserved.then_some(true));
        Self { token, id: VersionNumber(begun.id), reserved }
    }
}

impl CommitJson {
    pub fn into_request(self) -> Result<CommitRequest, Failure> {
        let writes = self.writes.into_iter().flatten();
        let writes = writes.map(|it| it.into_write().map_err(invalid_member));
        Ok(CommitRequest {
            token: decode_base64("token", &self.token).map_err(invalid_member)?,
            writes: writes.collect::<Result<_, _>>()?,
            reads: self.reads.map(reads).transpose()?,
            first_attempt: self.first_attempt.unwrap_or_default(),
        })
    }
}

impl RollbackJson {
    pub fn into_request(self) -> Result<RollbackRequest, Failure> {
        Ok(RollbackRequest {
            token: decode_base64("token", &self.token).map_err(invalid_member)?,
            key: required_key(self.key, self.key_base64).map_err(invalid_member)?,
        })
    }
}

/// Begins a transaction. Read with its id as `at`. It leaves nothing behind if it is never committed.
#[utoipa::path(post, path = "/transactions", request_body = BeginJson,
    responses((status = 200, description = "The transaction", body = BegunJson)))]
pub async fn begin(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let wanted: BeginJson = body::receive_json(&call, body, &rest.memory).await?;
    let isolation = wanted.isolation.map_or(Isolation::Serializable, Isolation::from).into();
    let timeout_ms = wanted.timeout_ms.unwrap_or_default();
    let reserve = spans_to_reserve(wanted.reserve.unwrap_or_default())?;
    let retry_token = decode_base64("retry_token", &wanted.retry_token.unwrap_or_default())
        .map_err(invalid_member)?;
    let begun = if reserve.is_empty() || !retry_token.is_empty() {
        let message =
            BeginRequest { isolation, timeout_ms, retry_token, ..BeginRequest::default() };
        rest.key_value.begin(call.request(message)).await?.into_inner()
    } else {
        let lost_attempts = wanted.lost_attempts.unwrap_or_default().into();
        let message = BeginAgainRequest { isolation, timeout_ms, lost_attempts, reserve };
        let begun = rest.key_value.begin_again(call.request(message)).await?.into_inner();
        BeginResponse { token: begun.token, id: begun.id, reserved: begun.reserved }
    };
    Ok(answer::short(&BegunJson::from(&begun)))
}

/// Commits all writes, or none. Repeated with the same body, it returns the result of the first attempt.
#[utoipa::path(post, path = "/transactions/commit", request_body = CommitJson,
    responses(
        (status = 200, description = "The version of the writes", body = VersionJson),
        (status = 409, description = "A conflict with another transaction, the timeout is over, or an increment is refused"),
    ))]
pub async fn commit(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let wanted: CommitJson = body::receive_json(&call, body, &rest.memory).await?;
    let message = wanted.into_request()?;
    let done = rest.key_value.commit_message(call.request(message)).await?.into_inner();
    Ok(answer::short(&VersionJson::new(done.version)))
}

/// Prevents that a commit with an unknown outcome takes effect later.
#[utoipa::path(post, path = "/transactions/rollback", operation_id = "rollback", request_body = RollbackJson,
    responses(
        (status = 200, description = "The transaction will never be committed", body = DoneJson),
        (status = 409, description = "It is committed"),
    ))]
pub async fn roll_back(
    State(rest): State<Arc<Rest>>,
    request: Request,
) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let wanted: RollbackJson = body::receive_json(&call, body, &rest.memory).await?;
    let message = wanted.into_request()?;
    rest.key_value.rollback(call.request(message)).await?;
    Ok(answer::short(&DoneJson {}))
}

fn spans_to_reserve(list: Vec<ReadJson>) -> Result<Vec<ReadSpan>, Failure> {
    if list.len() > RESERVED_SPANS_MAX {
        let message = format!("name at most {RESERVED_SPANS_MAX} keys and spans");
        return Err(Failure::invalid("reserve", message));
    }
    let TransactionReads { keys, spans } = reads(list)?;
    let keys = keys.into_iter().map(|key| ReadSpan { end: next_key(&key).into(), start: key });
    Ok(keys.chain(spans).collect())
}

fn reads(list: Vec<ReadJson>) -> Result<TransactionReads, Failure> {
    let mut reads = TransactionReads::default();
    for read in list {
        let key = one_of("key", read.key, read.key_base64).map_err(invalid_member)?;
        let prefix = one_of("prefix", read.prefix, read.prefix_base64).map_err(invalid_member)?;
        let start = one_of("start", read.start, read.start_base64).map_err(invalid_member)?;
        let end = one_of("end", read.end, read.end_base64).map_err(invalid_member)?;
        match (key, prefix, start, end) {
            (Some(key), None, None, None) => reads.keys.push(key),
            (None, Some(prefix), None, None) => {
                let end = Bytes::from(prefix_end(&prefix));
                reads.spans.push(ReadSpan { start: prefix, end });
            }
            (None, None, start, end) if start.is_some() || end.is_some() => {
                let (start, end) = (start.unwrap_or_default(), end.unwrap_or_default());
                reads.spans.push(ReadSpan { start, end });
            }
            _ => {
                let message = "a read is a `key`, a `prefix`, or a `start` and an `end`";
                return Err(Failure::invalid("reads", message));
            }
        }
    }
    Ok(reads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_keys_and_spans() {
        let parse = |text: &str| reads(serde_json::from_str(text).unwrap());
        let all =
            r#"[{"key":"k"},{"prefix":"a/"},{"start":"b","end_base64":"/w=="},{"start":"c"}]"#;
        let found = parse(all).unwrap();
        let span = |start: &'static [u8], end: &'static [u8]| ReadSpan {
            start: Bytes::from_static(start),
            end: Bytes::from_static(end),
        };
        assert_eq!(found.keys, ["k"]);
        assert_eq!(found.spans, [span(b"a/", b"a0"), span(b"b", b"\xff"), span(b"c", b"")]);
        for text in ["[{}]", r#"[{"key":"k","prefix":"p"}]"#, r#"[{"prefix":"p","end":"q"}]"#] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
