//! The disk of a simulated server. A node's engine and Raft logs, and a member's database, are in memory, and a power cut
//! takes their unsynced writes. Small files, such as the identity, are real ones in the data folder, and lose nothing.

#![cfg(target_os = "linux")]

mod database;
mod device;
mod engine;
mod log;
mod snapshot;
mod store;
#[cfg(test)]
mod tests;

use database::DiskDatabase;
use device::Device;
use engine::DiskEngine;
use log::{DiskLog, Logs};
use rangedb_engine::Engine;
use rangedb_placement::consensus::Database;
use rangedb_raft_log::RaftLog;
use rangedb_sim_tables::Tables;
use rangedb_sim_world::Disk;
use rangedb_types::DiskSpace;
use std::any::{Any, TypeId};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};
use store::Store;

/// A node refuses snapshots unless hundreds of megabytes are free.
const NODE_DISK_BYTES: u64 = 1 << 30;
/// A sixteenth of it goes to the reserve, which is a real file.
const MEMBER_DISK_BYTES: u64 = 16 << 20;

type Supplier = Box<dyn Fn() -> Box<dyn Any>>;

thread_local! {
    static SUPPLIED: RefCell<BTreeMap<TypeId, Supplier>> = const { RefCell::new(BTreeMap::new()) };
}

/// Answers [`rangedb_host::supplied_store`] of this type for every folder of every machine, also of one that starts
/// later. No fault of a disk affects the store.
pub fn supply<T: Any + Clone>(store: T) {
    let supplier: Supplier = Box::new(move || Box::new(store.clone()));
    SUPPLIED.with_borrow_mut(|supplied| supplied.insert(TypeId::of::<T>(), supplier));
}

pub struct SimDisk {
    folder: PathBuf,
    device: Arc<Device>,
    /// A node's engine, or a member's database.
    tables: Arc<Store<Tables>>,
    logs: Arc<Store<Logs>>,
    /// The database of a member that shares the disk with a node.
    second_tables: OnceCell<Arc<Store<Tables>>>,
    has_engine: Cell<bool>,
}

impl SimDisk {
    /// An empty disk for this data folder.
    pub fn new(folder: impl Into<PathBuf>) -> Rc<Self> {
        let device = Arc::default();
        Rc::new(Self {
            folder: folder.into(),
            tables: Store::new(&device),
            logs: Store::new(&device),
            second_tables: OnceCell::new(),
            device,
            has_engine: Cell::default(),
        })
    }

    /// Makes room for both a member and a node. Call before either starts.
    pub fn share(&self) {
        self.second_tables.get_or_init(|| Store::new(&self.device));
    }

    /// Call after the process was killed. All writes that have reached the kernel remain.
    pub fn crash(&self) {
        self.tables.crash();
        self.logs.crash();
        self.second_tables.get().into_iter().for_each(|tables| tables.crash());
    }

    /// Call after the machine has lost power. Each store keeps what was synced, and sometimes the oldest of the rest.
    pub fn lose_power(&self) {
        self.tables.lose_power();
        self.logs.lose_power();
        self.second_tables.get().into_iter().for_each(|tables| tables.lose_power());
    }

    /// Delays all syncs and some other writes by up to this time.
    pub fn set_slow(&self, slowness: Option<Duration>) {
        self.device.set_slow(slowness);
    }

    /// Makes every sync take exactly this time, also those of small files.
    pub fn set_sync_time(&self, time: Option<Duration>) {
        self.device.set_sync_time(time);
    }

    /// How many syncs were asked for, also of small files.
    pub fn syncs(&self) -> u64 {
        self.device.syncs()
    }

    /// No sync ends while the disk hangs. Reads go on, and so do writes that follow no sync.
    pub fn set_hung(&self, is_hung: bool) {
        self.device.set_hung(is_hung);
    }

    /// A full disk reports no free space. Writes wait once they have used up the reserves, whose size the seed chooses.
    pub fn set_full(&self, is_full: bool) {
        self.device.set_full(is_full);
    }

    /// Removes the data folder, which no process may be using.
    pub fn wipe(&self) {
        if self.folder.exists() {
            fs::remove_dir_all(&self.folder).expect("the data folder can be removed");
        }
        self.tables.replace(Tables::default());
        self.logs.replace(Logs::default());
        self.second_tables.get().into_iter().for_each(|tables| tables.replace(Tables::default()));
        self.has_engine.set(false);
    }

    /// A healthy disk with an atomic copy of the data folder.
    pub fn copy_to(&self, folder: impl Into<PathBuf>) -> Rc<Self> {
        let copy = Self::new(folder);
        copy.restore_from(self);
        copy
    }

    /// Replaces the data folder, which no process may be using.
    pub fn restore_from(&self, other: &Self) {
        self.wipe();
        if other.folder.exists() {
            copy_files(&other.folder, &self.folder).expect("the data folder can be copied");
        }
        self.tables.replace(other.tables.snapshot());
        self.logs.replace(other.logs.snapshot());
        if let Some(tables) = other.second_tables.get() {
            self.second_tables.get_or_init(|| Store::new(&self.device)).replace(tables.snapshot());
        }
        self.has_engine.set(other.has_engine.get());
    }

    /// For checkers. `None` unless a node has created one.
    pub fn engine(&self) -> Option<Arc<dyn Engine>> {
        self.has_engine.get().then(|| DiskEngine::open(&self.tables))
    }
}

impl Disk for SimDisk {
    /// RocksDB flushes what it recovers when it is opened. raft-engine does not.
    fn store(&self, path: &Path, kind: TypeId) -> Option<Box<dyn Any>> {
        if kind == TypeId::of::<Arc<dyn Engine>>() {
            self.has_engine.set(true);
            self.tables.sync();
            Some(Box::new(DiskEngine::open(&self.tables)))
        } else if kind == TypeId::of::<Box<dyn Database>>() {
            let tables = self.second_tables.get().unwrap_or(&self.tables);
            // A server gives each of its members a new folder.
            if self.second_tables.get().is_some() && fs::File::create_new(path.join("USED")).is_ok()
            {
                tables.replace(Tables::default());
            }
            tables.sync();
            Some(Box::new(DiskDatabase::open(tables)))
        } else if kind == TypeId::of::<Arc<dyn RaftLog>>() {
            Some(Box::new(DiskLog::open(&self.logs)))
        } else {
            SUPPLIED.with_borrow(|supplied| supplied.get(&kind).map(|supplier| supplier()))
        }
    }

    fn sync_file(&self) {
        self.device.wait_for_extra_sync();
    }

    fn space(&self) -> DiskSpace {
        let size_bytes = if self.has_engine.get() { NODE_DISK_BYTES } else { MEMBER_DISK_BYTES };
        let used_bytes =
            if self.device.is_full() { size_bytes } else { self.tables.read(Tables::size_bytes) };
        DiskSpace { size_bytes, free_bytes: size_bytes.saturating_sub(used_bytes) }
    }
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir_all(to)?;
    fs::set_permissions(to, from.metadata()?.permissions())?;
    from.read_dir()?.try_for_each(|entry| {
        let name = entry?.file_name();
        copy_files(&from.join(&name), &to.join(&name))
    })
}
