//! Lists of operations: Share, and the Pipeline stream.

use crate::fake::{Fake, Fault, client, until};
use futures::future::join_all;
use rangedb_client::proto::pipeline_operation::Operation;
use rangedb_client::proto::pipeline_result::Result as Answer;
use rangedb_client::proto::{
    BeginRequest, GetRequest, PipelineOperation, PipelineRequest, PipelineResult, PutRequest,
    RangeRequest, RequestContext,
};
use rangedb_client::{Client, Condition, Error};
use rangedb_proto::internal::v1::data_request::Operation as NodeOperation;
use rangedb_proto::internal::v1::node_error::{Kind, NotReady, StorageFull};
use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

/// The results of one Share, in the order of their arrival. An operation's tag is its index.
async fn share(
    client: &Client,
    operations: impl IntoIterator<Item = (Option<BeginRequest>, Option<Operation>)>,
) -> Vec<PipelineResult> {
    let tagged = |(tag, (begin, operation))| PipelineOperation {
        tag,
        begin,
        operation,
        ..Default::default()
    };
    let list = PipelineRequest { operations: (0..).zip(operations).map(tagged).collect() };
    let mut answers = client.key_value().share(list).await.unwrap().into_inner();
    let mut results = Vec::new();
    while let Some(message) = answers.message().await.unwrap() {
        results.extend(message.results);
    }
    results
}

fn get(key: &'static str) -> Option<Operation> {
    Some(Operation::Get(GetRequest { key: key.into(), context: None }))
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_read_without_a_token_carries_a_begin() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let client = client(&server).await;
    client.put("k", "v").await.unwrap();
    let context = Some(RequestContext { transaction: "token".into(), ..Default::default() });
    let operations = [
        None,
        get("k"),
        get(""),
        Some(Operation::Get(GetRequest { key: "k".into(), context })),
        Some(Operation::Put(PutRequest { key: "k".into(), ..Default::default() })),
    ];
    let mut results =
        share(&client, operations.map(|it| (Some(BeginRequest::default()), it))).await;
    results.sort_by_key(|it| it.tag);
    let summary =
        |it: &PipelineResult| (it.begun.is_some(), matches!(it.result, Some(Answer::Error(_))));
    let expected = [(true, false), (true, false), (true, true), (false, true), (false, true)];
    assert_eq!(results.iter().map(summary).collect::<Vec<_>>(), expected);
    assert_eq!(results[1].read_version, results[1].begun.as_ref().unwrap().id);
    assert!(matches!(&results[1].result, Some(Answer::Get(get)) if get.value == "v"));
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "v");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn gets_share_a_request_to_their_node_and_a_range_returns_one_page() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let client = client(&server).await;
    for (key, length) in [("a", 1), ("b", 1 << 20), ("c", 1)] {
        client.put(key, vec![7; length]).await.unwrap();
    }
    fake.store.take_requests();
    assert_eq!(share(&client, vec![(None, get("a")); 64]).await.len(), 64);
    let requests = fake.store.take_requests();
    let sizes = requests.iter().filter_map(|(_, request)| match &request.operation {
        Some(NodeOperation::Get(get)) if get.keys[0] == "a" => Some(get.keys.len()),
        _ => None,
    });
    assert_eq!(sizes.collect::<Vec<_>>(), [64]);
    let range = |start: &'static str| {
        (
            None,
            Some(Operation::Range(RangeRequest {
                start: start.into(),
                limit: 9,
                ..Default::default()
            })),
        )
    };
    let mut pages = share(&client, [range("a"), range("c")]).await;
    pages.sort_by_key(|it| it.tag);
    assert!(pages.iter().all(|it| matches!(it.result, Some(Answer::Range(_)))), "{pages:?}");
    assert_eq!([pages[0].more, pages[1].more], [true, false]);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_operations() {
    let fake = Fake::start(3).await;
    fake.store.split(&["key/3", "key/6"]);
    let server = fake.gateway(fake.settings()).await;
    let pipeline = client(&server).await.pipeline();
    let puts = (0..5000).map(|i| pipeline.put(format!("key/{i}"), format!("{i}")));
    let versions: HashSet<_> =
        join_all(puts).await.into_iter().map(|version| version.unwrap()).collect();
    assert_eq!(versions.len(), 5000);
    let gets = (0..5000).map(|i| pipeline.get(format!("key/{i}")));
    for (i, value) in join_all(gets).await.into_iter().enumerate() {
        assert_eq!(value.unwrap().unwrap().value, format!("{i}"));
    }
    let many = pipeline.batch_get(["key/1", "absent", "key/7"]).await.unwrap();
    assert_eq!(many.iter().map(Option::is_some).collect::<Vec<_>>(), [true, false, true]);
    pipeline.delete("key/1").await.unwrap();
    assert!(pipeline.get("key/1").await.unwrap().is_none());
    server.shutdown().await.unwrap();
}

/// The values are too large for the answer to a group of gets.
#[tokio::test(flavor = "multi_thread")]
async fn reads_of_unexpectedly_large_values_start_again() {
    const LENGTHS: [usize; 5] = [10, 300 << 10, 0, 5 << 10, 70 << 10];
    let fake = Fake::start(1).await;
    let mut settings = fake.settings();
    settings.pipeline_bytes_max = rangedb_service::Bytes(256 << 10);
    let server = fake.gateway(settings).await;
    let pipeline = client(&server).await.pipeline();
    for length in LENGTHS {
        pipeline.put(format!("{length}"), vec![7; length]).await.unwrap();
    }
    let lengths = LENGTHS.repeat(20);
    let gets = join_all(lengths.iter().map(|length| pipeline.get(format!("{length}")))).await;
    let found: Vec<_> = gets.into_iter().map(|get| get.unwrap().unwrap().value.len()).collect();
    assert_eq!(found, lengths);
    let batch = pipeline.batch_get(LENGTHS.map(|length| format!("{length}"))).await.unwrap();
    let found: Vec<_> = batch.into_iter().map(|get| get.unwrap().value.len()).collect();
    assert_eq!(found, LENGTHS);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_operation_fails_alone() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let pipeline = client(&server).await.pipeline();
    let (good, system, empty) =
        tokio::join!(pipeline.put("k", "v"), pipeline.put("_/cluster", "v"), pipeline.get(""),);
    good.unwrap();
    assert!(matches!(system, Err(Error::Refused { .. })));
    assert!(matches!(empty, Err(Error::Invalid { field, .. }) if field == "key"));
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn operations_survive_a_broken_node_stream_and_apply_once() {
    let fake = Fake::start(2).await;
    let server = fake.gateway(fake.settings()).await;
    let pipeline = client(&server).await.pipeline();
    pipeline.put("warm", "up").await.unwrap();
    fake.store.take_requests();
    fake.store.inject(1, [Fault::ApplyAndBreak]);
    let puts = (0..200).map(|i| pipeline.put(format!("key/{i}"), "v"));
    let gets = (0..200).map(|i| pipeline.get(format!("key/{i}")));
    let (puts, gets) = tokio::join!(join_all(puts), join_all(gets));
    assert!(puts.into_iter().all(|put| put.is_ok()) && gets.into_iter().all(|get| get.is_ok()));
    let writes = fake.store.take_writes();
    let ids: HashSet<_> = writes.iter().map(|(_, write)| write.request_id.clone()).collect();
    assert_eq!(ids.len(), 200);
    for id in ids {
        // At most one attempt at the leader is not marked as a retry.
        let first = |attempt: &&(u64, _)| attempt.0 == 1;
        let attempts = writes.iter().filter(first).filter(|(_, write)| write.request_id == id);
        assert!(attempts.filter(|(_, write)| !write.retry).count() <= 1);
    }
    server.shutdown().await.unwrap();
}

/// The earlier attempt may have been applied before the disk was full.
#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_write_that_is_refused_has_an_unknown_outcome() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let client = client(&server).await;
    client.put("k", "v").await.unwrap();
    for (retry, expected) in [(false, Code::ResourceExhausted), (true, Code::Unknown)] {
        fake.store.inject(1, [Fault::Refuse(Kind::StorageFull(StorageFull {}))]);
        let context = RequestContext {
            request_id: vec![7; 16].into(),
            seen_version: client.seen_version().0,
            retry,
            ..Default::default()
        };
        let put = PutRequest { key: "k".into(), context: Some(context), ..Default::default() };
        let operation = Some(Operation::Put(put));
        let operations = vec![PipelineOperation { tag: 1, operation, ..Default::default() }];
        let requests = tokio_stream::iter([PipelineRequest { operations }]);
        let answers = client.key_value().pipeline(requests).await.unwrap();
        let message = answers.into_inner().message().await.unwrap().unwrap();
        let Some(Answer::Error(error)) = &message.results[0].result else { panic!("{message:?}") };
        assert_eq!(error.code, i32::from(expected), "{error:?}");
    }
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_condition_returns_also_values_that_are_too_large_for_an_error() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let client = client(&server).await;
    for length in [0, 1, 4 << 10, 1 << 20] {
        let value = vec![7; length];
        client.put("k", value.clone()).await.unwrap();
        let pipeline = client.pipeline();
        let (single, streamed) = tokio::join!(
            client.put_if("k", "", Condition::Absent),
            pipeline.put_if("k", "", Condition::Absent)
        );
        for refused in [single, streamed] {
            let Err(Error::ConditionFailed { current: Some(current) }) = refused else {
                panic!("{refused:?}")
            };
            assert_eq!(current.value, value);
        }
    }
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_stream_is_held_back_and_loses_nothing() {
    let fake = Fake::start(1).await;
    let mut settings = fake.settings();
    settings.pipeline_operations_max = 16;
    let server = fake.gateway(settings).await;
    let mut raw = client(&server).await.key_value();
    let (requests, received) = mpsc::channel(4);
    let mut answers = raw.pipeline(ReceiverStream::new(received)).await.unwrap().into_inner();
    let operations = (0..1000)
        .map(|tag| {
            let operation = if tag % 2 == 0 {
                Operation::Put(PutRequest { key: format!("{tag}").into(), ..Default::default() })
            } else {
                Operation::Get(GetRequest { key: format!("{tag}").into(), context: None })
            };
            PipelineOperation { tag, operation: Some(operation), ..Default::default() }
        })
        .collect();
    requests.send(PipelineRequest { operations }).await.unwrap();
    drop(requests); // The stream answers everything before it ends.
    let mut tags = HashSet::new();
    while let Some(message) = answers.message().await.unwrap() {
        assert!(message.results.len() <= 16);
        for result in message.results {
            assert!(!matches!(result.result, Some(Answer::Error(_)) | None));
            assert!(tags.insert(result.tag));
        }
    }
    assert_eq!(tags.len(), 1000);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_ends_open_streams_cleanly() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let mut raw = client(&server).await.key_value();
    let (_requests, received) = mpsc::channel::<PipelineRequest>(1);
    let mut answers = raw.pipeline(ReceiverStream::new(received)).await.unwrap().into_inner();
    // A stream that is still open at the end of the drain would be reset.
    server.shutdown().await.unwrap();
    assert!(answers.message().await.unwrap().is_none());
}

/// The operations of a disconnected client are not retried until their deadline, which may be far away.
#[tokio::test(flavor = "multi_thread")]
async fn operations_end_with_their_stream() {
    const QUIET_CHECKS: usize = 100;
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    client(&server).await.put("k", "v").await.unwrap();
    fake.store.inject(1, vec![Fault::Refuse(Kind::NotReady(NotReady {})); 1_000_000]);
    fake.store.take_requests();
    let get = GetRequest { key: "k".into(), context: None };
    let operation = |tag| PipelineOperation {
        tag,
        timeout_ms: u32::MAX,
        operation: Some(Operation::Get(get.clone())),
        ..Default::default()
    };
    let mut raw = client(&server).await.key_value();
    let (requests, received) = mpsc::channel(4);
    let answers = raw.pipeline(ReceiverStream::new(received)).await.unwrap().into_inner();
    let operations = (0..400).map(operation).collect();
    requests.send(PipelineRequest { operations }).await.unwrap();
    until("the node receives requests", async || !fake.store.take_requests().is_empty()).await;
    drop((answers, requests, raw));
    // Retries follow each other within 200 ms.
    let quiet = AtomicUsize::new(0);
    let is_quiet = async || {
        let checks = if fake.store.take_requests().is_empty() {
            quiet.fetch_add(1, Ordering::Relaxed)
        } else {
            quiet.store(0, Ordering::Relaxed);
            0
        };
        checks > QUIET_CHECKS
    };
    until("the node receives no more requests", is_quiet).await;
    server.shutdown().await.unwrap();
}
