//! A machine that takes the place of the real one, and the threads that run on it.

use crate::socket::{Listener, Socket};
use futures::future::BoxFuture;
use std::any::{Any, TypeId};
use std::cell::Cell;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

thread_local! {
    static CURRENT: Cell<Option<&'static dyn Host>> = const { Cell::new(None) };
}

/// A simulated machine. Timers and deadlines are not here: they use `tokio::time`, which the server's runtime controls.
pub trait Host: Sync {
    /// The clock of leases: the time since the machine started, including suspensions. It never goes back.
    fn uptime(&self) -> Duration;

    fn wall_time(&self) -> SystemTime;

    fn random(&self) -> u64;

    /// Listens on `HOST:PORT`.
    fn listen(&self, address: &str) -> io::Result<Listener>;

    /// Connects to `HOST:PORT`.
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<Socket>>;

    /// Runs work that may block, now or later, on any thread that has the runtime's context.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>);

    /// The store of type `kind` for a folder, such as a node's engine. With `None` the server opens the one on disk.
    fn store(&self, folder: &Path, kind: TypeId) -> Option<Box<dyn Any>>;
}

/// Runs this thread on `host` from now on, with the blocking work and the threads that it starts.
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
