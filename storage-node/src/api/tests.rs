use super::*;
use crate::testing::{EPOCH, RANGE, SLICE_BYTES, TestNode};
use bytes::Bytes;
use futures::StreamExt as _;
use rangedb_proto::internal::v1::data_request::Operation;
use rangedb_proto::internal::v1::data_response::Result as Answer;
use rangedb_proto::internal::v1::node_error::Kind;
use rangedb_types::{Random as _, SeededRandom, Timestamp};
use std::collections::HashMap;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The gateway's end of a data stream.
struct Gateway {
    requests: mpsc::Sender<Result<wire::DataRequests, Status>>,
    answers: ResponseStream,
    epoch: wire::Epoch,
}

impl Gateway {
    fn connect(node: &TestNode) -> Self {
        let (requests, stream) = mpsc::channel(4);
        let answers = RequestDispatcher::serve(&node.dispatcher, ReceiverStream::new(stream));
        Self { requests, answers, epoch: EPOCH.into() }
    }

    /// Sends one message and waits for all of its answers.
    async fn ask(&mut self, operations: Vec<Operation>) -> Vec<Answer> {
        let count = operations.len();
        let requests =
            operations.into_iter().enumerate().map(|(tag, operation)| wire::DataRequest {
                tag: tag as u64,
                range_id: RANGE.get(),
                epoch: Some(self.epoch),
                timeout_ms: 5_000,
                operation: Some(operation),
                ..wire::DataRequest::default()
            });
        let message = wire::DataRequests { requests: requests.collect() };
        self.requests.send(Ok(message)).await.unwrap();
        let mut answers = HashMap::new();
        while answers.len() < count {
            let message = self.answers.next().await.unwrap().unwrap();
            for response in message.responses {
                let twice = answers.insert(response.tag, response.result.expect("a result"));
                assert!(twice.is_none(), "answered twice");
            }
        }
        (0..count as u64).map(|tag| answers.remove(&tag).expect("every tag")).collect()
    }

    async fn one(&mut self, operation: Operation) -> Answer {
        self.ask(vec![operation]).await.remove(0)
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(node: &TestNode, key: &str, value: &str) -> Operation {
    let seen = node.oracle.now();
    Operation::Put(wire::NodePut {
        key: bytes(key),
        value: bytes(value),
        condition: None,
        identity: Some(wire::WriteIdentity {
            request_id: u128::from(seen.0).to_be_bytes().to_vec().into(),
            seen_version: seen.0,
            ..wire::WriteIdentity::default()
        }),
        ..wire::NodePut::default()
    })
}

fn get(keys: &[&str]) -> Operation {
    let keys = keys.iter().map(|key| bytes(key)).collect();
    Operation::Get(wire::NodeGet { keys, ..wire::NodeGet::default() })
}

fn scan(start: &str, end: &str, limit: u64, read_version: u64) -> Operation {
    Operation::Scan(wire::NodeScan {
        start: bytes(start),
        end: bytes(end),
        limit,
        read_version,
        ..Default::default()
    })
}

fn kind(answer: Answer) -> Kind {
    match answer {
        Answer::Error(error) => error.kind.expect("a kind"),
        other => panic!("expected a refusal, got {other:?}"),
    }
}

fn values(answer: Answer) -> Vec<Option<Bytes>> {
    match answer {
        Answer::Get(get) => {
            get.values.into_iter().map(|value| value.found.then_some(value.value)).collect()
        }
        other => panic!("expected values, got {other:?}"),
    }
}

#[tokio::test]
async fn one_stream_carries_every_kind_of_request() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    let puts: Vec<_> =
        (0..600).map(|at| put(&node, &format!("k{at:03}"), &format!("v{at}"))).collect();
    for answer in gateway.ask(puts).await {
        assert!(matches!(&answer, Answer::Write(write) if write.version > 0), "{answer:?}");
    }
    let gets: Vec<_> = (0..600).map(|at| get(&[&format!("k{at:03}")])).collect();
    for (at, answer) in gateway.ask(gets).await.into_iter().enumerate() {
        assert_eq!(values(answer), [Some(bytes(&format!("v{at}")))]);
    }
    let many = values(gateway.one(get(&["k599", "nope", "k000"])).await);
    assert_eq!(many, [Some(bytes("v599")), None, Some(bytes("v0"))]);
}

#[tokio::test]
async fn the_pages_of_a_scan_show_one_version() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    let puts = ["c", "d", "e"].map(|key| put(&node, key, "1")).to_vec();
    gateway.ask(puts).await;
    let Answer::Scan(first) = gateway.one(scan("", "", 2, 0)).await else { panic!("a page") };
    assert_eq!(first.entries.len(), 2);
    assert!(first.read_version > 0);
    gateway.one(put(&node, "e", "2")).await;
    gateway.one(put(&node, "f", "2")).await;
    let resume = String::from_utf8(first.resume.expect("more to come").to_vec()).unwrap();
    let next = gateway.one(scan(&resume, "", 0, first.read_version)).await;
    let Answer::Scan(second) = next else { panic!("a page") };
    let found: Vec<_> =
        second.entries.iter().map(|entry| (&entry.key[..], &entry.value[..])).collect();
    assert_eq!(found, [(&b"e"[..], &b"1"[..])]);
    assert_eq!(second.resume, None);
    let future = Timestamp(u64::MAX >> 1).0;
    assert!(matches!(kind(gateway.one(scan("", "", 0, future)).await), Kind::Invalid(_)));
}

#[tokio::test]
async fn a_scan_returns_a_checksum_in_the_place_of_its_entries() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    gateway.ask(["c", "d", "e"].map(|key| put(&node, key, "1")).to_vec()).await;
    let scan = wire::NodeScan { limit: 2, checksum_only: true, ..Default::default() };
    let Answer::Scan(page) = gateway.one(Operation::Scan(scan)).await else { panic!("a page") };
    let expected = rangedb_proto::checksum::of_entries([("c", "1"), ("d", "1")]);
    assert_eq!((page.count, page.checksum), (2, Some(expected)));
    assert!(page.entries.is_empty() && page.resume.is_some());
}

#[tokio::test]
async fn a_page_names_the_slices_of_the_rest_of_its_span_if_that_is_large() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    // Incompressible, so that sizes stay the same while RocksDB compresses the flushed file again in the background.
    let mut random = SeededRandom::new(1);
    let value: Bytes = (0..SLICE_BYTES / 4).map(|_| random.next_u64().to_le_bytes()[0]).collect();
    for number in 10..50 {
        let Operation::Put(put) = put(&node, &format!("k{number}"), "") else { panic!("a put") };
        gateway.one(Operation::Put(wire::NodePut { value: value.clone(), ..put })).await;
    }
    node.engine.flush().unwrap();
    let mut scanned = async |end: &str, wants_slices| {
        let (start, end) = (bytes("k20"), bytes(end));
        let scan = wire::NodeScan { start, end, limit: 1, wants_slices, ..Default::default() };
        let Answer::Scan(page) = gateway.one(Operation::Scan(scan)).await else { panic!("a page") };
        page.slice_bounds
    };
    let bounds = scanned("k40", true).await;
    assert!((3..=6).contains(&bounds.len()) && bounds.is_sorted(), "{bounds:?}");
    assert!(bounds.iter().all(|it| *it > bytes("k21") && *it < bytes("k40")), "{bounds:?}");
    assert!(scanned("k40", false).await.is_empty() && scanned("k24", true).await.is_empty());

    let query = Operation::Query(Box::new(wire::NodeQuery {
        sql: "SELECT _key FROM ''".to_owned(),
        read_version: node.oracle.now().0,
        bytes_max: 1024,
        rows_max: 1,
        wants_slices: true,
        ..wire::NodeQuery::default()
    }));
    let Answer::Query(page) = gateway.one(query).await else { panic!("a page") };
    assert!((8..=12).contains(&page.slice_bounds.len()), "{page:?}");
}

#[tokio::test]
async fn no_other_request_waits_for_the_threads_of_queries() {
    let node = TestNode::start();
    let (mut queries, mut others) = (Gateway::connect(&node), Gateway::connect(&node));
    others.one(put(&node, "k", "1")).await;
    let (release, gate) = std::sync::mpsc::channel::<()>();
    node.query_pool.submit(move || gate.recv().expect("the test opens the gate")).unwrap();
    let query = Operation::Query(Box::new(wire::NodeQuery {
        sql: "SELECT _value FROM ''".to_owned(),
        read_version: node.oracle.now().0,
        bytes_max: 1024,
        ..wire::NodeQuery::default()
    }));
    let meanwhile = async {
        crate::testing::until("the pages wait", || node.query_pool.length().per_thread() >= 8)
            .await;
        let answers = others.ask(vec![put(&node, "k", "2"), get(&["l"]), scan("", "", 0, 0)]).await;
        assert!(answers.iter().all(|answer| !matches!(answer, Answer::Error(_))), "{answers:?}");
        release.send(()).unwrap();
    };
    for answer in tokio::join!(queries.ask(vec![query; 8]), meanwhile).0 {
        assert!(
            matches!(&answer, Answer::Query(page) if page.partial.ends_with(b"1")),
            "{answer:?}"
        );
    }
}

#[tokio::test]
async fn queries_that_scan_fill_the_version_cache() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    gateway.one(put(&node, "k", "1")).await;
    let query = Operation::Query(Box::new(wire::NodeQuery {
        sql: "SELECT _value FROM ''".to_owned(),
        read_version: node.oracle.now().0,
        bytes_max: 1024,
        ..wire::NodeQuery::default()
    }));
    let key = rangedb_mvcc::bounds(&rangedb_types::Span::of_key(b"k")).lower;
    assert_eq!(node.engine.cached_version(&key), None);
    for _ in 0..8 {
        assert!(matches!(gateway.one(query.clone()).await, Answer::Query(_)));
    }
    assert!(node.engine.cached_version(&key).flatten().is_some());
}

#[tokio::test]
async fn errors_contain_what_the_gateway_needs() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    let Kind::EpochMismatch(outside) = kind(gateway.one(get(&["z"])).await) else { panic!() };
    assert!(outside.ranges.is_empty(), "no range of this node holds the key");
    gateway.epoch.version -= 1;
    let Kind::EpochMismatch(old) = kind(gateway.one(get(&["k"])).await) else { panic!() };
    assert_eq!(old.ranges[0].epoch, Some(EPOCH.into()));
    gateway.epoch = EPOCH.into();
    // A change of replicas does not change the bounds.
    gateway.epoch.conf_version += 9;
    assert_eq!(values(gateway.one(get(&["k"])).await), [None]);
    node.replica.step_down();
    let Kind::NotLeader(not_leader) = kind(gateway.one(get(&["k"])).await) else { panic!() };
    assert_eq!(not_leader.leader.map(|leader| leader.node_id), Some(2));
    assert_eq!(not_leader.range.map(|range| range.range_id), Some(RANGE.get()));
}

#[tokio::test]
async fn a_request_is_deferred_during_an_election() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    node.replica.lose_leader();
    let Kind::NotLeader(error) = kind(gateway.one(get(&["k"])).await) else { panic!() };
    assert!(error.leader.is_none(), "no leader was elected meanwhile");
    let elected = async {
        tokio::task::yield_now().await;
        node.replica.next_term();
        node.replica.set_lease(true);
    };
    let write = put(&node, "k", "1");
    let (answers, ()) = tokio::join!(gateway.ask(vec![write, get(&["l"])]), elected);
    assert!(answers.iter().all(|answer| !matches!(answer, Answer::Error(_))), "{answers:?}");
}

#[tokio::test]
async fn reads_without_a_lease_share_a_read_index_round() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    gateway.one(put(&node, "k", "1")).await;
    node.replica.set_lease(false);
    let gets = (0..50).map(|_| get(&["k"])).collect();
    for answer in gateway.ask(gets).await {
        assert_eq!(values(answer), [Some(bytes("1"))]);
    }
    assert_eq!(node.replica.read_index_rounds.load(std::sync::atomic::Ordering::SeqCst), 1);
    node.replica.set_read_index_succeeds(false);
    assert!(matches!(kind(gateway.one(get(&["k"])).await), Kind::NotLeader(_)));
}

#[tokio::test]
async fn a_write_completes_after_its_stream_has_ended() {
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    gateway.one(put(&node, "k", "0")).await;
    node.replica.hold_proposals();
    let operation = put(&node, "k", "1");
    let request = wire::DataRequest {
        tag: 1,
        range_id: RANGE.get(),
        epoch: Some(EPOCH.into()),
        timeout_ms: 5_000,
        operation: Some(operation),
        ..wire::DataRequest::default()
    };
    gateway.requests.send(Ok(wire::DataRequests { requests: vec![request] })).await.unwrap();
    crate::testing::until("it is proposed", || node.state().timestamp_gate.in_flight() == 1).await;
    drop(gateway);
    node.replica.release_proposals();
    crate::testing::until("it is settled", || node.state().timestamp_gate.in_flight() == 0).await;
    let mut gateway = Gateway::connect(&node);
    assert_eq!(values(gateway.one(get(&["k"])).await), [Some(bytes("1"))]);
}

/// Whether the node proves that the range has no change above `after`, up to the present.
async fn is_unchanged(gateway: &mut Gateway, node: &TestNode, after: Timestamp) -> bool {
    let range = |range_id, epoch_version| wire::node_close_ranges::Range {
        range_id,
        epoch_version,
        after_version: after.0,
    };
    let (id, bounds) = (RANGE.get(), EPOCH.version);
    let ranges = vec![range(id + 1, bounds), range(id, bounds + 1), range(id, bounds)];
    let close = wire::NodeCloseRanges { version: node.oracle.now().0, ranges };
    let answer = gateway.one(Operation::CloseRanges(close)).await;
    let Answer::CloseRanges(closed) = answer else { panic!("{answer:?}") };
    assert_eq!(closed.log_indexes[..2], [0, 0], "another range, and other bounds");
    closed.log_indexes[2] != 0
}

#[tokio::test]
async fn a_range_is_unchanged_only_without_newer_versions_writes_and_intents_and_with_a_lease() {
    use wire::transaction_step::{self as step, write::WriteOp};
    let node = TestNode::start();
    let mut gateway = Gateway::connect(&node);
    let before = node.oracle.now();
    gateway.one(put(&node, "k", "0")).await;
    assert!(!is_unchanged(&mut gateway, &node, before).await, "a newer version");
    let after = node.oracle.now();
    assert!(is_unchanged(&mut gateway, &node, after).await);
    let gate = Arc::clone(&node.state().timestamp_gate);
    assert!(gate.begin_write(7, after).is_err(), "the version is closed");

    node.replica.set_lease(false);
    assert!(!is_unchanged(&mut gateway, &node, after).await, "no lease");
    node.replica.set_lease(true);

    let later = Timestamp(node.oracle.now().0 + 10);
    node.oracle.jump_to(later);
    let in_flight = gate.begin_write(7, later).unwrap();
    assert!(!is_unchanged(&mut gateway, &node, after).await, "a write in flight");
    drop(in_flight);
    assert!(is_unchanged(&mut gateway, &node, after).await);

    let transaction = step::Transaction {
        id: Some(rangedb_types::TransactionId::new(later).into()),
        primary: bytes("m"),
        lifetime_ms: 60_000,
        ..step::Transaction::default()
    };
    let write_op = Some(WriteOp::Put(bytes("1")));
    let writes = vec![step::Write { key: bytes("m"), write_op, ..step::Write::default() }];
    let prewrite = step::Prewrite { transaction: Some(transaction), writes, ..Default::default() };
    let kind = Some(step::Kind::Prewrite(prewrite));
    let answer = gateway.one(Operation::TransactionStep(wire::TransactionStep { kind })).await;
    assert!(matches!(answer, Answer::TransactionStep(_)), "{answer:?}");
    assert!(!is_unchanged(&mut gateway, &node, node.oracle.now()).await, "an intent");
}
