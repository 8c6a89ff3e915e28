//! Recovers placement after the loss of its quorum: creates the data folder of a new, only member from the folder of a
//! stopped one, or from the metadata of a backup. See docs/internals/recovery.md. All functions block.
//!
//! Invariants: the source keeps its content; the new folder belongs to the cluster only once it is complete.

use crate::consensus::engine::Engine;
use crate::consensus::recovery::{read_member, write_member};
use crate::consensus::{StartError, StoreError, StoreOptions};
use crate::process::DATA_DIR_KIND;
use crate::state::{Command, RangeRecovery, Rejection, SnapshotError, State};
use rangedb_host::SystemClock;
use rangedb_service::data_dir::{DataDir, DataDirError, IDENTITY_FILE};
use rangedb_service::encryption::{EncryptionSettings, SuppliedKeys};
use rangedb_service::grpc::{self, InvalidAddress};
use rangedb_types::{ClusterId, FeatureLevel, PlacementId, SupportedLevels, WallClock as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use rangedb_folder_check::OVERRIDE_FILE;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why placement was not recovered, with what to do.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("{} cannot be read: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{} has no state of placement; name the data folder of a member, or the file that `admin backup metadata` wrote", .0.display())]
    NoState(PathBuf),
    #[error(
        "the quorum is not lost, because members answer at {0}; start the missing ones, or stop all if they cannot work"
    )]
    QuorumAlive(String),
    #[error("{} is a data folder already; keep it, and name a new one", .0.display())]
    FolderUsed(PathBuf),
    #[error("the new member needs an id that no member has had, such as {0}")]
    IdUsed(PlacementId),
    #[error(transparent)]
    Ranges(#[from] Rejection),
    #[error(transparent)]
    Address(#[from] InvalidAddress),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Store(#[from] StartError),
}

/// What is left of placement's state.
pub struct SurvivingState {
    pub cluster_id: ClusterId,
    pub state: State,
    /// Term and index of the member's last log entry; `None` for a backup.
    pub last_entry: Option<(u64, u64)>,
    /// The engine of the new member: at first that of the source, or the default for a backup.
    pub engine: Engine,
    /// The newest generation that is known to have existed. A lost survivor may have been recovered after the source.
    pub newest_generation: u64,
    /// Of the new member, and of the source if that is encrypted.
    encryption: EncryptionSettings,
}

impl SurvivingState {
    /// Reads the data folder of a stopped member, or a file with the metadata of a backup.
    /// Fails if the source is in use or damaged, or if enough members run to form a quorum with it.
    pub fn read(path: &Path, encryption: EncryptionSettings) -> Result<Self, RecoveryError> {
        let source = Self::open(path, encryption)?;
        let addresses = source.state.members().map(|member| member.address.as_str());
        let running: Vec<_> = addresses.filter(|address| accepts_connections(address)).collect();
        let left = running.len() + usize::from(source.last_entry.is_some());
        if !running.is_empty() && 2 * left > source.state.members().count() {
            return Err(RecoveryError::QuorumAlive(running.join(", ")));
        }
        Ok(source)
    }

    /// As [`Self::read`], for a caller that knows which members are lost.
    pub fn open(path: &Path, encryption: EncryptionSettings) -> Result<Self, RecoveryError> {
        let no_state = || RecoveryError::NoState(path.to_owned());
        let mut engine = Engine::default();
        let (mut state, last_entry) = if path.join(IDENTITY_FILE).exists() {
            let data_dir = DataDir::open(path, DATA_DIR_KIND)?;
            let is_encrypted = data_dir.storage().is_encrypted;
            let keys = if is_encrypted { SuppliedKeys::read(&encryption, path) } else { Ok(None) };
            let data_dir = data_dir.unlock(keys.map_err(DataDirError::from)?)?;
            engine = StoreOptions::of(&data_dir).engine;
            read_member(&data_dir)?
        } else if path.is_dir() {
            return Err(no_state());
        } else {
            let bytes = std::fs::read(path)
                .map_err(|source| RecoveryError::Read { path: path.to_owned(), source })?;
            (State::from_snapshot(&bytes, SupportedLevels::THIS_RELEASE)?, None)
        };
        let cluster_id = state.cluster_id().ok_or_else(no_state)?;
        let level = FeatureLevel::FLOOR;
        state.apply_at(level, &Command::RaiseLevel { level });
        let newest_generation = state.generation().number;
        Ok(Self { cluster_id, state, last_entry, engine, newest_generation, encryption })
    }

    /// An id above those of all known members.
    pub fn unused_id(&self) -> PlacementId {
        self.state.unused_member_id()
    }

    /// Creates the data folder of the only member of the next generation, which others reach at `address`, and returns
    /// the generation. With `ranges` it is the member of a `server`: it goes on to recover them, and then offers the seats of
    /// the old members to other servers.
    /// Refuses a folder or an id that was used before.
    pub fn create_member(
        &self,
        folder: &Path,
        id: PlacementId,
        address: &str,
        ranges: Option<&RangeRecovery>,
    ) -> Result<u64, RecoveryError> {
        grpc::endpoint(address)?;
        if id < self.unused_id() {
            return Err(RecoveryError::IdUsed(self.unused_id()));
        }
        if folder.join(IDENTITY_FILE).exists() {
            return Err(RecoveryError::FolderUsed(folder.to_owned()));
        }
        if !self.engine.is_built_in() {
            return Err(StartError::from(StoreError::NoRocksDb).into());
        }
        let keys = SuppliedKeys::read(&self.encryption, folder).map_err(DataDirError::from)?;
        let now_ms = SystemClock::new().now_ms().max(self.newest_generation + 1);
        let mut state = self.state.next_generation(now_ms).map_err(SnapshotError::from)?;
        if let Some(ranges) = ranges {
            state.begin_range_recovery(ranges)?;
            // The seats of an earlier recovery may still be vacant.
            state.want_members(self.state.members().count().max(self.state.seats().wanted));
        }
        let state = state.with_window_of(&self.state).map_err(SnapshotError::from)?;
        let (storage, supported) =
            (self.engine.format(&self.encryption), SupportedLevels::THIS_RELEASE);
        let data_dir =
            DataDir::open_for(folder, DATA_DIR_KIND, &storage, supported)?.unlock(keys)?;
        write_member(&data_dir, id, address, &state)?;
        data_dir.set_cluster_id(self.cluster_id)?;
        Ok(state.generation().number)
    }
}

/// True also for a process that is frozen.
#[expect(clippy::disallowed_methods, reason = "only commands of the CLI call this, no server")]
pub fn accepts_connections(address: &str) -> bool {
    let mut sockets = address.to_socket_addrs().into_iter().flatten();
    sockets.any(|socket| TcpStream::connect_timeout(&socket, CONNECT_TIMEOUT).is_ok())
}
