//! Threads, and the ways in which they wait. A simulated host switches between its threads only in these waits, so a
//! thread may hold only locks of std during one, and only those that no task takes.

use crate::host::{Host, current};
use crossbeam_channel::{Receiver, RecvTimeoutError, Select, TryRecvError};
use futures::FutureExt as _;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::Thread;
use std::time::Duration;

/// A thread of the host. Dropping the handle lets it run on.
#[derive(Debug)]
pub enum JoinHandle<T> {
    Real(std::thread::JoinHandle<T>),
    Simulated(Receiver<std::thread::Result<T>>),
}

impl<T> JoinHandle<T> {
    /// Waits for the thread's result, or its panic.
    pub fn join(self) -> std::thread::Result<T> {
        match self {
            Self::Real(thread) => thread.join(),
            Self::Simulated(result) => receive(&result).expect("a thread sends its result"),
        }
    }
}

/// Starts a named thread.
pub fn spawn_thread<T: Send + 'static>(
    name: impl Into<String>,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let Some(host) = current() else {
        return std::thread::Builder::new().name(name.into()).spawn(run).map(JoinHandle::Real);
    };
    let (sender, result) = crossbeam_channel::bounded(1);
    host.spawn_thread(Box::new(move || drop(sender.send(catch_unwind(AssertUnwindSafe(run))))));
    Ok(JoinHandle::Simulated(result))
}

pub fn sleep(duration: Duration) {
    match current() {
        None => std::thread::sleep(duration),
        Some(host) => host.block_until(&mut || false, Some(duration)),
    }
}

/// Waits for a future that needs no runtime, such as that of a channel.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let Some(host) = current() else { return futures::executor::block_on(future) };
    let mut future = pin!(future);
    poll(host, None, || future.as_mut().now_or_never()).expect("the wait has no limit")
}

/// Waits for a message. `None` once all senders are gone.
pub fn receive<T>(channel: &Receiver<T>) -> Option<T> {
    match current() {
        None => channel.recv().ok(),
        Some(host) => poll(host, None, || try_receive(channel))?.ok(),
    }
}

/// As [`Receiver::recv_timeout`], which spins and yields the processor four times before it sleeps, even with a limit of
/// zero. Our threads wait for a disk or a network, so those context switches would be wasted.
pub fn receive_within<T>(channel: &Receiver<T>, limit: Duration) -> Result<T, RecvTimeoutError> {
    if let Some(host) = current() {
        let received = poll(host, Some(limit), || try_receive(channel));
        return received.unwrap_or(Err(RecvTimeoutError::Timeout));
    }
    match try_receive(channel) {
        Some(received) => received,
        None if limit.is_zero() => Err(RecvTimeoutError::Timeout),
        None => {
            let mut select = Select::new();
            select.recv(channel);
            let selected = select.select_timeout(limit).map_err(|_| RecvTimeoutError::Timeout)?;
            selected.recv(channel).map_err(|_| RecvTimeoutError::Disconnected)
        }
    }
}

/// Wakes one thread without a lock. A channel wakes its receiver while it holds one, so a receiver that preempts the
/// sender sleeps a second time, on that lock.
#[derive(Debug, Default)]
pub struct Wakeup {
    is_notified: AtomicBool,
    waiter: OnceLock<Thread>,
}

impl Wakeup {
    /// Ends the present wait, or else the next one.
    pub fn notify(&self) {
        if !self.is_notified.swap(true, Ordering::SeqCst)
            && let Some(waiter) = self.waiter.get()
        {
            waiter.unpark();
        }
    }

    /// Waits for a notification, at most for `limit`. It may return early. Always call it from the same thread.
    pub fn wait(&self, limit: Duration) {
        let mut take = || self.is_notified.swap(false, Ordering::SeqCst);
        if let Some(host) = current() {
            return host.block_until(&mut take, Some(limit));
        }
        self.waiter.get_or_init(std::thread::current);
        // A wait of zero consumes the token that the notification has left.
        std::thread::park_timeout(if take() { Duration::ZERO } else { limit });
        take();
    }
}

fn try_receive<T>(channel: &Receiver<T>) -> Option<Result<T, RecvTimeoutError>> {
    match channel.try_recv() {
        Ok(message) => Some(Ok(message)),
        Err(TryRecvError::Disconnected) => Some(Err(RecvTimeoutError::Disconnected)),
        Err(TryRecvError::Empty) => None,
    }
}

fn poll<T>(
    host: &dyn Host,
    limit: Option<Duration>,
    mut attempt: impl FnMut() -> Option<T>,
) -> Option<T> {
    let mut result = None;
    let mut is_done = || {
        result = attempt();
        result.is_some()
    };
    host.block_until(&mut is_done, limit);
    result
}
