//! Requests just past each limit of `docs/reference/limits.md`, and large wrong ones, at a gateway with little memory.
//! Each is refused by a short error.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::stream;
use prost::Message;
use rangedb_client::proto as v1;
use rangedb_proto::codec::PIPELINE_OPERATIONS_MAX;
use rangedb_proto::v1::transaction_write::WriteOp;
use rangedb_tests::http::HttpClient;
use rangedb_tests::processes::MEMORY_LIMIT_BYTES;
use rangedb_tests::secured::Caller;
use rangedb_tests::{ProcessCluster, Topology, usage};
use rangedb_types::limits::{
    BATCH_BYTES_MAX, BATCH_GET_KEYS_MAX, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, VALUE_BYTES_MAX,
};
use serde_json::json;
use std::time::Duration;
use tonic::{Code, Status};

const ERROR_BYTES_MAX: usize = 4 << 10;
const TTL_MS_MAX: u64 = 10 * 366 * 86_400_000;
const LIMIT: Duration = Duration::from_secs(120);

/// Sends requests as the administrator, and collects what is wrong with their answers.
struct Checker {
    client: HttpClient,
    address: String,
    authorization: String,
    caller: Caller,
    wrong: Vec<String>,
}

impl Checker {
    async fn rest(&mut self, request: &str, header: Option<(&str, &str)>, body: &str, status: u16) {
        let mut headers =
            vec![("Authorization", &*self.authorization), ("Content-Type", "application/json")];
        headers.extend(header);
        let sent = self.client.send(&self.address, request, &headers, body.as_bytes()).await;
        let checked = sent.and_then(|response| {
            let bytes = response.head.len() + response.body.len();
            let start = String::from_utf8_lossy(&response.body[..response.body.len().min(200)]);
            ensure!(response.status == status, "{} instead of {status}: {start}", response.status);
            ensure!(bytes < ERROR_BYTES_MAX, "an error of {bytes} bytes: {start}");
            Ok(())
        });
        let place = format!("{request:.60} {:?} {body:.60}", header.map(|(name, _)| name));
        self.wrong.extend(checked.err().map(|error| format!("{place}: {error:#}")));
    }

    async fn grpc(&mut self, method: &str, message: impl Message, code: Code) {
        let (path, bytes) = (format!("rangedb.v1.{method}"), message.encoded_len());
        let answer = self.caller.attempt_within(&path, message.encode_to_vec().into(), LIMIT).await;
        let checked = check_status(answer, code);
        self.wrong.extend(checked.err().map(|error| format!("{method} of {bytes} bytes: {error}")));
    }
}

fn check_status<T>(answer: Result<T, Status>, code: Code) -> Result<()> {
    let Err(status) = answer else { bail!("it was accepted") };
    ensure!(status.code() == code, "{:?}: {:.200}", status.code(), status.message());
    let sent = status.into_http::<()>();
    let bytes: usize = sent.headers().values().map(|value| value.len()).sum();
    ensure!(bytes < ERROR_BYTES_MAX, "an error of {bytes} bytes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_past_a_limit_is_refused_by_a_short_error() -> Result<()> {
    let topology =
        Topology { placement: 1, nodes: 1, gateways: 1, secure: true, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let mut checker = Checker {
        client: cluster.secured()?.https()?.with_timeout(LIMIT),
        address: cluster.gateways[0].http.clone(),
        authorization: format!("Bearer {}", cluster.secured()?.admin_key()),
        caller: cluster.caller(0).await?,
        wrong: Vec::new(),
    };
    wrong_strings(&mut checker).await;
    long_heads(&mut checker).await;
    limits_of_rest(&mut checker).await;
    limits_of_keys(&mut checker).await;
    limits_of_transactions(&mut checker).await?;
    limits_of_administration(&mut checker).await;
    let peak = usage::peak_resident_bytes(cluster.gateways[0].child()?.id())?;
    ensure!(checker.wrong.is_empty(), "{}", checker.wrong.join("\n"));
    ensure!(peak < MEMORY_LIMIT_BYTES / 2, "the gateway has used {peak} bytes");
    cluster.finish(&[]).await
}

/// An error of serde writes this character as six, and JSON then doubles the backslash.
fn wrong_string(length: usize) -> String {
    format!("\"{}\"", "\u{7f}".repeat(length))
}

async fn wrong_strings(checker: &mut Checker) {
    let huge = format!("{{\"writes\":{}}}", wrong_string(20 << 20));
    checker.rest("POST /batch", None, &huge, 400).await;
    for (request, body) in [
        ("POST /batch", "@"),
        ("POST /batch", "{@:1}"),
        ("POST /batch", r#"{"writes":[@]}"#),
        ("POST /batch", r#"{"writes":[{"op":@}]}"#),
        ("POST /batch", r#"{"writes":[{"op":"put","ttl_ms":@}]}"#),
        ("POST /batch", r#"{"writes":[{"op":"delete","key_base64":@}]}"#),
        ("POST /batch", r#"{"writes":[{"op":"delete","key":@},{"op":"delete","key":@}]}"#),
        ("POST /batch", r#"{"conditions":[{"key":"a","exists":@}]}"#),
        ("POST /batch", r#"{"conditions":[{"key":"a","version":@}]}"#),
        ("POST /transactions", r#"{"isolation":@}"#),
        ("POST /transactions/commit", r#"{"token":@}"#),
        ("POST /transactions/commit", r#"{"token":"","reads":[{@:1}]}"#),
        ("POST /transactions/rollback", "{@:1}"),
        ("POST /auth/login", r#"{"lifetime_seconds":@}"#),
        ("PUT /auth/roles/a", r#"{"grants":[@]}"#),
    ] {
        checker.rest(request, None, &body.replace('@', &wrong_string(8000)), 400).await;
    }
    let roles = format!("{{\"roles\":[{}]}}", wrong_string(8000));
    checker.rest("POST /auth/api-keys", None, &roles, 404).await;
}

async fn long_heads(checker: &mut Checker) {
    let (encoded, plain) = ("%01".repeat(10_000), "x".repeat(30_000));
    for (request, status) in [
        ("GET /@", 404),
        ("GET /keys/@", 400),
        ("GET /keys?@=1", 400),
        ("GET /keys?cursor=@", 400),
        ("GET /keys?prefix=@", 400),
        ("PUT /keys/a?ttl=@", 400),
        ("GET /watch?kinds=@", 400),
        ("PUT /auth/users/@", 400),
        ("DELETE /auth/users/@", 404),
        ("DELETE /auth/roles/@", 404),
        ("DELETE /auth/api-keys/@", 404),
        ("PUT /log?@=1", 403),
    ] {
        checker.rest(&request.replace('@', &encoded), None, "", status).await;
    }
    for (name, status) in [
        ("If-Match", 400),
        ("If-None-Match", 400),
        ("Timeout-Ms", 400),
        ("Content-Encoding", 415),
        ("Origin", 403),
    ] {
        checker.rest("PUT /keys/a", Some((name, &plain)), "", status).await;
    }
    checker.rest("GET /keys/a", Some(("Cookie", &"x".repeat(64 << 10))), "", 431).await;
}

async fn limits_of_rest(checker: &mut Checker) {
    let (key, value) = ("k".repeat(KEY_BYTES_MAX + 1), "v".repeat(VALUE_BYTES_MAX + 1));
    checker.rest(&format!("PUT /keys/{key}"), None, "", 400).await;
    checker.rest("PUT /keys/a", None, &value, 413).await;
    checker.rest(&format!("PUT /keys/a?ttl={}ms", TTL_MS_MAX + 1), None, "", 400).await;
    checker.rest("POST /batch", None, &" ".repeat(MESSAGE_BYTES_MAX + 1), 413).await;
    checker.rest("POST /auth/login", None, &" ".repeat((16 << 10) + 1), 413).await;
    checker.rest("POST /transactions", None, r#"{"timeout_ms":600001}"#, 400).await;
    for (request, body) in [
        ("PUT /auth/users/a", json!({ "roles": vec!["reader"; 21] })),
        ("PUT /auth/roles/a", json!({ "grants": vec!["read:a"; 101] })),
        ("PUT /auth/roles/a", json!({ "grants": ["write:"] })),
        ("POST /auth/api-keys", json!({ "roles": ["reader"], "description": "d".repeat(201) })),
    ] {
        checker.rest(request, None, &body.to_string(), 400).await;
    }
    let deletes = |count| -> Vec<_> {
        (0..count).map(|key: usize| json!({ "op": "delete", "key": key.to_string() })).collect()
    };
    for body in [
        json!({ "writes": [{ "op": "delete", "key": key }] }),
        json!({ "writes": [{ "op": "put", "key": "a", "value": value }] }),
        json!({ "writes": [{ "op": "put", "key": "a", "value": "", "ttl_ms": TTL_MS_MAX + 1 }] }),
        json!({ "writes": deletes(10_001) }),
        json!({ "conditions": [{ "key": "a", "exists": true }], "then": deletes(10_000) }),
    ] {
        checker.rest("POST /batch", None, &body.to_string(), 400).await;
    }
}

fn filled(length: usize) -> Bytes {
    vec![0xff; length].into()
}

fn write(key: impl Into<Bytes>, value: Bytes) -> v1::TransactionWrite {
    v1::TransactionWrite { key: key.into(), write_op: Some(WriteOp::Put(value)), ttl_ms: 0 }
}

async fn limits_of_keys(checker: &mut Checker) {
    let put = v1::PutRequest { key: "a".into(), ..Default::default() };
    for (put, code) in [
        (v1::PutRequest { key: filled(KEY_BYTES_MAX + 1), ..put.clone() }, Code::InvalidArgument),
        (
            v1::PutRequest { value: filled(VALUE_BYTES_MAX + 1), ..put.clone() },
            Code::InvalidArgument,
        ),
        (v1::PutRequest { ttl_ms: TTL_MS_MAX + 1, ..put.clone() }, Code::InvalidArgument),
        (v1::PutRequest { value: filled(MESSAGE_BYTES_MAX), ..put }, Code::ResourceExhausted),
    ] {
        checker.grpc("KeyValue/Put", put, code).await;
    }
    let range = v1::RangeRequest { start: filled(KEY_BYTES_MAX + 2), ..Default::default() };
    checker.grpc("KeyValue/Range", range, Code::InvalidArgument).await;
    let keys = vec![filled(1); BATCH_GET_KEYS_MAX + 1];
    let get = v1::BatchGetRequest { keys, context: None };
    checker.grpc("KeyValue/BatchGet", get, Code::InvalidArgument).await;
    let conditions = vec![v1::KeyCondition::default(); BATCH_GET_KEYS_MAX + 1];
    let conditional = v1::ConditionalRequest { conditions, ..Default::default() };
    checker.grpc("KeyValue/Conditional", conditional, Code::InvalidArgument).await;
    let twice = v1::BatchRequest { writes: vec![write(filled(KEY_BYTES_MAX), filled(1)); 2] };
    checker.grpc("KeyValue/Batch", twice, Code::InvalidArgument).await;
    let operations = vec![v1::PipelineOperation::default(); PIPELINE_OPERATIONS_MAX + 1];
    let pipeline = v1::PipelineRequest { operations };
    checker.grpc("KeyValue/Pipeline", pipeline, Code::InvalidArgument).await;
}

async fn limits_of_transactions(checker: &mut Checker) -> Result<()> {
    let long = v1::BeginRequest { timeout_ms: 600_001, ..Default::default() };
    checker.grpc("Transactions/Begin", long, Code::InvalidArgument).await;
    let caller = checker.caller.clone();
    let begin = async |pessimistic| {
        let request = caller.request(v1::BeginRequest { pessimistic, ..Default::default() });
        anyhow::Ok(caller.transactions().begin(request).await?.into_inner().token)
    };
    let writes = vec![write(filled(1_501), filled(1))];
    let acquire = v1::AcquireRequest { token: begin(true).await?, writes, read: false };
    checker.grpc("Transactions/Acquire", acquire, Code::InvalidArgument).await;

    // The values alone are as large as the limit.
    let (token, value) = (begin(false).await?, filled(VALUE_BYTES_MAX));
    let messages = (0..BATCH_BYTES_MAX / VALUE_BYTES_MAX).map(move |key| v1::CommitRequest {
        token: token.clone(),
        writes: vec![write(key.to_string(), value.clone())],
        ..Default::default()
    });
    let mut commit = caller.request(stream::iter(messages));
    commit.set_timeout(LIMIT);
    check_status(caller.transactions().commit(commit).await, Code::OutOfRange).context("a commit")
}

async fn limits_of_administration(checker: &mut Checker) {
    let keyspace = v1::Keyspace { prefix: "a".into(), ..Default::default() };
    for keyspace in [
        v1::Keyspace { bytes_max: (1 << 20) - 1, ..keyspace.clone() },
        v1::Keyspace { ttl_default_ms: 999, ..keyspace.clone() },
        v1::Keyspace { ttl_default_ms: TTL_MS_MAX + 1, ..keyspace.clone() },
        v1::Keyspace { prefix: filled(KEY_BYTES_MAX + 1), bytes_max: 1 << 20, ..keyspace },
    ] {
        let set = v1::SetKeyspaceRequest {
            keyspace: Some(keyspace),
            replace: false,
            remove_history: false,
        };
        checker.grpc("Admin/SetKeyspace", set, Code::InvalidArgument).await;
    }
    let name = "é".repeat(50_000);
    let role = v1::PutRoleRequest { name: name.clone(), ..Default::default() };
    checker.grpc("Auth/PutRole", role, Code::InvalidArgument).await;
    checker.grpc("Auth/DeleteUser", v1::DeleteUserRequest { name }, Code::NotFound).await;
}
