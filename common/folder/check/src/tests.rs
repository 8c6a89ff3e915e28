//! Processes that consist of their folder check only, over real gRPC on loopback.

use crate::file::{FILE, OVERRIDE_FILE};
use crate::{FolderCheck, FolderCheckOptions, Peers};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::incarnations_server::Incarnations as _;
use rangedb_service::DataDir;
use rangedb_service::data_dir::IDENTITY_FILE;
use rangedb_service::grpc::{self, ConnectionInfo, PeerIdentity, ProcessKind, Security};
use rangedb_types::ClusterId;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Code;

const LIMIT: Duration = Duration::from_secs(60);

struct Process {
    check: Arc<FolderCheck>,
    address: String,
    server: JoinHandle<()>,
    rounds: Option<JoinHandle<()>>,
    stop: CancellationToken,
    _data_dir: Arc<DataDir>,
}

fn new_folder() -> TempDir {
    tempfile::tempdir().unwrap()
}

fn copy_of(folder: &TempDir) -> TempDir {
    let copy = new_folder();
    for file in [IDENTITY_FILE, FILE] {
        std::fs::copy(folder.path().join(file), copy.path().join(file)).unwrap();
    }
    copy
}

impl Process {
    /// Serves at a new address, and calls no peer yet.
    async fn listen(kind: ProcessKind, folder: &TempDir) -> Self {
        let data_dir = Arc::new(DataDir::open(folder.path(), kind.name()).unwrap());
        data_dir.set_cluster_id(ClusterId(7)).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (listen, security) = (address.clone(), Security::default());
        let options = FolderCheckOptions {
            kind,
            address: address.clone(),
            listen,
            security,
            is_enabled: true,
        };
        let check = FolderCheck::open(&data_dir, options).await.unwrap();
        let stop = CancellationToken::new();
        let server = tonic::service::Routes::new(check.grpc_service());
        let server = tokio::spawn(grpc::serve(server, listener, stop.clone()));
        Self { check, address, server, rounds: None, stop, _data_dir: data_dir }
    }

    fn call(mut self, peers: &[&Self]) -> Self {
        let addresses = peers.iter().map(|peer| peer.address.clone()).collect();
        let peers = Peers { addresses, are_needed: !peers.is_empty(), ..Peers::default() };
        let rounds = Arc::clone(&self.check).run(move || peers.clone(), self.stop.clone());
        self.rounds = Some(tokio::spawn(rounds));
        self
    }

    async fn node(folder: &TempDir, peers: &[&Self]) -> Self {
        Self::listen(ProcessKind::StorageNode, folder).await.call(peers)
    }

    /// The refusal, or `None` once the process is admitted.
    async fn outcome(&self) -> Option<String> {
        let decided = async {
            tokio::select! {
                () = self.check.admitted() => None,
                refusal = self.check.refused() => Some(refusal.to_string()),
            }
        };
        tokio::time::timeout(LIMIT, decided).await.unwrap()
    }

    async fn stop(self) {
        self.stop.cancel();
        self.server.abort();
        let _aborted = self.server.await;
        if let Some(rounds) = self.rounds {
            rounds.await.unwrap();
        }
    }
}

/// The folder of a node that has run once without peers.
async fn used_folder() -> TempDir {
    let folder = new_folder();
    let node = Process::node(&folder, &[]).await;
    assert_eq!(node.outcome().await, None);
    node.stop().await;
    folder
}

#[tokio::test(flavor = "multi_thread")]
async fn of_copies_that_start_at_once_exactly_one_is_admitted() {
    let folders = [new_folder(), new_folder()];
    let peers = [&Process::node(&folders[0], &[]).await, &Process::node(&folders[1], &[]).await];
    for _ in 0..5 {
        let original = used_folder().await;
        let copies = [copy_of(&original), copy_of(&original), original];
        let mut listening = Vec::new();
        for folder in &copies {
            listening.push(Process::listen(ProcessKind::StorageNode, folder).await);
        }
        let nodes: Vec<_> = listening.into_iter().map(|node| node.call(&peers)).collect();
        let outcomes = futures::future::join_all(nodes.iter().map(Process::outcome)).await;
        let mut admitted = nodes.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_none());
        let (Some((winner, _)), None) = (admitted.next(), admitted.next()) else {
            panic!("{outcomes:?}");
        };
        for (node, line) in nodes.iter().zip(&outcomes) {
            let names_both =
                |line: &String| line.contains(&node.address) && line.contains(&winner.address);
            assert!(line.as_ref().is_none_or(names_both), "{line:?}");
        }
        futures::future::join_all(nodes.into_iter().map(Process::stop)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_running_folder_is_refused_until_an_administrator_accepts_it() {
    let (peer_folder, folder) = (new_folder(), new_folder());
    let peer = Process::node(&peer_folder, &[]).await;
    let original = Process::node(&folder, &[&peer]).await;
    assert_eq!(original.outcome().await, None);
    let copy = copy_of(&folder);
    original.check.advance().await;
    assert_eq!(peer.check.observe(&original.check.process()).await, None);
    let metadata = original.check.metadata();
    original.stop().await;
    // The peer remembers it after a restart.
    assert_eq!(peer.outcome().await, None);
    peer.stop().await;
    let peer = Process::node(&peer_folder, &[]).await;

    let outdated = Process::node(&copy, &[&peer]).await;
    assert!(outdated.outcome().await.is_some());
    assert!(peer.check.check_sender(&metadata).is_ok(), "a refused copy supersedes nothing");
    outdated.stop().await;

    std::fs::write(copy.path().join(OVERRIDE_FILE), "").unwrap();
    let accepted = Process::node(&copy, &[&peer]).await;
    assert_eq!(accepted.outcome().await, None);
    assert!(!copy.path().join(OVERRIDE_FILE).exists());
    tokio::time::timeout(LIMIT, peer.check.sender_superseded(&metadata)).await.unwrap();
    assert!(peer.check.check_sender(&accepted.check.metadata()).is_ok());
    let original = Process::node(&folder, &[&peer]).await;
    assert!(original.outcome().await.unwrap().contains(&accepted.address));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_at_any_step_of_a_start_does_not_lock_the_folder_out() {
    let (peer_folder, folder) = (new_folder(), used_folder().await);
    let peer = Process::listen(ProcessKind::StorageNode, &peer_folder).await;
    for steps in 0..4 {
        let node = Process::listen(ProcessKind::StorageNode, &folder).await;
        if steps >= 1 {
            assert_eq!(peer.check.observe(&node.check.process()).await, None);
            peer.check.seen.lock().claim(&node.check.process(), true, tokio::time::Instant::now());
        }
        if steps >= 2 {
            node.check.begin_incarnation().await.unwrap();
        }
        if steps >= 3 {
            assert_eq!(peer.check.observe(&node.check.process()).await, None);
            node.check.advance().await;
        }
        node.stop().await;
    }
    let node = Process::node(&folder, &[&peer]).await;
    assert_eq!(node.outcome().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_no_peer_knows_is_found_at_the_former_address() {
    let folder = new_folder();
    let original = Process::node(&folder, &[]).await;
    assert_eq!(original.outcome().await, None);
    let copy = copy_of(&folder);
    let second = Process::node(&copy, &[]).await;
    assert!(second.outcome().await.unwrap().contains(&original.address));
    assert_eq!(
        second.check.check_call(&Default::default()).await.unwrap_err().code(),
        Code::Unavailable
    );
    assert_eq!(original.outcome().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_certificate_of_a_node_does_not_stop_a_member_that_serves() {
    let (member_folder, node_folder) = (new_folder(), new_folder());
    let member = Process::listen(ProcessKind::Placement, &member_folder).await.call(&[]);
    let node = Process::listen(ProcessKind::StorageNode, &node_folder).await;
    assert_eq!(member.outcome().await, None);
    let exchange = async |caller: &Process, certified: ProcessKind| {
        let newer = wire::SeenIncarnation {
            folder: member.check.folder.clone(),
            incarnation: Some(wire::Incarnation { number: 9, id: 9, counter: 9 }),
            address: "b:1".to_owned(),
        };
        let caller = Some(caller.check.process().into());
        let mut request = tonic::Request::new(wire::ExchangeRequest {
            caller,
            claims: false,
            callee: Some(newer),
        });
        let peer = Some(PeerIdentity::Process(certified.into()));
        request.extensions_mut().insert(ConnectionInfo { peer, ..Default::default() });
        let service = crate::Service(Arc::clone(&member.check));
        service.exchange(request).await.map(drop).map_err(|status| status.code())
    };
    assert_eq!(exchange(&node, ProcessKind::StorageNode).await, Ok(()));
    assert_eq!(exchange(&member, ProcessKind::StorageNode).await, Err(Code::PermissionDenied));
    assert_eq!(member.outcome().await, None);
    assert_eq!(exchange(&member, ProcessKind::Placement).await, Err(Code::Unavailable));
    assert!(member.outcome().await.is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_raises_only_the_counter_of_a_known_incarnation() {
    let (one_folder, other_folder) = (new_folder(), new_folder());
    let one = Process::listen(ProcessKind::StorageNode, &one_folder).await.call(&[]);
    let other = Process::listen(ProcessKind::StorageNode, &other_folder).await.call(&[]);
    assert_eq!((one.outcome().await, other.outcome().await), (None, None));
    let counter = || Some(one.check.seen.lock().newest(&other.check.folder)?.incarnation.counter);
    one.check.observe_streamed(other.check.process().into());
    assert!(counter().is_none() && one.check.running_peers().is_empty());
    assert_eq!(one.check.observe(&other.check.process()).await, None);
    let before = counter();
    other.check.advance().await;
    one.check.observe_streamed(other.check.process().into());
    assert!(counter() > before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_calls_another_only_while_it_hears_nothing_from_it() {
    let (one_folder, other_folder) = (new_folder(), new_folder());
    let other = Process::node(&other_folder, &[]).await;
    assert_eq!(other.outcome().await, None);
    let one = Process::listen(ProcessKind::StorageNode, &one_folder).await;
    let is_streaming = Arc::new(AtomicBool::new(true));
    let (rounds, mut counters) = tokio::sync::mpsc::unbounded_channel();
    // The stream leads from the other to the one, so only calls raise the counter that the other knows.
    let stream = {
        let (checks, is_streaming) =
            ([&one.check, &other.check].map(Arc::clone), Arc::clone(&is_streaming));
        move |_| {
            if is_streaming.load(Ordering::Relaxed) {
                checks[0].observe_streamed(checks[1].process().into());
            }
            let known =
                checks[1].seen.lock().newest(&checks[0].folder).map(|it| it.incarnation.counter);
            let _ended = rounds.send(known);
        }
    };
    let peers = Peers { addresses: [other.address.clone()].into(), ..Peers::default() };
    tokio::spawn(Arc::clone(&one.check).run_with_streams(
        move || peers.clone(),
        stream,
        one.stop.clone(),
    ));
    let first = counters.recv().await;
    assert_eq!([counters.recv().await, counters.recv().await], [first; 2]);
    is_streaming.store(false, Ordering::Relaxed);
    let raised = async { while counters.recv().await == first {} };
    tokio::time::timeout(LIMIT, raised).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_counter_has_gone_back_ends_when_it_is_called() {
    let (one_folder, resumed_folder) = (new_folder(), new_folder());
    let resumed = Process::node(&resumed_folder, &[]).await;
    assert_eq!(resumed.outcome().await, None);
    let one = Process::listen(ProcessKind::StorageNode, &one_folder).await;
    let mut later = resumed.check.process();
    (0..1000).for_each(|_| later.lineage = later.lineage.advanced());
    assert_eq!(one.check.observe(&later).await, None);
    let _one = one.call(&[&resumed]);
    tokio::time::timeout(LIMIT, resumed.check.refused()).await.unwrap();
}

#[test]
fn a_damaged_file_is_named() {
    let folder = new_folder();
    std::fs::write(folder.path().join(FILE), "{").unwrap();
    let error = crate::file::IncarnationFile::load(folder.path()).unwrap_err().to_string();
    assert!(error.contains(FILE) && error.contains("damaged"), "{error}");
}
