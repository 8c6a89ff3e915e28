//! Tests of the client with members that change, fail, or respond late.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod fake;

use fake::{CLUSTER, Fake};
use futures::FutureExt as _;
use rangedb_placement_client::{LocalOracle, PlacementClient, PlacementError, TimestampClient};
use rangedb_proto::internal::v1::LookupRangesRequest;
use rangedb_types::{ClusterId, Timestamp};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const LIMIT: Duration = Duration::from_secs(20);

fn soon() -> Instant {
    Instant::now() + LIMIT
}

/// Returns the number of the member that answers, from 1.
async fn look_up(
    client: &PlacementClient,
    limit: u32,
    deadline: Instant,
) -> Result<u64, PlacementError> {
    let attempt = |mut rpc: rangedb_placement_client::PlacementRpc| async move {
        rpc.lookup_ranges(LookupRangesRequest { limit, ..Default::default() }).await
    };
    client.call(attempt, deadline).await.map(|response| response.routes[0].leader_replica_id)
}

async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let limit = soon();
    while !condition() {
        assert!(Instant::now() < limit, "{what} did not happen");
        tokio::task::yield_now().await;
    }
}

struct Timestamps {
    client: Arc<TimestampClient>,
    cancel: CancellationToken,
}

impl Timestamps {
    fn start(fake: &Fake) -> Self {
        let cancel = CancellationToken::new();
        let placement = PlacementClient::new(fake.addresses());
        Self { client: TimestampClient::start(placement, cancel.clone()), cancel }
    }

    fn get(
        &self,
        deadline: Instant,
    ) -> impl Future<Output = Result<Timestamp, PlacementError>> + 'static {
        let client = self.client.clone();
        async move { client.get(deadline).await }
    }
}

#[tokio::test]
async fn a_call_finds_and_follows_the_leader() {
    let fake = Fake::start(3).await;
    fake.quorum.leader.send_replace(2);
    let client = PlacementClient::new(vec![fake.addresses()[0].clone()]);
    assert_eq!(look_up(&client, 1, soon()).await.unwrap(), 3);
    assert_eq!(client.leader_address().as_ref(), Some(&fake.addresses()[2]));
    fake.quorum.leader.send_replace(1);
    assert_eq!(look_up(&client, 1, soon()).await.unwrap(), 2);
}

#[tokio::test]
async fn a_dead_member_is_skipped() {
    let fake = Fake::start(2).await;
    let dead = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = dead.local_addr().unwrap().to_string();
    drop(dead);
    let client = PlacementClient::new([vec![address], fake.addresses()].concat());
    assert_eq!(look_up(&client, 1, soon()).await.unwrap(), 1);
}

#[tokio::test]
async fn an_unresponsive_member_is_skipped() {
    let fake = Fake::start(2).await;
    let mute = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = mute.local_addr().unwrap().to_string();
    let client = PlacementClient::new([vec![address], fake.addresses()].concat());
    assert_eq!(look_up(&client, 1, soon()).await.unwrap(), 1);
}

#[tokio::test]
async fn without_a_leader_calls_end_at_their_deadline() {
    let fake = Fake::start(2).await;
    fake.quorum.leader.send_replace(usize::MAX);
    let client = PlacementClient::new(fake.addresses());
    let call = look_up(&client, 1, Instant::now() + Duration::from_millis(300));
    let error = tokio::time::timeout(LIMIT, call).await.expect("it ends").unwrap_err();
    assert!(matches!(&error, PlacementError::NoLeader { .. }) && error.is_retryable(), "{error}");
    fake.quorum.leader.send_replace(0);
    assert_eq!(look_up(&client, 1, soon()).await.unwrap(), 1);
}

#[tokio::test]
async fn refusals_of_the_leader_are_not_retried() {
    let fake = Fake::start(1).await;
    let client = PlacementClient::new(fake.addresses());
    let error = look_up(&client, 0, soon()).await.unwrap_err();
    assert!(error.refusal().is_some() && !error.is_retryable(), "{error}");
}

#[tokio::test]
async fn bad_addresses_are_named() {
    let client = PlacementClient::new(vec!["nonsense".to_owned()]);
    let error = look_up(&client, 1, Instant::now() + Duration::from_millis(100)).await.unwrap_err();
    assert!(error.to_string().contains("nonsense"), "{error}");
}

const OTHER_CLUSTER: ClusterId = ClusterId(8);
/// Timeout for calls that must fail.
const SHORT: Duration = Duration::from_millis(700);

#[tokio::test]
async fn an_address_that_belongs_to_another_cluster_is_skipped() {
    let (own, other) = (Fake::start(1).await, Fake::start(1).await);
    other.quorum.cluster_id.send_replace(OTHER_CLUSTER);
    let addresses = vec![other.addresses()[0].clone(), own.addresses()[0].clone()];
    // A storage node has stored its cluster, and a gateway knows it from an earlier contact.
    let client = PlacementClient::of_cluster(addresses, Some(CLUSTER));
    for _ in 0..5 {
        assert_eq!(look_up(&client, 1, soon()).await.unwrap(), 1);
        assert_eq!(client.leader_address().as_ref(), Some(&own.addresses()[0]));
        client.invalidate_leader();
    }
    assert_eq!(client.foreign_clusters(), None);
    // Without any other address, the configuration or the client's cluster is wrong.
    let lost = PlacementClient::of_cluster(other.addresses(), Some(CLUSTER));
    look_up(&lost, 1, Instant::now() + SHORT).await.unwrap_err();
    let owners = lost.foreign_clusters().unwrap();
    assert!(owners.contains(&format!("to cluster {OTHER_CLUSTER}")), "{owners}");
}

#[tokio::test]
async fn a_leader_address_that_belongs_to_another_cluster_is_abandoned() {
    let fake = Fake::start(1).await;
    let client = PlacementClient::new(fake.addresses());
    assert_eq!(client.cluster_id(), None);
    look_up(&client, 1, soon()).await.unwrap();
    assert_eq!(client.cluster_id(), Some(CLUSTER));
    // The connection stays open or reconnects by itself, so the client does not notice the change.
    fake.quorum.cluster_id.send_replace(OTHER_CLUSTER);
    let error = look_up(&client, 1, Instant::now() + SHORT).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("cluster"), "{error}");
    assert_eq!(client.cluster_id(), Some(CLUSTER));
    fake.quorum.cluster_id.send_replace(CLUSTER);
    look_up(&client, 1, soon()).await.unwrap();
}

#[tokio::test]
async fn no_cluster_is_selected_if_addresses_belong_to_different_ones() {
    let (one, other) = (Fake::start(1).await, Fake::start(1).await);
    other.quorum.cluster_id.send_replace(OTHER_CLUSTER);
    let addresses = [one.addresses(), other.addresses()].concat();
    let client = PlacementClient::new(addresses.clone());
    let error = look_up(&client, 1, Instant::now() + SHORT).await.unwrap_err().to_string();
    for (address, cluster_id) in addresses.iter().zip([CLUSTER, OTHER_CLUSTER]) {
        assert!(error.contains(&format!("{address} to cluster {cluster_id}")), "{error}");
    }
    assert_eq!(client.cluster_id(), None);
    // The address returns to its original cluster, and the process is not restarted.
    other.quorum.cluster_id.send_replace(CLUSTER);
    look_up(&client, 1, soon()).await.unwrap();
}

#[tokio::test]
async fn timestamps_of_another_cluster_are_not_used() {
    let fake = Fake::start(1).await;
    let timestamps = Timestamps::start(&fake);
    timestamps.get(soon()).await.unwrap();
    fake.quorum.cluster_id.send_replace(OTHER_CLUSTER);
    // The stream ends when the process behind the address changes. Until then it may return timestamps.
    fake.quorum.leader.send_replace(usize::MAX);
    while timestamps.get(Instant::now() + SHORT).await.is_ok() {}
    let fetches = fake.quorum.fetches.load(Ordering::SeqCst);
    let waiting = tokio::spawn(timestamps.get(soon()));
    fake.quorum.leader.send_replace(0);
    let error = timestamps.get(Instant::now() + SHORT).await.unwrap_err();
    assert!(matches!(error, PlacementError::NoLeader { .. }), "{error}");
    assert!(!waiting.is_finished());
    fake.quorum.cluster_id.send_replace(CLUSTER);
    waiting.await.unwrap().unwrap();
    assert!(fake.quorum.fetches.load(Ordering::SeqCst) > fetches);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_are_unique_and_come_in_batches() {
    const CALLERS: u64 = 64;
    const CALLS: u64 = 500;
    let fake = Fake::start(1).await;
    let timestamps = Timestamps::start(&fake);
    let mut callers = Vec::new();
    for _ in 0..CALLERS {
        let client = timestamps.client.clone();
        callers.push(tokio::spawn(async move {
            let mut last = Timestamp::ZERO;
            let mut seen = Vec::new();
            for _ in 0..CALLS {
                let next = client.get(soon()).await.unwrap();
                assert!(next > last, "{next} after {last}");
                last = next;
                seen.push(next);
            }
            seen
        }));
    }
    let mut all = Vec::new();
    for caller in callers {
        all.extend(caller.await.unwrap());
    }
    all.sort_unstable();
    all.dedup();
    assert_eq!(all.len() as u64, CALLERS * CALLS);
    assert!(timestamps.client.latest_seen() >= *all.last().unwrap());
    let fetches = fake.quorum.fetches.load(Ordering::SeqCst);
    assert!(fetches < CALLERS * CALLS / 4, "{fetches} fetches");
}

#[tokio::test]
async fn a_batch_serves_only_requests_that_came_before_its_fetch() {
    let fake = Fake::start(1).await;
    let timestamps = Timestamps::start(&fake);
    timestamps.get(soon()).await.unwrap();
    fake.quorum.hold.send_replace(true);
    let before = fake.quorum.fetches.load(Ordering::SeqCst);
    let first = tokio::spawn(timestamps.get(soon()));
    eventually("the first fetch", || fake.quorum.fetches.load(Ordering::SeqCst) > before).await;
    // This request arrives while the first fetch is in flight, and must get its own fetch.
    let second = tokio::spawn(timestamps.get(soon()));
    eventually("the second request", || !second.is_finished()).await;
    fake.quorum.hold.send_replace(false);
    let (first, second) = (first.await.unwrap().unwrap(), second.await.unwrap().unwrap());
    assert_ne!(first, second);
    eventually("a fetch of its own", || fake.quorum.fetches.load(Ordering::SeqCst) >= before + 2)
        .await;
}

#[tokio::test]
async fn late_responses_are_dropped() {
    let fake = Fake::start(1).await;
    let timestamps = Timestamps::start(&fake);
    timestamps.get(soon()).await.unwrap();
    fake.quorum.hold.send_replace(true);
    let error = timestamps.get(Instant::now() + Duration::from_millis(50)).await.unwrap_err();
    assert!(matches!(error, PlacementError::NoLeader { .. }));
    // The next request gets a timestamp that was not allocated for an earlier one.
    let made = fake.quorum.next_timestamp.load(Ordering::SeqCst);
    let next = tokio::spawn(timestamps.get(soon()));
    fake.quorum.hold.send_replace(false);
    assert!(next.await.unwrap().unwrap() > Timestamp(made));
}

#[tokio::test]
async fn waiting_requests_move_to_the_next_leader() {
    let fake = Fake::start(3).await;
    let timestamps = Timestamps::start(&fake);
    let before = timestamps.get(soon()).await.unwrap();
    fake.quorum.hold.send_replace(true);
    let fetches = fake.quorum.fetches.load(Ordering::SeqCst);
    let waiting: Vec<_> = (0..10).map(|_| tokio::spawn(timestamps.get(soon()))).collect();
    eventually("a fetch", || fake.quorum.fetches.load(Ordering::SeqCst) > fetches).await;
    fake.quorum.leader.send_replace(1);
    fake.quorum.hold.send_replace(false);
    for waiter in waiting {
        assert!(waiter.await.unwrap().unwrap() > before);
    }
}

#[tokio::test]
async fn waiting_requests_survive_the_death_of_the_leader() {
    let mut fake = Fake::start(2).await;
    let timestamps = Timestamps::start(&fake);
    let before = timestamps.get(soon()).await.unwrap();
    fake.members.remove(0).abort();
    fake.quorum.leader.send_replace(1);
    assert!(timestamps.get(soon()).await.unwrap() > before);
}

#[tokio::test]
async fn a_hanging_stream_is_replaced() {
    let fake = Fake::start(2).await;
    let timestamps = Timestamps::start(&fake);
    timestamps.get(soon()).await.unwrap();
    fake.quorum.hold.send_replace(true);
    let waiting = tokio::spawn(timestamps.get(soon()));
    let before = fake.quorum.fetches.load(Ordering::SeqCst);
    // The same request is sent again on a new stream.
    eventually("another fetch", || fake.quorum.fetches.load(Ordering::SeqCst) > before + 1).await;
    fake.quorum.hold.send_replace(false);
    waiting.await.unwrap().unwrap();
}

#[tokio::test]
async fn shutdown_ends_every_request() {
    let fake = Fake::start(1).await;
    fake.quorum.leader.send_replace(usize::MAX);
    let timestamps = Timestamps::start(&fake);
    let waiting = tokio::spawn(timestamps.get(soon()));
    tokio::task::yield_now().await;
    timestamps.cancel.cancel();
    timestamps.client.stopped().await;
    assert!(matches!(waiting.await.unwrap(), Err(PlacementError::Stopped)));
    assert!(matches!(timestamps.get(soon()).await, Err(PlacementError::Stopped)));
}

/// A member in the client's process, with the counter of the quorum.
struct LocalMember {
    quorum: Arc<fake::Quorum>,
    generation: u64,
    has_lease: AtomicBool,
}

impl LocalOracle for LocalMember {
    fn belongs_to(&self, cluster_id: ClusterId, generation: u64) -> bool {
        (cluster_id, generation) == (CLUSTER, self.generation)
    }

    fn allocate(&self, count: u32) -> Option<Timestamp> {
        let counter = &self.quorum.next_timestamp;
        let next = || Timestamp(counter.fetch_add(count.into(), Ordering::SeqCst));
        self.has_lease.load(Ordering::SeqCst).then(next)
    }

    fn guarded_job_ids(&self) -> Vec<u64> {
        Vec::new()
    }
}

fn with_local_member(
    fake: &Fake,
    generation: u64,
    has_lease: bool,
) -> (Arc<TimestampClient>, Arc<LocalMember>) {
    let (quorum, has_lease) = (fake.quorum.clone(), AtomicBool::new(has_lease));
    let member = Arc::new(LocalMember { quorum, generation, has_lease });
    let local: Weak<dyn LocalOracle> = Arc::<LocalMember>::downgrade(&member);
    let placement = PlacementClient::new(fake.addresses());
    (TimestampClient::start_with(placement, Some(local), CancellationToken::new()), member)
}

/// Regression: of two writes of one key in one message, the second got the smaller version.
#[tokio::test]
async fn a_direct_call_does_not_overtake_requests_that_wait_for_a_fetch() {
    let fake = Fake::start(1).await;
    let (client, member) = with_local_member(&fake, 0, false);
    client.get(soon()).await.unwrap();
    fake.quorum.hold.send_replace(true);
    let fetches = fake.quorum.fetches.load(Ordering::SeqCst);
    let (mut sent, mut queued) = (Box::pin(client.get(soon())), Box::pin(client.get(soon())));
    assert!((&mut sent).now_or_never().is_none());
    eventually("a fetch", || fake.quorum.fetches.load(Ordering::SeqCst) > fetches).await;
    assert!((&mut queued).now_or_never().is_none());
    member.has_lease.store(true, Ordering::SeqCst);
    let direct = client.get(soon()).await.unwrap();
    fake.quorum.hold.send_replace(false);
    let (sent, queued) = (sent.await.unwrap(), queued.await.unwrap());
    assert!(sent < queued && queued < direct, "{sent}, {queued}, {direct}");
}

#[tokio::test]
async fn a_local_member_is_called_directly_while_it_has_the_lease_of_the_same_placement() {
    for (generation, has_lease, fetches) in [(0, true, 0), (0, false, 1), (7, true, 1)] {
        let fake = Fake::start(1).await;
        let (client, _member) = with_local_member(&fake, generation, has_lease);
        let first = client.get(soon()).await.unwrap();
        let before = fake.quorum.fetches.load(Ordering::SeqCst);
        let second = client.get(soon()).await.unwrap();
        assert!(second > first && client.latest_seen() == second);
        assert_eq!(fake.quorum.fetches.load(Ordering::SeqCst) - before, fetches);
    }
}

#[tokio::test]
async fn aligned_timestamps_are_distinct_and_in_order_among_others() {
    for has_lease in [false, true] {
        let fake = Fake::start(1).await;
        let (client, _member) = with_local_member(&fake, 0, has_lease);
        client.get(soon()).await.unwrap();
        let is_aligned = |number: usize| number % 3 != 1;
        let mut requests: Vec<_> =
            (0..600).map(|number| Box::pin(client.request(is_aligned(number), soon()))).collect();
        let at_once: Vec<_> = requests.iter_mut().map(|it| it.now_or_never()).collect();
        let mut last = Timestamp::ZERO;
        for (number, (request, answer)) in requests.into_iter().zip(at_once).enumerate() {
            let timestamp = match answer {
                Some(answer) => answer.unwrap(),
                None => request.await.unwrap(),
            };
            assert!(timestamp > last && (timestamp.is_aligned() || !is_aligned(number)));
            last = timestamp;
        }
        assert!(client.latest_seen() >= last);
    }
}

#[tokio::test]
async fn an_idle_client_fetches_a_timestamp() {
    let fake = Fake::start(1).await;
    fake.quorum.next_timestamp.store(500, Ordering::SeqCst);
    let timestamps = Timestamps::start(&fake);
    eventually("a first timestamp", || timestamps.client.latest_seen() >= Timestamp(500)).await;
}
