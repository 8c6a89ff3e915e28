//! Requests whose keys are permitted only in part: they are refused as a whole, and change nothing.

use super::users::{ensure_denied, limited};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::stream;
use rangedb_client::proto::conditional_operation::Operation as Conditioned;
use rangedb_client::proto::key_condition::{Predicate, Present};
use rangedb_client::proto::pipeline_operation::Operation;
use rangedb_client::proto::pipeline_result;
use rangedb_client::proto::transaction_write::{Check, DeleteRange, WriteOp};
use rangedb_client::proto::{
    AcquireRequest, BatchGetRequest, BatchRequest, BeginRequest, CommitRequest,
    ConditionalOperation, ConditionalRequest, DeleteRangeRequest, GetRequest, IncrementRequest,
    KeyCondition, PipelineOperation, PipelineRequest, PutRequest, RangeRequest, ReadSpan,
    TransactionReads, TransactionWrite, WatchRequest,
};
use rangedb_tests::ProcessCluster;
use rangedb_tests::secured::Caller;
use std::collections::HashMap;
use tonic::{Code, Status};

/// The start, the end, and whether the caller may use the span.
type Span = (&'static [u8], &'static [u8], bool);

/// Roles with one prefix each, and spans around its edges.
const SPANS: [(&str, &[u8], &[Span]); 3] = [
    (
        "spans-of-a",
        b"a/",
        &[
            (b"a/", b"a0", true),
            (b"a/1", b"a/2", true),
            (b"a/", b"", false),
            (b"a/", b"a0\0", false),
            (b"a/", b"b", false),
            (b"a", b"a0", false),
            (b"", b"a0", false),
            (b"", b"", false),
        ],
    ),
    (
        "spans-of-b-ff",
        b"b\xff",
        &[
            (b"b\xff", b"c", true),
            (b"b\xff\xff", b"b\xff\xff\xff", true),
            (b"b\xff", b"c\0", false),
            (b"b\xff", b"", false),
            (b"b\xfe", b"c", false),
        ],
    ),
    (
        "spans-of-ff",
        b"\xff\xff",
        &[
            (b"\xff\xff", b"", true),
            (b"\xff\xff", b"\xff\xff\xff", true),
            (b"\xff", b"", false),
            (b"\xff\xfe", b"\xff\xff\x01", false),
        ],
    ),
];
/// Keys just outside the prefixes.
const OUTSIDE: [&[u8]; 6] = [b"a", b"a.", b"a0", b"b\xfe", b"c", b"\xff\xfe"];

async fn put(caller: &Caller, key: &'static [u8], value: &'static str) -> Result<(), Status> {
    let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
    caller.key_value().put(caller.request(request)).await.map(drop)
}

async fn value(caller: &Caller, key: &'static [u8]) -> Result<Bytes> {
    let request = GetRequest { key: key.into(), context: None };
    let found = caller.key_value().get(caller.request(request)).await?.into_inner();
    ensure!(found.found, "`{}` is gone", key.escape_ascii());
    Ok(found.value)
}

async fn read_range(caller: &Caller, request: RangeRequest) -> Result<(), Status> {
    let mut pages = caller.key_value().range(caller.request(request)).await?.into_inner();
    while pages.message().await?.is_some() {}
    Ok(())
}

/// Reads, watches and deletes spans that end at, before and beyond the edge of a prefix.
pub async fn spans(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    for key in OUTSIDE {
        put(&admin, key, "kept").await?;
    }
    for (role, prefix, spans) in SPANS {
        let caller = limited(&admin, role, &[("write", prefix)]).await?;
        for &(start, end, is_permitted) in spans {
            let (start, end) = (Bytes::from_static(start), Bytes::from_static(end));
            let what = |call: &str| {
                format!("{role}: {call} [{}, {})", start.escape_ascii(), end.escape_ascii())
            };
            let range =
                RangeRequest { start: start.clone(), end: end.clone(), ..RangeRequest::default() };
            let reverse = RangeRequest { reverse: true, limit: 1, ..range.clone() };
            let delete = DeleteRangeRequest {
                start: start.clone(),
                end: end.clone(),
                context: None,
                from_first_key: start.is_empty(),
                to_last_key: end.is_empty(),
            };
            let deleted = caller.key_value().delete_range(caller.request(delete)).await.map(drop);
            let watch =
                WatchRequest { start: start.clone(), end: end.clone(), ..WatchRequest::default() };
            for (call, result) in [
                ("watch", caller.key_value().watch(caller.request(watch)).await.map(drop)),
                ("range", read_range(&caller, range).await),
                ("reverse range", read_range(&caller, reverse).await),
                ("delete", deleted),
            ] {
                if is_permitted {
                    result.with_context(|| what(call))?;
                } else {
                    ensure_denied(&what(call), result)?;
                }
            }
        }
    }
    for key in OUTSIDE {
        value(&admin, key).await?;
    }
    Ok(())
}

const OWN: &[u8] = b"own/1";
const FOREIGN: &[u8] = b"foreign/1";

fn write(key: &'static [u8]) -> TransactionWrite {
    TransactionWrite { key: key.into(), write_op: Some(WriteOp::Put("changed".into())), ttl_ms: 0 }
}

/// Hides a forbidden key beside permitted ones, in every call that has several keys. Each call must be refused, and
/// change nothing.
pub async fn mixed_keys(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    put(&admin, OWN, "old").await?;
    put(&admin, FOREIGN, "old").await?;
    let caller = limited(&admin, "mixed", &[("write", b"own/")]).await?;
    let keys = vec![Bytes::from_static(OWN), Bytes::from_static(FOREIGN)];
    let get = BatchGetRequest { keys, context: None };
    ensure_denied("BatchGet", caller.key_value().batch_get(caller.request(get)).await)?;
    let check = TransactionWrite { write_op: Some(WriteOp::Check(Check {})), ..write(FOREIGN) };
    let write_op =
        Some(WriteOp::DeleteRange(DeleteRange { end: "p".into(), ..Default::default() }));
    let beyond_own = vec![TransactionWrite { write_op, ..write(OWN) }];
    for writes in [vec![write(OWN), write(FOREIGN)], vec![write(OWN), check], beyond_own] {
        let batch = BatchRequest { writes };
        ensure_denied("Batch", caller.key_value().batch(caller.request(batch)).await)?;
    }
    conditional(&caller).await?;
    commits(&caller).await?;
    pipeline(&caller).await?;
    for key in [OWN, FOREIGN] {
        ensure!(value(&admin, key).await? == "old", "a refused call wrote {}", key.escape_ascii());
    }
    Ok(())
}

async fn conditional(caller: &Caller) -> Result<()> {
    let operation = |operation| vec![ConditionalOperation { operation: Some(operation) }];
    let condition = |key: &'static [u8]| {
        let predicate = Some(Predicate::Present(Present {}));
        vec![KeyCondition { key: key.into(), predicate }]
    };
    // The condition on the caller's own key holds, so only `then` would be executed.
    let (conditions, then) = (condition(OWN), operation(Conditioned::Write(write(OWN))));
    let permitted = ConditionalRequest { conditions, then, otherwise: Vec::new() };
    for (what, request) in [
        ("conditions", ConditionalRequest { conditions: condition(FOREIGN), ..permitted.clone() }),
        (
            "then, a write",
            ConditionalRequest {
                then: operation(Conditioned::Write(write(FOREIGN))),
                ..permitted.clone()
            },
        ),
        (
            "then, a read",
            ConditionalRequest {
                then: operation(Conditioned::Get(FOREIGN.into())),
                ..permitted.clone()
            },
        ),
        (
            "otherwise, a write",
            ConditionalRequest {
                otherwise: operation(Conditioned::Write(write(FOREIGN))),
                ..permitted.clone()
            },
        ),
        (
            "otherwise, a read",
            ConditionalRequest {
                otherwise: operation(Conditioned::Get(FOREIGN.into())),
                ..permitted
            },
        ),
    ] {
        let result = caller.key_value().conditional(caller.request(request)).await;
        ensure_denied(&format!("Conditional, {what}"), result)?;
    }
    Ok(())
}

async fn commits(caller: &Caller) -> Result<()> {
    let reads = |keys: &[&'static [u8]], spans: &[(&'static [u8], &'static [u8])]| {
        let keys = keys.iter().map(|&key| key.into()).collect();
        let span = |&(start, end): &(&'static [u8], &'static [u8])| ReadSpan {
            start: start.into(),
            end: end.into(),
        };
        Some(TransactionReads { keys, spans: spans.iter().map(span).collect() })
    };
    let own =
        CommitRequest { writes: vec![write(OWN)], reads: reads(&[], &[]), ..Default::default() };
    let second = |message: CommitRequest| vec![own.clone(), message];
    for (what, mut messages) in [
        (
            "a write",
            vec![CommitRequest { writes: vec![write(OWN), write(FOREIGN)], ..own.clone() }],
        ),
        (
            "a write in the second message",
            second(CommitRequest { writes: vec![write(FOREIGN)], ..Default::default() }),
        ),
        ("a read key", vec![CommitRequest { reads: reads(&[FOREIGN], &[]), ..own.clone() }]),
        (
            "a read span",
            vec![CommitRequest { reads: reads(&[], &[(b"own/", b"")]), ..own.clone() }],
        ),
        (
            "a read in the second message",
            second(CommitRequest { reads: reads(&[FOREIGN], &[]), ..Default::default() }),
        ),
    ] {
        let begun = caller.transactions().begin(caller.request(BeginRequest::default())).await?;
        messages[0].token = begun.into_inner().token;
        let result = caller.transactions().commit(caller.request(stream::iter(messages))).await;
        ensure_denied(&format!("Commit, {what}"), result)?;
    }
    let begin = BeginRequest { pessimistic: true, ..BeginRequest::default() };
    let token = caller.transactions().begin(caller.request(begin)).await?.into_inner().token;
    let acquire = AcquireRequest { token, writes: vec![write(OWN), write(FOREIGN)], read: true };
    ensure_denied("Acquire", caller.transactions().acquire(caller.request(acquire)).await)
}

/// Only the operations with the forbidden key fail.
async fn pipeline(caller: &Caller) -> Result<()> {
    let get = |key: &'static [u8]| GetRequest { key: key.into(), context: None };
    let put = PutRequest { key: FOREIGN.into(), value: "changed".into(), ..PutRequest::default() };
    let increment = IncrementRequest { key: FOREIGN.into(), ..IncrementRequest::default() };
    let keys = vec![Bytes::from_static(OWN), Bytes::from_static(FOREIGN)];
    let operations = [
        (Operation::Get(get(OWN)), true),
        (Operation::Get(get(FOREIGN)), false),
        (Operation::Put(put), false),
        (Operation::Increment(increment), false),
        (Operation::BatchGet(BatchGetRequest { keys, context: None }), false),
        (Operation::Get(get(OWN)), true),
    ];
    let expected: Vec<bool> = operations.iter().map(|(_, is_permitted)| *is_permitted).collect();
    let operations = (0..).zip(operations).map(|(tag, (operation, _))| PipelineOperation {
        tag,
        operation: Some(operation),
        ..Default::default()
    });
    let message = PipelineRequest { operations: operations.collect() };
    let request = caller.request(stream::iter([message]));
    let mut responses = caller.key_value().pipeline(request).await?.into_inner();
    let mut results = HashMap::new();
    while let Some(response) = responses.message().await? {
        results.extend(response.results.into_iter().map(|result| (result.tag, result.result)));
    }
    for (tag, is_permitted) in (0_u64..).zip(expected) {
        let result = results.remove(&tag).flatten().with_context(|| format!("no result {tag}"))?;
        let code = match &result {
            pipeline_result::Result::Error(error) => Code::from_i32(error.code),
            _ => Code::Ok,
        };
        let right = if is_permitted { Code::Ok } else { Code::PermissionDenied };
        ensure!(code == right, "operation {tag} of a pipeline: {result:?}");
    }
    Ok(())
}

/// Continues the list of another user. The cursor must not show keys that its user may not read.
pub async fn cursors(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    for key in [&b"list/1"[..], b"list/2", b"secrets/1", b"secrets/2"] {
        put(&admin, key, "listed").await?;
    }
    let caller = limited(&admin, "lister", &[("read", b"list/")]).await?;
    let (https, address) = (cluster.secured()?.https()?, &cluster.gateways[0].http);
    let first = "GET /keys?prefix=secrets/&limit=1";
    let page = admin.http(&https, address, first, "").await?.json()?;
    let cursor = page["cursor"].as_str().with_context(|| format!("no cursor: {page}"))?;
    for bounds in ["prefix=list/", "prefix=secrets/", "start=list/", "limit=9"] {
        let request = format!("GET /keys?{bounds}&cursor={cursor}");
        let response = caller.http(&https, address, &request, "").await?;
        ensure!(matches!(response.status, 400 | 403), "{request}: {response:?}");
    }
    let own = caller.http(&https, address, "GET /keys?prefix=list/", "").await?;
    ensure!(own.status == 200, "{own:?}");
    Ok(())
}
