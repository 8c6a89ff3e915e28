//! Lost answers, hanging nodes, and full queues.

use crate::fake::{Fake, Fault, LIMIT, client, until};
use rangedb_client::proto::{DeleteRangeRequest, PutRequest, RequestContext, VerifyRangeRequest};
use rangedb_client::{Condition, Error, RetryAdvice};
use rangedb_proto::internal::v1::data_request::Operation;
use rangedb_proto::internal::v1::node_error::{
    Fenced, Kind, NoTimestamp, OutcomeUnknown, Overloaded, ReadOnly,
};
use rangedb_service::Period;
use std::collections::BTreeSet;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_stream_broke_is_repeated_under_its_id() {
    for fault in [Fault::ApplyAndBreak, Fault::Break] {
        let fake = Fake::start(1).await;
        let server = fake.gateway(fake.settings()).await;
        let client = client(&server).await;
        fake.store.take_requests();
        fake.store.inject(1, [fault.clone()]);
        // With `Absent`, applying the write a second time would fail.
        let version = client.put_if("k", "v", Condition::Absent).await.unwrap();
        assert_eq!(client.get("k").await.unwrap().unwrap().version, version, "{fault:?}");
        let writes = fake.store.take_writes();
        assert_eq!(writes.len(), 2);
        let (first, second) = (&writes[0].1, &writes[1].1);
        assert_eq!((first.retry, second.retry), (false, true));
        assert_eq!(first.request_id, second.request_id);
        assert_eq!(first.seen_version, second.seen_version);
        server.shutdown().await.unwrap();
    }
}

/// If a gateway replaced the client's version by its own newer one, it could apply a delayed first attempt although
/// the write was already retried through another gateway.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_has_one_identity_over_all_gateways() {
    let fake = Fake::start(1).await;
    let (one, other) = (fake.gateway(fake.settings()).await, fake.gateway(fake.settings()).await);
    let seen = client(&one).await.put("before", "1").await.unwrap();
    fake.store.take_requests();
    for (server, retry) in [(&one, false), (&other, true), (&one, false)] {
        let client = client(server).await;
        // The gateway receives a newer timestamp.
        client.begin(rangedb_client::TransactionOptions::default()).await.unwrap();
        let request_id = bytes::Bytes::from_static(&[7; 16]);
        let context =
            RequestContext { request_id, retry, seen_version: seen.0, ..Default::default() };
        let key = "k".into();
        let put = PutRequest { key, context: Some(context), ..Default::default() };
        client.key_value().put(put).await.unwrap();
    }
    let writes = fake.store.take_writes();
    assert_eq!(writes.len(), 3);
    assert!(writes.iter().all(|(_, write)| write.seen_version == seen.0), "{writes:?}");
    one.shutdown().await.unwrap();
    other.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_node_does_not_use_up_the_deadline() {
    let fake = Fake::start(2).await;
    let mut settings = fake.settings();
    settings.attempt_timeout = Period(Duration::from_millis(200));
    let server = fake.gateway(settings).await;
    let client = client(&server).await;
    fake.store.take_requests();
    fake.store.inject(1, [Fault::ApplyAndHang]);
    client.put_if("k", "v", Condition::Absent).await.unwrap();
    let writes = fake.store.take_writes();
    assert!(writes.len() > 1, "the first attempt was never answered: {writes:?}");
    assert!(writes[1..].iter().all(|(_, write)| write.retry));
    server.shutdown().await.unwrap();
}

/// A gateway and its client. No attempt times out before the test does.
async fn without_timeouts(fake: &Fake) -> (rangedb_gateway::Server, rangedb_client::Client) {
    let mut settings = fake.settings();
    (settings.attempt_timeout, settings.stall_timeout) = (Period(3 * LIMIT), Period(3 * LIMIT));
    let server = fake.gateway(settings).await;
    let client = client(&server).await.with_timeout(6 * LIMIT);
    (server, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_leaves_a_silent_node_as_a_retry_when_another_one_leads() {
    let fake = Fake::start(3).await;
    let (server, client) = without_timeouts(&fake).await;
    fake.store.take_requests();
    fake.store.inject(1, vec![Fault::ApplyAndHang; 1000]);
    let requests = parking_lot::Mutex::new(Vec::new());
    let elect = async {
        until("the followers are asked twice", async || {
            let mut requests = requests.lock();
            requests.extend(fake.store.take_requests());
            requests.iter().filter(|(node, _)| *node != 1).count() >= 4
        })
        .await;
        let is_put = |it: &Option<Operation>| matches!(it, Some(Operation::Put(_)));
        let puts = requests.lock().iter().filter(|(_, it)| is_put(&it.operation)).count();
        assert_eq!(puts, 1, "the write waits while its node still leads");
        fake.store.set_leader(1, 3);
    };
    // With `Absent`, applying the write a second time would fail.
    let put = tokio::time::timeout(LIMIT, client.put_if("k", "v", Condition::Absent));
    tokio::join!(put, elect).0.unwrap().unwrap();
    let writes = fake.store.take_writes();
    assert!(matches!(&writes[..], [(3, write)] if write.retry), "{writes:?}");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_reads_on_while_one_of_its_ranges_does_not_answer() {
    let fake = Fake::start(1).await;
    let bounds: Vec<_> = (10..49).map(|number| format!("k{number}")).collect();
    fake.store.split(&bounds.iter().map(String::as_str).collect::<Vec<_>>());
    let (server, client) = without_timeouts(&fake).await;
    fake.store.inject(1, [Fault::Hang]);
    let asked = parking_lot::Mutex::new(BTreeSet::new());
    let all_asked = until("every range is asked", async || {
        let requests = fake.store.take_requests().into_iter();
        let queries = requests.filter(|(_, it)| matches!(it.operation, Some(Operation::Query(_))));
        let mut asked = asked.lock();
        asked.extend(queries.map(|(_, request)| request.range_id));
        asked.len() == 40
    });
    let query = async {
        let _rows = client.query("EXPLAIN SELECT count(*) FROM 'k'").await.unwrap();
        std::future::pending().await
    };
    tokio::select! {
        () = all_asked => {}
        () = query => {}
    }
    drop(client);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_outcome_at_the_deadline_is_reported() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let client = client(&server).await.with_timeout(Duration::from_millis(600));
    fake.store.inject(1, vec![Fault::Refuse(Kind::OutcomeUnknown(OutcomeUnknown {})); 1000]);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.retry_advice(), RetryAdvice::OutcomeUnknown);
    let Error::OutcomeUnknown { id } = error else { panic!("{error}") };
    // A read at the same time only reports that the range is unavailable.
    let error = client.get("k").await.unwrap_err();
    assert_eq!(error.retry_advice(), RetryAdvice::Safe, "{error}");
    fake.store.clear_faults();
    assert_eq!(client.commit_status("k", id).await.unwrap(), None);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raw_unknown_outcome_carries_id_and_version() {
    let fake = Fake::start(1).await;
    let mut settings = fake.settings();
    settings.request_timeout = Period(Duration::from_millis(300));
    settings.attempt_timeout = Period(Duration::from_millis(100));
    let server = fake.gateway(settings).await;
    let mut raw = client(&server).await.key_value();
    fake.store.inject(1, vec![Fault::Hang; 1000]);
    let request = rangedb_client::proto::PutRequest { key: "k".into(), ..Default::default() };
    let status = raw.put(request).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unknown);
    let detail = rangedb_proto::error::detail_of(&status).unwrap();
    let Some(rangedb_proto::v1::error_detail::Kind::OutcomeUnknown(unknown)) = detail.kind else {
        panic!("{detail:?}")
    };
    assert_eq!(unknown.request_id.len(), 16);
    assert_ne!(unknown.seen_version, 0);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_was_never_proposed_is_unavailable() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let mut raw = client(&server).await.key_value();
    fake.store.inject(1, vec![Fault::Refuse(Kind::NoTimestamp(NoTimestamp {})); 1000]);
    let mut request = tonic::Request::new(rangedb_client::proto::PutRequest {
        key: "k".into(),
        ..Default::default()
    });
    request.set_timeout(Duration::from_millis(300));
    let status = raw.put(request).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_deletion_of_a_read_only_span_has_a_known_outcome() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let client = client(&server).await;
    let seen_version = client.put("k", "v").await.unwrap().0;
    fake.store.inject(1, [Fault::Refuse(Kind::ReadOnly(ReadOnly { temporary: false }))]);
    let context = RequestContext {
        request_id: vec![7; 16].into(),
        seen_version,
        retry: true,
        ..Default::default()
    };
    let request = DeleteRangeRequest {
        start: "k".into(),
        end: "l".into(),
        context: Some(context),
        ..Default::default()
    };
    let status = client.key_value().delete_range(request).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_write_is_final() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let client = client(&server).await;
    fake.store.take_requests();
    fake.store.inject(1, [Fault::Refuse(Kind::Fenced(Fenced {}))]);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.retry_advice(), RetryAdvice::Never, "{error}");
    assert_eq!(fake.store.take_writes().len(), 1);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_is_shed_with_a_retryable_error() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let mut raw = client(&server).await.key_value();
    fake.store.inject(1, vec![Fault::Refuse(Kind::Overloaded(Overloaded::default())); 100]);
    let request = rangedb_client::proto::GetRequest { key: "k".into(), context: None };
    let status = raw.get(request).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_replicas_are_consistent_after_the_start_of_their_check_was_repeated() {
    let fake = Fake::start(3).await;
    let server = fake.gateway(fake.settings()).await;
    let mut admin = client(&server).await.admin();
    fake.store.inject(1, [Fault::ApplyAndBreak]);
    let verified = admin.verify_range(VerifyRangeRequest { range_id: 1 }).await.unwrap();
    assert!(fake.store.checks.lock().len() > 1);
    assert!(verified.get_ref().consistent, "{verified:?}");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_continues_at_its_key_after_a_lost_attempt_and_a_change_of_leader() {
    let fake = Fake::start(3).await;
    let server = fake.gateway(fake.settings()).await;
    let mut admin = client(&server).await.admin();
    *fake.store.slice_ends.lock() = vec!["f", "m"];
    *fake.store.after_check.lock() = Some(|store| {
        store.set_leader(1, 2);
        store.inject(2, [Fault::ApplyAndBreak]);
    });
    let verified = admin.verify_range(VerifyRangeRequest { range_id: 1 }).await.unwrap();
    let verified = verified.into_inner();
    assert!(verified.consistent && verified.replicas.len() == 3, "{verified:?}");
    assert!(verified.replicas.iter().all(|replica| replica.entries == 9), "{verified:?}");
    let checked = fake.store.checked_slices.lock().clone();
    assert_eq!(checked, ["", "f", "m"].map(|start| (1, start.to_owned())));
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_continues_after_a_slice_that_differs_and_shows_the_replica() {
    let fake = Fake::start(3).await;
    let server = fake.gateway(fake.settings()).await;
    let mut admin = client(&server).await.admin();
    *fake.store.slice_ends.lock() = vec!["f", "m"];
    *fake.store.differing_node.lock() = Some(2);
    let verified = admin.verify_range(VerifyRangeRequest { range_id: 1 }).await.unwrap();
    let verified = verified.into_inner();
    assert!(!verified.consistent, "{verified:?}");
    assert!(verified.replicas.iter().all(|replica| replica.entries == 9), "{verified:?}");
    let sum = |node: u64| verified.replicas.iter().find(|it| it.node_id == node).unwrap().checksum;
    assert!(sum(1) == sum(3) && sum(1) != sum(2), "{verified:?}");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_follows_its_keys_into_the_range_that_a_split_has_created() {
    let fake = Fake::start(3).await;
    let server = fake.gateway(fake.settings()).await;
    let mut admin = client(&server).await.admin();
    *fake.store.slice_ends.lock() = vec!["f", "m"];
    *fake.store.after_check.lock() = Some(|store| store.split(&["m"]));
    let verified = admin.verify_range(VerifyRangeRequest { range_id: 1 }).await.unwrap();
    let verified = verified.into_inner();
    assert!(verified.consistent && verified.replicas.len() == 3, "{verified:?}");
    let checked = fake.store.checked_slices.lock().clone();
    assert_eq!(checked, [(1, ""), (1, "f"), (2, "m")].map(|(id, start)| (id, start.to_owned())));
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administration_client_that_is_kept_fails_over_to_the_next_gateway() {
    let fake = Fake::start(1).await;
    let mut servers =
        vec![fake.gateway(fake.settings()).await, fake.gateway(fake.settings()).await];
    let addresses: Vec<_> = servers.iter().map(|it| it.grpc_address().to_string()).collect();
    let client = rangedb_client::Client::connect(addresses.clone()).await.unwrap();
    let mut admin = client.admin();
    let used = addresses.iter().position(|address| *address == client.endpoint()).unwrap();
    servers.remove(used).shutdown().await.unwrap();
    let verified = admin.verify_range(VerifyRangeRequest { range_id: 1 }).await.unwrap();
    assert!(verified.into_inner().consistent);
    assert_eq!(client.endpoint(), addresses[1 - used]);
    servers.remove(0).shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_fails_over_to_the_next_gateway() {
    let fake = Fake::start(1).await;
    let first = fake.gateway(fake.settings()).await;
    let second = fake.gateway(fake.settings()).await;
    let addresses = [first.grpc_address().to_string(), second.grpc_address().to_string()];
    let client = rangedb_client::Client::connect(addresses).await.unwrap();
    let pipeline = client.pipeline();
    client.put("a", "1").await.unwrap();
    pipeline.put("b", "1").await.unwrap();
    first.shutdown().await.unwrap();
    client.put("a", "2").await.unwrap();
    pipeline.put("b", "2").await.unwrap();
    assert_eq!(pipeline.get("a").await.unwrap().unwrap().value, "2");
    assert_eq!(client.endpoint(), second.grpc_address().to_string());
    second.shutdown().await.unwrap();
    let gone = client.with_timeout(Duration::from_millis(300)).get("a").await.unwrap_err();
    assert_eq!(gone.retry_advice(), RetryAdvice::Safe);
}
