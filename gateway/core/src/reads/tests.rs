//! Scans through the real dispatcher. The test plays the storage node, and answers in rounds.

use super::{PageDeadline, RangeQuery, RangeReader, RangeWindow};
use crate::cluster::Cluster;
use crate::dispatch::{Dispatcher, IntentResolver, Operation, ReadOptions, Resolvers};
use crate::errors::Failure;
use crate::nodes::{Connection, Nodes, RequestOutcome};
use crate::routing::Routes;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_placement_client::{PlacementClient, TimestampClient};
use rangedb_proto::internal::v1 as wire;
use rangedb_service::calls::{CallMemory, CallReservation};
use rangedb_service::{MemoryLimit, MemoryUsage};
use rangedb_types::{
    ClusterLevels, Epoch, FeatureGate, NodeId, Random as _, RangeDescriptor, RangeId, Replica,
    ReplicaId, ReplicaRole, SeededRandom, Span, SupportedLevels, Timestamp,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use wire::data_response::Result as Answer;
use wire::node_error::Kind;

const NODE: NodeId = NodeId(1);
const VERSION: Timestamp = Timestamp(7);
/// The clock is paused, so this time passes only when all tasks wait.
const ROUND: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(30);

fn key(number: u64) -> Bytes {
    format!("{number:04}").into()
}

fn all_keys() -> RangeQuery {
    RangeQuery {
        start: Bytes::new(),
        end: Bytes::new(),
        limit: None,
        reverse: false,
        keys_only: false,
        count_only: false,
        page_bytes: 64 << 10,
    }
}

fn intent_on(key: &Bytes) -> wire::Intent {
    wire::Intent { key: key.clone(), ..wire::Intent::default() }
}

fn refusal(kind: Kind) -> Answer {
    Answer::Error(wire::NodeError { kind: Some(kind), ..Default::default() })
}

/// Finds every transaction pending.
struct StillPending;

impl IntentResolver for StillPending {
    fn resolve<'a>(
        &'a mut self,
        _: &'a Dispatcher,
        _: &'a mut Operation,
        intent: &'a wire::Intent,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move { Err(Failure::key_locked(intent)) })
    }
}

#[derive(Debug, Default, PartialEq)]
struct Scanned {
    entries: Vec<wire::NodeEntry>,
    count: u64,
    failure: Option<Failure>,
}

async fn read_all(mut reader: RangeReader) -> Scanned {
    let mut scanned = Scanned::default();
    loop {
        match reader.next_page().await {
            Ok(Some((page, _))) => {
                scanned.count += page.count;
                scanned.entries.extend(page.entries);
            }
            ended => return Scanned { failure: ended.err(), ..scanned },
        }
    }
}

pub struct PlayedNode {
    pub dispatcher: Arc<Dispatcher>,
    connection: Arc<Connection>,
    keys: Vec<Bytes>,
    locked: Option<Bytes>,
    /// Requests that begin at this key get no answer.
    silent: Option<Bytes>,
    /// The keys of a page of a count, and the bounds that a page names if it is asked.
    counted_max: usize,
    slice_bounds: Vec<Bytes>,
    epoch: Epoch,
    /// The number of requests in each round of the last scan.
    rounds: Vec<usize>,
}

impl PlayedNode {
    pub fn new(keys: impl Iterator<Item = u64>) -> Self {
        let cluster = Cluster::new(PlacementClient::new(Vec::new()));
        let connection = Connection::manual();
        let limit = MemoryLimit::resolve(Some(rangedb_service::Bytes(1 << 30)), 1).unwrap();
        let supported = SupportedLevels::THIS_RELEASE;
        let levels = ClusterLevels { target: supported.max, active: supported.max };
        let dispatcher = Arc::new(Dispatcher {
            routes: Routes::new(Arc::clone(&cluster.placement), 10_000),
            cluster,
            nodes: Nodes::manual([(NODE, &connection)]),
            timestamps: TimestampClient::manual(),
            memory: CallMemory::new(limit, MemoryUsage::new(limit)),
            open_queries: 0.into(),
            open_calls: Default::default(),
            bulk_spans: Default::default(),
            costs: Arc::default(),
            attempt_timeout: TIMEOUT,
            new_intent_resolver: |_| Box::new(StillPending),
            levels: FeatureGate::new(supported, levels),
            resolvers: Resolvers::default(),
            tasks: Default::default(),
            cancel: Default::default(),
        });
        let (keys, epoch) = (keys.map(key).collect(), Epoch::default());
        Self {
            dispatcher,
            connection,
            keys,
            locked: None,
            silent: None,
            counted_max: usize::MAX,
            slice_bounds: Vec::new(),
            epoch,
            rounds: Vec::new(),
        }
    }

    /// Runs `work` with one range, and answers its requests.
    pub async fn serve<T>(
        &mut self,
        work: impl Future<Output = T>,
        answer: impl Fn(wire::DataRequest) -> Answer,
    ) -> T {
        self.divide_at(0..0);
        let mut work = std::pin::pin!(work);
        loop {
            if let Ok(done) = timeout(ROUND, &mut work).await {
                return done;
            }
            for request in self.connection.take_sent() {
                let tag = request.tag;
                self.connection.end(tag, RequestOutcome::Answered(Some(answer(request))));
            }
        }
    }

    /// Replaces all ranges and their routes.
    fn divide_at(&mut self, bounds: impl Iterator<Item = u64>) {
        self.epoch.version += 1;
        let mut start = Vec::new();
        let ends = bounds.map(|bound| key(bound).to_vec()).chain([Vec::new()]);
        for (id, end) in (self.epoch.version * 10_000..).zip(ends) {
            let span = Span { start: std::mem::replace(&mut start, end.clone()), end };
            let replicas = vec![Replica {
                replica_id: ReplicaId(id),
                node_id: NODE,
                role: ReplicaRole::Voter,
            }];
            let range =
                RangeDescriptor { range_id: RangeId(id), span, epoch: self.epoch, replicas };
            self.dispatcher.routes.insert(range, Some(NODE));
        }
    }

    /// The model: a scan of one sorted list, which ends at its limit or at the intent.
    fn expected(&self, query: &RangeQuery) -> Scanned {
        let span = Span { start: query.start.to_vec(), end: query.end.to_vec() };
        let mut keys: Vec<&Bytes> = self.keys.iter().filter(|key| span.contains(key)).collect();
        if query.reverse {
            keys.reverse();
        }
        keys.truncate(query.limit.map_or(usize::MAX, |limit| limit as usize));
        let mut scanned = Scanned::default();
        for key in keys {
            if self.locked.as_ref() == Some(key) {
                let failure = Some(Failure::key_locked(&intent_on(key)));
                return Scanned { count: 0, failure, ..scanned };
            }
            if query.count_only {
                scanned.count += 1;
            } else {
                let value = if query.keys_only { Bytes::new() } else { key.slice(1..) };
                scanned.entries.push(wire::NodeEntry {
                    key: key.clone(),
                    value,
                    ..Default::default()
                });
            }
        }
        scanned
    }

    fn answer(&self, request: wire::DataRequest) -> Option<Answer> {
        let Some(wire::data_request::Operation::Scan(scan)) = request.operation else {
            panic!("a scan")
        };
        assert_eq!(scan.read_version, VERSION.0);
        assert!(request.answer_bytes_max >= scan.bytes_max, "the page is reserved");
        if self.silent.as_ref() == Some(&scan.start) {
            return None;
        }
        // Of the requests with an earlier epoch, some were executed before the bounds changed.
        if request.epoch?.version < self.epoch.version && request.range_id.is_multiple_of(3) {
            return Some(refusal(Kind::NotReady(Default::default())));
        }
        let wire::NodeScan { start, end, reverse, keys_only, count_only, limit, bytes_max, .. } =
            scan;
        let query = RangeQuery { start, end, reverse, keys_only, count_only, ..all_keys() };
        let listed = self.expected(&RangeQuery { count_only: false, ..query.clone() }).entries;
        if let Some(next) = listed.get(self.counted_max).filter(|_| count_only) {
            return Some(Answer::Scan(wire::NodeScanResult {
                resume: Some(next.key.clone()),
                read_version: VERSION.0,
                count: self.counted_max as u64,
                slice_bounds: if scan.wants_slices {
                    self.slice_bounds.clone()
                } else {
                    Vec::new()
                },
                ..wire::NodeScanResult::default()
            }));
        }
        let Scanned { mut entries, count, failure } = self.expected(&query);
        if failure.is_some() && entries.is_empty() {
            return Some(refusal(Kind::KeyLocked(intent_on(self.locked.as_ref()?))));
        }
        let fitting = (bytes_max / 7).min(if limit == 0 { u64::MAX } else { limit }) as usize;
        let has_more = failure.is_some() || entries.len() > fitting;
        entries.truncate(fitting);
        let suffix: &[u8] = if reverse { &[] } else { &[0] };
        let last = entries.last().filter(|_| has_more);
        let resume = last.map(|last| Bytes::from([&last.key[..], suffix].concat()));
        Some(Answer::Scan(wire::NodeScanResult {
            entries,
            resume,
            read_version: VERSION.0,
            count,
            ..wire::NodeScanResult::default()
        }))
    }

    /// Compares a scan with the model. `change` runs while the requests of each round are in flight.
    async fn check(&mut self, query: RangeQuery, mut change: impl FnMut(&mut Self)) {
        let at = ReadOptions { version: VERSION, ..ReadOptions::default() };
        let deadline = Instant::now() + TIMEOUT;
        let reader = RangeReader::new(
            Arc::clone(&self.dispatcher),
            query.clone(),
            at,
            PageDeadline::Until(deadline),
        );
        let mut scan = tokio::spawn(read_all(reader));
        self.rounds.clear();
        let scanned = loop {
            if let Ok(scanned) = timeout(ROUND, &mut scan).await {
                break scanned.unwrap();
            }
            assert!(Instant::now() < deadline, "the scan waits for a range that it does not need");
            let requests = self.connection.take_sent();
            self.rounds.push(requests.len());
            change(self);
            for request in requests {
                let tag = request.tag;
                if let Some(answer) = self.answer(request) {
                    self.connection.end(tag, RequestOutcome::Answered(Some(answer)));
                }
            }
        };
        assert_eq!(scanned, self.expected(&query), "{query:?}");
        self.dispatcher.tasks.close();
        timeout(ROUND, self.dispatcher.tasks.wait()).await.expect("early reads end with the scan");
        assert_eq!(self.dispatcher.open_queries.load(Ordering::Relaxed), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_of_100_keys_in_50_ranges_takes_at_most_five_rounds() {
    let mut node = PlayedNode::new(0..100);
    node.divide_at((2..100).step_by(2));
    for query in [
        all_keys(),
        RangeQuery { limit: Some(100), ..all_keys() },
        RangeQuery { reverse: true, ..all_keys() },
        RangeQuery { keys_only: true, ..all_keys() },
        RangeQuery { count_only: true, ..all_keys() },
    ] {
        node.check(query, |_| {}).await;
        assert!(node.rounds.len() <= 5, "{:?}", node.rounds);
        assert_eq!(node.rounds.iter().sum::<usize>(), 50);
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_count_of_one_range_reads_several_slices_at_a_time() {
    let mut node = PlayedNode::new(0..190);
    node.divide_at(0..0);
    node.counted_max = 10;
    let count = || RangeQuery { count_only: true, ..all_keys() };
    node.check(count(), |_| {}).await;
    assert_eq!(node.rounds, [1; 19], "a node that names no slices");
    node.slice_bounds = (50..190).step_by(20).map(key).collect();
    node.check(count(), |_| {}).await;
    assert_eq!(node.rounds, [1, 1, 1, 4, 4, 4, 4]);
    node.check(RangeQuery { start: key(40), end: key(60), ..count() }, |_| {}).await;
    assert_eq!(node.rounds, [1, 1], "a short count");
}

#[tokio::test(start_paused = true)]
async fn a_distant_scan_begins_with_all_ranges_and_with_a_full_page_if_memory_is_free() {
    let mut node = PlayedNode::new(0..9_900);
    node.divide_at(0..0);
    let query = || RangeQuery { page_bytes: 1 << 20, ..all_keys() };
    node.check(query(), |_| {}).await;
    assert_eq!(node.rounds, [1, 1]);
    node.dispatcher.nodes.set_round_trip(NODE, Duration::from_millis(40));
    node.check(query(), |_| {}).await;
    assert_eq!(node.rounds, [1]);
    let (memory, mut held) = (node.dispatcher.memory.clone(), CallReservation::default());
    memory.try_grow(&mut held, memory.large_bytes_max() - (512 << 10)).unwrap();
    node.check(query(), |_| {}).await;
    assert_eq!(node.rounds, [1, 1]);
    node.divide_at((600..9_600).step_by(600));
    node.check(query(), |_| {}).await;
    assert_eq!(node.rounds, [16]);
}

#[tokio::test(start_paused = true)]
async fn thousands_of_empty_ranges_are_read_a_window_at_a_time() {
    let mut node = PlayedNode::new(1999..2000);
    node.divide_at(1..2000);
    node.check(RangeQuery { limit: Some(1), ..all_keys() }, |_| {}).await;
    assert_eq!(node.rounds.len(), 2 + 2000 / RangeWindow::WIDTH_MAX);
    assert_eq!(node.rounds.iter().max(), Some(&RangeWindow::WIDTH_MAX));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_read_ahead_near_the_limit_after_full_pages_or_without_spare_memory() {
    let mut node = PlayedNode::new(0..100);
    node.divide_at((10..100).step_by(10));
    node.check(RangeQuery { limit: Some(15), ..all_keys() }, |_| {}).await;
    assert_eq!(node.rounds, [1; 2]);
    node.check(RangeQuery { page_bytes: 42, ..all_keys() }, |_| {}).await;
    assert_eq!(node.rounds, [1; 20]);
    let (mut held, mut more) = (CallReservation::default(), CallReservation::default());
    while node.dispatcher.memory.try_grow_spare(&mut more, 64 << 10) {
        held.merge(std::mem::take(&mut more));
    }
    node.check(all_keys(), |_| {}).await;
    assert_eq!(node.rounds, [1; 10]);
}

#[tokio::test(start_paused = true)]
async fn a_silent_range_and_an_intent_beyond_the_limit_do_not_delay_a_scan() {
    let mut node = PlayedNode::new(10..100);
    node.divide_at((10..100).step_by(10));
    (node.silent, node.locked) = (Some(key(30)), Some(key(40)));
    node.check(RangeQuery { limit: Some(15), ..all_keys() }, |_| {}).await;
    assert_eq!(node.rounds, [1, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_scan_that_lost_its_time_in_a_failover_can_be_retried() {
    for is_failover in [true, false] {
        let mut node = PlayedNode::new(0..20);
        node.divide_at(10..11);
        node.silent = Some(key(10));
        let deadline = Instant::now() + Duration::from_secs(3);
        let first_answer = deadline - Duration::from_millis(900);
        let at = ReadOptions { version: VERSION, ..ReadOptions::default() };
        let (dispatcher, deadline) = (Arc::clone(&node.dispatcher), PageDeadline::Until(deadline));
        let mut reader = RangeReader::new(dispatcher, all_keys(), at, deadline);
        let mut scan = tokio::spawn(async move {
            assert_eq!(reader.next_page().await.unwrap().unwrap().0.entries.len(), 10);
            let failure = reader.next_page().await.unwrap_err();
            reader.explain_failure(failure)
        });
        let failure = loop {
            if let Ok(failure) = timeout(ROUND, &mut scan).await {
                break failure.unwrap();
            }
            let is_early = Instant::now() < first_answer;
            if is_early && !is_failover {
                continue;
            }
            for request in node.connection.take_sent() {
                let tag = request.tag;
                let answer = node.answer(request).filter(|_| !is_early);
                let answer = answer.unwrap_or_else(|| refusal(Kind::NotReady(Default::default())));
                node.connection.end(tag, RequestOutcome::Answered(Some(answer)));
            }
        };
        match failure {
            Failure::RangeUnavailable { .. } => assert!(is_failover),
            Failure::ChangeRefused { code: tonic::Code::DeadlineExceeded, .. } => {
                assert!(!is_failover)
            }
            other => panic!("{other:?}"),
        }
    }
}

fn some_numbers(random: &mut SeededRandom) -> std::vec::IntoIter<u64> {
    let distance = 1 + random.below(12);
    let numbers: Vec<u64> = (0..200).filter(|_| random.below(distance) == 0).collect();
    numbers.into_iter()
}

#[tokio::test(start_paused = true)]
async fn scans_equal_a_model_under_splits_merges_and_intents() {
    for seed in 0..300 {
        println!("seed {seed}");
        let mut random = SeededRandom::new(seed);
        let mut node = PlayedNode::new(some_numbers(&mut random));
        node.divide_at(some_numbers(&mut random));
        node.locked = Some(key(random.below(200)));
        node.counted_max = 1 + random.below(8) as usize;
        node.slice_bounds = some_numbers(&mut random).map(key).collect();
        let count_only = random.below(5) == 0;
        let query = RangeQuery {
            start: if random.below(3) == 0 { Bytes::new() } else { key(random.below(100)) },
            end: if random.below(3) == 0 { Bytes::new() } else { key(100 + random.below(100)) },
            limit: (!count_only && random.below(2) == 0).then(|| 1 + random.below(40)),
            reverse: random.below(2) == 0,
            keys_only: random.below(2) == 0,
            count_only,
            page_bytes: 7 << random.below(6),
        };
        let change = |node: &mut PlayedNode| {
            if node.epoch.version < 4 && random.below(4) == 0 {
                node.divide_at(some_numbers(&mut random));
            }
        };
        node.check(query, change).await;
        assert!(!node.dispatcher.memory.has_open_calls(), "all memory is released");
    }
}
