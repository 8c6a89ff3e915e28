//! A machine that takes the place of the real one.

use crate::socket::{Listener, Socket};
use futures::future::BoxFuture;
use rangedb_types::DiskSpace;
use std::any::{Any, TypeId};
use std::cell::Cell;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

thread_local! {
    static CURRENT: Cell<Option<&'static dyn Host>> = const { Cell::new(None) };
}

/// The use of processors in the last seconds. Times and requests are for each second.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessorUse {
    /// The use of the fullest limit, at most 1,000. Waiting for a processor is no use.
    pub used_permille: u32,
    /// That limit: `quota`, `processors`, or the name of a pool of threads.
    pub limit: String,
    /// The processor time of the whole process at which that limit would be reached.
    pub capacity_micros: u64,
    /// The processor time of tokio's workers, if the system reports it.
    pub async_micros: Option<u64>,
    /// It waits for processors that other processes exhaust.
    pub is_contended: bool,
    /// Equal for all processes on one running kernel, also in containers. 0 if unknown.
    pub machine_id: u64,
    /// For how long it has been saturated or contended without a break.
    pub limited_for: Duration,
    pub gateway_requests: u64,
    pub oracle_requests: u64,
}

/// A simulated machine. Timers and deadlines are not here: they use `tokio::time`, which the server's runtime controls.
pub trait Host {
    /// The clock of leases: the time since the machine started, including suspensions. It never goes back.
    fn uptime(&self) -> Duration;

    fn wall_time(&self) -> SystemTime;

    fn random(&self) -> u64;

    /// Listens on `HOST:PORT`.
    fn listen(&self, address: &str) -> io::Result<Listener>;

    /// Connects to `HOST:PORT`.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Socket>>;

    /// Starts a simulated thread, which has the context of the server's runtime.
    fn spawn_thread(&self, run: Box<dyn FnOnce() + Send>);

    /// Lets everything else run until `is_done` returns true, or `limit` has passed.
    fn block_until(&self, is_done: &mut dyn FnMut() -> bool, limit: Option<Duration>);

    fn disk_space(&self) -> DiskSpace;

    fn processor_use(&self) -> ProcessorUse;

    /// The store of type `kind` for a folder, such as a node's engine. With `None` the server opens the one on disk.
    fn store(&self, folder: &Path, kind: TypeId) -> Option<Box<dyn Any>>;
}

/// Runs this thread on `host` from now on.
pub fn enter(host: &'static dyn Host) {
    CURRENT.set(Some(host));
}

/// `None` on a real machine.
#[inline]
pub(crate) fn current() -> Option<&'static dyn Host> {
    CURRENT.get()
}

/// The store that the host has for a folder. A server asks for it before it opens a store on disk.
pub fn supplied_store<Store: Any>(folder: &Path) -> Option<Store> {
    let store = current()?.store(folder, TypeId::of::<Store>())?;
    Some(*store.downcast().expect("a host supplies the type that it was asked for"))
}
