//! Two nodes in one process.

use super::{
    AddressBook, FrameHeader, Inbound, NodeIdentity, Outbound, Outbox, RaftReceiver, RaftSender,
    ReachabilityChecker,
};
use crate::service::raft_transport_service;
use crate::snapshot::{
    DeliveryDone, SnapshotInbox, SnapshotReceiver, SnapshotSettings, StagedSnapshot,
};
use futures::stream;
use raft::eraftpb::{Entry, Message, MessageType};
use rangedb_placement_client::GuardedJobs;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::raft_transport_client::RaftTransportClient;
use rangedb_replica::ReplicaOptions;
use rangedb_replica::support::{SupportEpoch, SupportTable};
use rangedb_service::grpc;
use rangedb_types::{
    ClusterId, Epoch, MonotonicTime, NodeId, RangeDescriptor, RangeId, ReplicaId, Span,
};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

const LIMIT: Duration = Duration::from_secs(20);
const CLUSTER: ClusterId = ClusterId(42);
const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);

pub(super) fn append_of(size: usize) -> Outbound {
    let mut message = message(MessageType::MsgAppend, 1);
    let entry = Entry { data: vec![7; size].into(), ..Entry::default() };
    message.mut_entries().push(entry);
    outbound(message)
}

fn message(kind: MessageType, index: u64) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    (message.from, message.to, message.index) = (11, 22, index);
    message
}

fn outbound(message: Message) -> Outbound {
    Outbound {
        to_node: TWO,
        range_id: RangeId(5),
        from_replica: ReplicaId(11),
        to_replica: ReplicaId(22),
        epoch: Epoch { version: 3, conf_version: 4 },
        span: Arc::new(Span { start: b"a".to_vec(), end: b"m".to_vec() }),
        message: Some(message),
        removal_proof: None,
        support_epoch: None,
    }
}

fn frame(hello: Option<wire::RaftHello>, messages: Vec<wire::RaftMessage>) -> wire::RaftMessages {
    let support = Some(wire::SupportHeader::default());
    wire::RaftMessages { hello, messages, support, ..Default::default() }
}

struct Receiver(mpsc::UnboundedSender<Inbound>);

impl RaftReceiver for Receiver {
    fn deliver(&self, messages: Vec<Inbound>) {
        for message in messages {
            self.0.send(message).expect("the test listens");
        }
    }

    fn receive_header(&self, _header: &FrameHeader) -> Option<SupportEpoch> {
        None
    }

    fn receive_notices(&self, _notices: Vec<wire::RangeNotice>) {}

    fn receive_closed_timestamps(
        &self,
        _from: NodeId,
        _epoch: Option<SupportEpoch>,
        _update: &wire::ClosedTimestampUpdate,
    ) {
    }
}

struct NoSnapshots;

impl SnapshotReceiver for NoSnapshots {
    fn offer_snapshot(&self, _range: RangeDescriptor, _to: ReplicaId, done: DeliveryDone) {
        done(Ok(()));
    }

    fn deliver_snapshot(&self, _staged: StagedSnapshot, done: DeliveryDone) {
        done(Err("not here".to_owned()));
    }
}

/// A node that receives messages.
struct Node {
    address: SocketAddr,
    received: mpsc::UnboundedReceiver<Inbound>,
    guarded_jobs: Arc<GuardedJobs>,
    cancel: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

impl Node {
    async fn start(identity: NodeIdentity, address: &str) -> Self {
        let listener = TcpListener::bind(address).await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let (sender, received) = mpsc::unbounded_channel();
        let cancel = CancellationToken::new();
        let inbox = SnapshotInbox::new(
            identity,
            std::env::temp_dir(),
            SnapshotSettings::default(),
            Arc::new(NoSnapshots),
        );
        let guarded_jobs = Arc::default();
        let service = raft_transport_service(
            identity,
            Arc::new(Receiver(sender)),
            Box::new(drop),
            Arc::clone(&guarded_jobs),
            Arc::new(inbox),
            cancel.clone(),
        );
        let serving = tonic::service::Routes::new(service);
        let serving = grpc::serve(serving, listener, cancel.clone());
        let server = tokio::spawn(serving);
        Self { address, received, guarded_jobs, cancel, server }
    }

    async fn next(&mut self) -> Inbound {
        timeout(LIMIT, self.received.recv()).await.expect("in time").expect("running")
    }

    async fn stop(self) {
        self.cancel.cancel();
        timeout(LIMIT, self.server).await.expect("stops in time").expect("no panic");
    }
}

fn identity(node_id: NodeId) -> NodeIdentity {
    NodeIdentity { cluster_id: CLUSTER, node_id }
}

fn outbox() -> Arc<Outbox> {
    let addresses = Arc::new(AddressBook::default());
    let support = SupportTable::new(1, ReplicaOptions::default(), MonotonicTime::default());
    Outbox::new(identity(ONE), 64 << 20, addresses, Arc::new(support), Handle::current())
}

fn addresses(address: SocketAddr) -> HashMap<NodeId, String> {
    HashMap::from([(TWO, address.to_string())])
}

/// Sends heartbeats until one arrives: those sent during an outage are lost.
async fn until_received(outbox: &Outbox, node: &mut Node, index: u64) {
    let deadline = Instant::now() + LIMIT;
    loop {
        assert!(Instant::now() < deadline, "nothing arrives");
        outbox.send(vec![outbound(message(MessageType::MsgHeartbeat, index))]);
        let next = timeout(Duration::from_millis(20), node.received.recv()).await;
        if next.is_ok_and(|inbound| {
            inbound.is_some_and(|inbound| inbound.message.is_some_and(|m| m.index == index))
        }) {
            return;
        }
    }
}

async fn until_unreachable(outbox: &Outbox) {
    let deadline = Instant::now() + LIMIT;
    while !outbox.is_unreachable(TWO) {
        assert!(Instant::now() < deadline, "still thought reachable");
        outbox.send(vec![outbound(message(MessageType::MsgHeartbeat, 1))]);
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_node_learns_of_a_job_and_of_its_end_before_the_next_message() {
    let (mut node, outbox) = (Node::start(identity(TWO), "127.0.0.1:0").await, outbox());
    let jobs = Arc::<GuardedJobs>::default();
    outbox.name_guarded_jobs(Arc::clone(&jobs));
    outbox.set_addresses(addresses(node.address));
    for (number, ids) in (1..).zip([vec![], vec![7], vec![]]) {
        jobs.update(rangedb_types::Timestamp(number), ids.clone());
        until_received(&outbox, &mut node, number).await;
        assert_eq!(node.guarded_jobs.ids(), ids);
    }
    outbox.stop().await;
    node.stop().await;
}

#[tokio::test]
async fn messages_arrive_whole_and_in_order() {
    let mut node = Node::start(identity(TWO), "127.0.0.1:0").await;
    let outbox = outbox();
    assert!(outbox.is_unreachable(TWO));
    outbox.set_addresses(addresses(node.address));
    assert!(!outbox.is_unreachable(TWO));
    let sent: Vec<_> = (0..1000)
        .map(|index| outbound(message(MessageType::MsgAppendResponse, index)))
        .chain([append_of(5 << 20)])
        .collect();
    outbox.send(sent.clone());
    for expected in sent {
        let inbound = node.next().await;
        assert_eq!(inbound.from_node, ONE);
        assert_eq!(inbound.message, expected.message);
        assert_eq!(inbound.epoch, expected.epoch);
        assert_eq!(inbound.span, *expected.span);
        assert_eq!((inbound.from_replica, inbound.to_replica), (ReplicaId(11), ReplicaId(22)));
    }
    outbox.stop().await;
    node.stop().await;
}

#[tokio::test]
async fn messages_that_must_not_be_sent_are_dropped() {
    let mut node = Node::start(identity(TWO), "127.0.0.1:0").await;
    let outbox = outbox();
    outbox.set_addresses(addresses(node.address));
    outbox.send(vec![
        outbound(message(MessageType::MsgPropose, 1)),
        outbound(message(MessageType::MsgReadIndex, 2)),
        outbound(message(MessageType::MsgHeartbeat, 3)),
    ]);
    assert_eq!(node.next().await.message.expect("a message").index, 3);
    // The receiver drops forbidden messages too, in case a sender does not.
    let endpoint = grpc::endpoint(&node.address.to_string()).expect("an address");
    let channel = endpoint.connect().await.expect("connects");
    let messages = [MessageType::MsgPropose, MessageType::MsgHeartbeatResponse]
        .map(|kind| super::wire::encode(&outbound(message(kind, 4)), ONE));
    let frame = frame(Some(super::hello(identity(ONE), TWO)), messages.to_vec());
    RaftTransportClient::new(channel).raft(stream::iter([frame])).await.expect("taken");
    let kind = node.next().await.message.expect("a message").get_msg_type();
    assert_eq!(kind, MessageType::MsgHeartbeatResponse);
    outbox.stop().await;
    node.stop().await;
}

/// A leader of the release 49b7c6a0 would take the answer to its heartbeat for a promise, and extend its lease.
#[tokio::test]
async fn a_frame_without_support_is_dropped() {
    let mut node = Node::start(identity(TWO), "127.0.0.1:0").await;
    let endpoint = grpc::endpoint(&node.address.to_string()).expect("an address");
    let channel = endpoint.connect().await.expect("connects");
    let heartbeat = |index| {
        vec![super::wire::encode(&outbound(message(MessageType::MsgHeartbeat, index)), ONE)]
    };
    let first = frame(Some(super::hello(identity(ONE), TWO)), heartbeat(1));
    let frames = [wire::RaftMessages { support: None, ..first }, frame(None, heartbeat(2))];
    RaftTransportClient::new(channel).raft(stream::iter(frames)).await.expect("taken");
    assert_eq!(node.next().await.message.expect("a message").index, 2);
    node.stop().await;
}

#[tokio::test]
async fn streams_of_other_clusters_and_for_other_nodes_are_rejected() {
    let node = Node::start(identity(TWO), "127.0.0.1:0").await;
    let endpoint = grpc::endpoint(&node.address.to_string()).expect("an address");
    let channel = endpoint.connect().await.expect("connects");
    let refuse = async |hello: Option<wire::RaftHello>, from: NodeId| {
        let message = super::wire::encode(&outbound(message(MessageType::MsgHeartbeat, 1)), from);
        let frame = frame(hello, vec![message]);
        let mut client = RaftTransportClient::new(channel.clone());
        client.raft(stream::iter([frame])).await.expect_err("refused").code()
    };
    let stranger = NodeIdentity { cluster_id: ClusterId(43), node_id: ONE };
    let refused = tonic::Code::FailedPrecondition;
    assert_eq!(refuse(Some(super::hello(stranger, TWO)), ONE).await, refused);
    assert_eq!(refuse(Some(super::hello(identity(ONE), NodeId(3))), ONE).await, refused);
    let malformed = tonic::Code::InvalidArgument;
    assert_eq!(refuse(None, ONE).await, malformed);
    assert_eq!(refuse(Some(super::hello(identity(ONE), TWO)), NodeId(9)).await, malformed);
    node.stop().await;
}

#[tokio::test]
async fn messages_reach_a_node_again_after_it_restarts_or_moves() {
    let mut node = Node::start(identity(TWO), "127.0.0.1:0").await;
    let outbox = outbox();
    outbox.set_addresses(addresses(node.address));
    until_received(&outbox, &mut node, 1).await;
    let address = node.address;
    node.stop().await;
    until_unreachable(&outbox).await;
    let mut node = Node::start(identity(TWO), &address.to_string()).await;
    until_received(&outbox, &mut node, 2).await;
    assert!(!outbox.is_unreachable(TWO));
    let mut elsewhere = Node::start(identity(TWO), "127.0.0.1:0").await;
    outbox.set_addresses(addresses(elsewhere.address));
    until_received(&outbox, &mut elsewhere, 3).await;
    outbox.set_addresses(HashMap::new());
    assert!(outbox.is_unreachable(TWO));
    outbox.stop().await;
    node.stop().await;
    elsewhere.stop().await;
}

/// With TLS, a node refuses a certificate after the client has connected.
#[tokio::test]
async fn a_node_that_ends_all_connections_is_tried_less_and_less_often() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let outbox = outbox();
    outbox.set_addresses(addresses(listener.local_addr().expect("bound")));
    let (mut attempts, end) = (0, Instant::now() + Duration::from_secs(2));
    while Instant::now() < end || (attempts < 3 && Instant::now() < end + LIMIT) {
        outbox.send(vec![outbound(message(MessageType::MsgHeartbeat, 1))]);
        let accepted = timeout(Duration::from_millis(5), listener.accept()).await;
        attempts += u32::from(accepted.is_ok());
    }
    assert!((3..30).contains(&attempts), "{attempts} attempts");
    outbox.stop().await;
}

/// A wrong `--advertise` address: no process listens there, or another node does.
#[tokio::test]
async fn the_reachability_checker_reports_which_nodes_fail_and_why() {
    let (two, three) = (identity(TWO), NodeId(3));
    let node = Node::start(two, "127.0.0.1:0").await;
    let unused = TcpListener::bind("127.0.0.1:0").await.expect("a port").local_addr();
    let unused = unused.expect("bound").to_string();
    let book = Arc::new(AddressBook::default());
    let checker = Arc::new(ReachabilityChecker::default());
    let stop = CancellationToken::new();
    let greeting = Arc::clone(&checker).run(identity(ONE), Arc::clone(&book), stop.clone());
    let greeting = tokio::spawn(greeting);
    let failures = async |addresses: [&str; 2]| {
        let known = [(TWO, addresses[0].to_owned()), (three, addresses[1].to_owned())];
        book.set(HashMap::from(known));
        let deadline = Instant::now() + LIMIT;
        loop {
            let last = checker.last_results();
            if last.iter().map(|result| &*result.address).eq(addresses) {
                return last.into_iter().map(|result| result.failure).collect::<Vec<_>>();
            }
            assert!(Instant::now() < deadline, "no round with these addresses: {last:?}");
            tokio::task::yield_now().await;
        }
    };
    let address = node.address.to_string();
    let found = failures([&address, &unused]).await;
    assert_eq!(found[0], "");
    assert!(found[1].contains("refused"), "{found:?}");
    let found = failures([&unused, &address]).await;
    assert!(found[0].contains("refused"), "{found:?}");
    assert!(found[1].contains("this is node 2"), "{found:?}");
    stop.cancel();
    greeting.await.expect("ends");
    node.stop().await;
}
