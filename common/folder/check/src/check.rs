//! The state of this process: its own lineage, what it has seen of its peers, and whether it may act.

use crate::counters::{self, CounterWriter};
use crate::file::{self, IncarnationFile};
use crate::incarnation::{FolderProcess, Lineage, SeenIncarnation, kind_of};
use crate::refusal::Refusal;
use crate::seen::{Observed, RANK_FIRST, SILENCE_MIN, SeenFolders};
use parking_lot::Mutex;
use rangedb_host::{SystemRandom, blocking};
use rangedb_proto::internal::v1 as wire;
use rangedb_service::DataDir;
use rangedb_service::data_dir::DataDirError;
use rangedb_service::grpc::{ProcessKind, Security};
use rangedb_types::Random as _;
use std::io;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// What a [`FolderCheck`] needs to know about its process.
pub struct FolderCheckOptions {
    /// A storage node or a placement member.
    pub kind: ProcessKind,
    /// The address at which peers reach the process.
    pub address: String,
    /// The address on which it listens, for messages: two copies may advertise the same one.
    pub listen: String,
    pub security: Security,
    /// False if the whole cluster is one process. Its folders are only ever copied together, and nothing is checked.
    pub is_enabled: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Starting,
    Admitted,
    Refused(Refusal),
}

/// A write to the data folder.
type FolderWrite = fn(&FolderCheck, &DataDir, &mut CounterWriter) -> io::Result<()>;

/// Decides whether this process may act for its data folder, and whether its peers may act for theirs.
pub struct FolderCheck {
    pub(crate) options: FolderCheckOptions,
    /// The name of the folder and all its copies.
    pub(crate) folder: String,
    /// The number and the id of the incarnation that this process is, or asks to become.
    pub(crate) number: u64,
    pub(crate) id: u64,
    /// The address of the folder's last incarnation; empty if there was none.
    pub(crate) former_address: String,
    /// Weak, so that a connection that outlives its server does not keep the folder locked.
    data_dir: Weak<DataDir>,
    /// Invariant: it is on disk before it is here.
    lineage: Mutex<Lineage>,
    pub(crate) seen: Mutex<SeenFolders>,
    /// Also notifies when an incarnation of a peer is superseded.
    pub(crate) phase: watch::Sender<Phase>,
    /// Held while the file is written. It is a lock of std, for which a simulated thread can wait.
    writing: std::sync::Mutex<CounterWriter>,
}

impl FolderCheck {
    /// Reads the lineage of the folder. The process must not act before [`Self::run`] has admitted it.
    pub async fn open(
        data_dir: &Arc<DataDir>,
        options: FolderCheckOptions,
    ) -> Result<Arc<Self>, DataDirError> {
        let data_dir = Arc::clone(data_dir);
        blocking(move || Self::open_blocking(&data_dir, options)).await.map(Arc::new)
    }

    fn open_blocking(
        data_dir: &Arc<DataDir>,
        options: FolderCheckOptions,
    ) -> Result<Self, DataDirError> {
        let path = data_dir.path();
        let failed = |source| DataDirError::Io { path: path.to_owned(), source };
        let mut stored = IncarnationFile::load(path)?;
        counters::raise(path, &mut stored).map_err(failed)?;
        stored.apply_override(path);
        let IncarnationFile { address, mut lineage, seen, .. } = stored;
        let (number, id) = (lineage.next_number(), SystemRandom.next_u64().max(RANK_FIRST + 1));
        let mut phase = Phase::Admitted;
        if options.is_enabled {
            let next = lineage.followed_by(id);
            let prepared = IncarnationFile::new(options.address.clone(), next, seen.clone());
            prepared.prepare(path).map_err(failed)?;
            // A member without a cluster has nothing to forget, and its quorum forms without a delay.
            if options.kind == ProcessKind::Placement && data_dir.cluster_id().is_none() {
                file::commit_prepared(path).map_err(failed)?;
                lineage = prepared.lineage;
            } else {
                phase = Phase::Starting;
            }
        }
        Ok(Self {
            folder: format!("{}/{:032x}", options.kind, data_dir.store_id()),
            options,
            number,
            id,
            former_address: address,
            data_dir: Arc::downgrade(data_dir),
            lineage: Mutex::new(lineage),
            seen: Mutex::new(SeenFolders::new(seen)),
            phase: watch::Sender::new(phase),
            writing: std::sync::Mutex::default(),
        })
    }

    /// Resolves once this process may act; never if it is refused.
    pub async fn admitted(&self) {
        self.wait_for(|phase| (*phase == Phase::Admitted).then_some(())).await;
    }

    /// Resolves when this process must end.
    pub async fn refused(&self) -> Refusal {
        self.wait_for(|phase| match phase {
            Phase::Refused(refusal) => Some(refusal.clone()),
            Phase::Starting | Phase::Admitted => None,
        })
        .await
    }

    /// The addresses of the running peers of this process's kind, including callers that it did not know.
    pub fn running_peers(&self) -> Vec<String> {
        self.peers_heard_within(SILENCE_MIN)
    }

    pub(crate) fn peers_heard_within(&self, time: Duration) -> Vec<String> {
        let (seen, kind) = (self.seen.lock(), self.options.kind.name());
        let peers =
            seen.heard_within(time, Instant::now()).filter(|it| kind_of(&it.folder) == kind);
        peers.map(|peer| peer.address.clone()).collect()
    }

    /// Waits until `found` returns something. It is asked again after every change of the phase or of a peer.
    pub(crate) async fn wait_for<T>(&self, found: impl Fn(&Phase) -> Option<T>) -> T {
        let mut changes = self.phase.subscribe();
        loop {
            let phase = changes.borrow_and_update().clone();
            if let Some(found) = found(&phase) {
                return found;
            }
            changes.changed().await.expect("this check holds the sender");
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase.borrow().clone()
    }

    /// Enters a phase. A refusal is final.
    pub(crate) fn enter(&self, next: Phase) {
        self.phase.send_modify(|phase| {
            if !matches!(phase, Phase::Refused(_)) {
                *phase = next;
            }
        });
    }

    /// How this process presents itself.
    pub(crate) fn process(&self) -> FolderProcess {
        let cluster_id = self.data_dir.upgrade().and_then(|data_dir| data_dir.cluster_id());
        FolderProcess {
            cluster_id: cluster_id.map(|id| id.to_string()).unwrap_or_default(),
            folder: self.folder.clone(),
            address: self.options.address.clone(),
            incarnation_id: self.id,
            lineage: self.lineage.lock().clone(),
        }
    }

    /// The address of this process in messages.
    pub(crate) fn location(&self) -> String {
        let FolderCheckOptions { address, listen, .. } = &self.options;
        if address == listen {
            address.clone()
        } else {
            format!("{address} (listening on {listen})")
        }
    }

    /// Refuses this process if a peer has seen more of its folder than the folder contains.
    pub(crate) fn check_own_lineage(&self, seen: &SeenIncarnation, reporter: &str) {
        if seen.folder == self.folder && !self.lineage.lock().contains(seen.incarnation) {
            let (kind, own) = (self.options.kind.name(), self.location());
            self.enter(Phase::Refused(Refusal::outdated(kind, &own, &seen.address, reporter)));
        }
    }

    /// Records the presentation of a peer. Returns what its lineage lacks.
    pub(crate) async fn observe(self: &Arc<Self>, peer: &FolderProcess) -> Option<SeenIncarnation> {
        let observed = self.seen.lock().observe(peer, Instant::now());
        if observed != Observed::Known {
            self.phase.send_modify(|_| ());
        }
        match observed {
            Observed::Known => None,
            Observed::New => {
                // Counters are stored with the next own one.
                self.write_or_log(|check, data_dir, writer| {
                    check.store(data_dir, writer, check.process().lineage)
                })
                .await;
                None
            }
            Observed::Outdated(newest) => {
                let (address, newer) = (&peer.address, &newest.address);
                tracing::info!(address, newer, "a process has an outdated copy of a data folder");
                Some(newest)
            }
        }
    }

    /// Records a presentation that has arrived on the stream of another node. Only the counter of a known incarnation is
    /// taken from there; for any other one this process goes on calling the peer.
    pub fn observe_streamed(&self, presentation: wire::FolderProcess) {
        let Some(peer) = FolderProcess::decode(Some(presentation)) else { return };
        let mut seen = self.seen.lock();
        let is_known =
            seen.newest(&peer.folder).is_some_and(|it| it.incarnation.id == peer.incarnation_id);
        if is_known && peer.kind() == self.options.kind.name() {
            seen.observe(&peer, Instant::now());
        }
    }

    /// Makes this process the next incarnation of its folder, durably.
    pub(crate) async fn begin_incarnation(self: &Arc<Self>) -> io::Result<()> {
        self.write(|check, data_dir, _| {
            file::commit_prepared(data_dir.path())?;
            let mut lineage = check.lineage.lock();
            *lineage = lineage.followed_by(check.id);
            Ok(())
        })
        .await
    }

    /// Raises the counter durably, unless this process is still starting. If the write fails, it stays as it is.
    pub(crate) async fn advance(self: &Arc<Self>) {
        self.write_or_log(|check, data_dir, writer| {
            let own = check.process();
            own.incarnation()
                .map_or(Ok(()), |_| check.store(data_dir, writer, own.lineage.advanced()))
        })
        .await;
    }

    fn store(
        &self,
        data_dir: &DataDir,
        writer: &mut CounterWriter,
        lineage: Lineage,
    ) -> io::Result<()> {
        let folder = data_dir.path();
        let has_begun = lineage.last().is_some_and(|last| last.id == self.id);
        if !has_begun && file::has_override(folder) {
            // A start that is refused must not make the folder the newest.
            return Ok(());
        }
        let address = if has_begun { &self.options.address } else { &self.former_address };
        let seen = self.seen.lock().to_stored();
        let content = IncarnationFile::new(address.clone(), lineage, seen);
        writer.store(folder, &content)?;
        *self.lineage.lock() = content.lineage;
        Ok(())
    }

    async fn write_or_log(self: &Arc<Self>, write: FolderWrite) {
        if let Err(error) = self.write(write).await {
            tracing::debug!(file = file::FILE, %error, "a file of the data folder was not written");
        }
    }

    async fn write(self: &Arc<Self>, write: FolderWrite) -> io::Result<()> {
        let check = Arc::clone(self);
        blocking(move || {
            let mut writer = check.writing.lock().unwrap_or_else(PoisonError::into_inner);
            let data_dir = check.data_dir.upgrade();
            let data_dir = data_dir.ok_or_else(|| io::Error::other("the folder is closed"))?;
            write(&check, &data_dir, &mut writer)
        })
        .await
    }
}
