//! A placement quorum in one process, over real gRPC on loopback.

use crate::consensus::{Consensus, Options, ProposeError, StartError, Tuning};
use crate::state::{Command, Response, State};
use rangedb_host::SystemClock;
use rangedb_service::data_dir::{DataDirError, StorageFormat};
use rangedb_service::{DataDir, grpc};
use rangedb_types::{PlacementId, SupportedLevels};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Longer than any step of these tests takes.
pub(crate) const LIMIT: Duration = Duration::from_secs(20);

pub(crate) fn soon() -> Instant {
    Instant::now() + LIMIT
}

pub(crate) fn tuning() -> Tuning {
    Tuning {
        heartbeat: Duration::from_millis(80),
        election_timeout_min: Duration::from_millis(200),
        election_timeout_max: Duration::from_millis(400),
        entries_per_snapshot: 40,
        entries_kept: 10,
    }
}

pub(crate) struct Running {
    pub(crate) consensus: Arc<Consensus>,
    cancel: CancellationToken,
    server: JoinHandle<()>,
}

pub(crate) struct Quorum {
    folder: tempfile::TempDir,
    pub(crate) addresses: BTreeMap<PlacementId, String>,
    /// Bound until a member starts, so that no other process takes the port.
    pub(crate) listeners: BTreeMap<PlacementId, TcpListener>,
    pub(crate) running: BTreeMap<u64, Running>,
    /// Members that run a release with a newer feature level.
    pub(crate) upgraded: BTreeSet<u64>,
}

impl Quorum {
    /// Assigns addresses to members without starting them.
    pub(crate) async fn prepare(ids: impl IntoIterator<Item = u64>) -> Self {
        let mut quorum = Self {
            folder: tempfile::tempdir().unwrap(),
            addresses: BTreeMap::new(),
            listeners: BTreeMap::new(),
            running: BTreeMap::new(),
            upgraded: BTreeSet::new(),
        };
        for id in ids {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let id = PlacementId(id);
            quorum.addresses.insert(id, listener.local_addr().unwrap().to_string());
            quorum.listeners.insert(id, listener);
        }
        quorum
    }

    pub(crate) async fn formed(ids: impl IntoIterator<Item = u64> + Clone) -> Self {
        let mut quorum = Self::prepare(ids.clone()).await;
        for id in ids {
            quorum.start(id).await;
        }
        quorum.leader().await;
        quorum
    }

    pub(crate) fn path(&self, id: u64) -> PathBuf {
        self.folder.path().join(id.to_string())
    }

    pub(crate) async fn start(&mut self, id: u64) {
        let peers = self.addresses.clone();
        self.start_with(id, peers).await.unwrap();
    }

    pub(crate) async fn start_with(
        &mut self,
        id: u64,
        peers: BTreeMap<PlacementId, String>,
    ) -> Result<(), StartError> {
        let address = self.addresses[&PlacementId(id)].clone();
        // Tasks of openraft may end after the member has stopped, and hold the lock until then. If a process ends, they
        // end with it.
        let opened = until("the folder's lock is free", || {
            let newest = SupportedLevels::THIS_RELEASE.max;
            let max = if self.upgraded.contains(&id) { newest.next() } else { newest };
            let supported = SupportedLevels { max, ..SupportedLevels::THIS_RELEASE };
            match DataDir::open_for(
                self.path(id),
                "placement",
                &StorageFormat::default(),
                supported,
            ) {
                Err(DataDirError::InUse { .. }) => None,
                opened => Some(opened.unwrap()),
            }
        });
        let data_dir = Arc::new(opened.await);
        let cancel = CancellationToken::new();
        let consensus = Consensus::start(Options {
            id: PlacementId(id),
            peers,
            advertise: address.clone(),
            listen: address.clone(),
            region: String::new(),
            is_dev: false,
            joins: false,
            security: grpc::Security::default(),
            data_dir,
            tuning: tuning(),
            wall: Arc::new(SystemClock::new()),
            cancel: cancel.clone(),
        })
        .await?;
        let listener = match self.listeners.remove(&PlacementId(id)) {
            Some(listener) => listener,
            None => TcpListener::bind(&address).await.unwrap(),
        };
        let service = consensus.grpc_service();
        let serving = tonic::service::Routes::new(service);
        let serving = serving.add_service(consensus.folder_check().grpc_service());
        let serving = grpc::serve(serving, listener, cancel.clone());
        let server = tokio::spawn(serving);
        self.running.insert(id, Running { consensus, cancel, server });
        Ok(())
    }

    /// Stops a member as a kill would: the others are not informed.
    pub(crate) async fn stop(&mut self, id: u64) {
        let running = self.running.remove(&id).unwrap();
        running.cancel.cancel();
        running.server.abort();
        let _aborted = running.server.await;
        running.consensus.shutdown().await;
    }

    pub(crate) fn consensus(&self, id: u64) -> &Arc<Consensus> {
        &self.running[&id].consensus
    }

    /// Waits for a member that has confirmed its leadership.
    pub(crate) async fn leader(&self) -> u64 {
        let found = async {
            loop {
                for (id, running) in &self.running {
                    let deadline = Instant::now() + Duration::from_secs(1);
                    if running.consensus.leadership().borrow().is_leader
                        && running.consensus.confirm_leadership(deadline).await.is_ok()
                    {
                        return *id;
                    }
                }
                pause().await;
            }
        };
        tokio::time::timeout(LIMIT, found).await.expect("a leader is elected")
    }

    /// Proposes to the leader until the command is executed.
    pub(crate) async fn propose(&self, command: Command) -> Response {
        let deadline = soon();
        loop {
            let leader = self.leader().await;
            match self.consensus(leader).propose(command.clone(), deadline).await {
                Ok(response) => return response,
                Err(ProposeError::NotLeader) => pause().await,
                Err(error) => panic!("{error}"),
            }
        }
    }

    pub(crate) async fn allocate(&self) -> u64 {
        match self.propose(Command::AllocateIds { count: 1 }).await {
            Response::Ids { first } => first,
            other => panic!("{other:?}"),
        }
    }

    /// Waits until all running members have the same state.
    pub(crate) async fn converge(&self) -> Vec<u8> {
        until("members converge", || {
            let states: BTreeSet<Vec<u8>> =
                self.running.values().map(|one| one.consensus.read(State::to_snapshot)).collect();
            (states.len() == 1).then(|| states.into_iter().next().unwrap())
        })
        .await
    }

    pub(crate) async fn shutdown(mut self) {
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            self.stop(id).await;
        }
    }
}

/// The pause between two checks of a condition.
pub(crate) async fn pause() {
    // tidy: the pause between two checks; every caller has a limit
    tokio::time::sleep(Duration::from_millis(10)).await;
}

pub(crate) async fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = soon();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < deadline, "timeout: {what}");
        pause().await;
    }
}
