//! Limits the number of open connections of a listener.
//!
//! This module also chooses the connection that is closed to make room, and counts the connections of the process.
//! Invariants: a connection counts until its socket is closed; connections without a preface are closed first, in the
//! order of their age.

use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Maximum number of connections above the limit that are being closed.
const ENDING_MAX: usize = 64;
/// Assumed limit of open files if the system does not report it.
const OPEN_FILES_UNKNOWN: usize = 1024;
/// Minimum limit of every listener.
const CONNECTIONS_MIN: usize = 16;

/// The connection counts of all listeners in this process, for metrics.
pub static COUNTS: ConnectionCounts = ConnectionCounts {
    open: AtomicU64::new(0),
    refused: AtomicU64::new(0),
    ended: AtomicU64::new(0),
};

/// The counters behind [`COUNTS`].
#[derive(Debug)]
pub struct ConnectionCounts {
    pub open: AtomicU64,
    /// Rejected because the limit was reached.
    pub refused: AtomicU64,
    /// Closed because their clients did not send or receive.
    pub ended: AtomicU64,
}

impl ConnectionCounts {
    pub(crate) fn count_ended(&self) {
        self.ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// Which connections may be closed to make room for a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evictable {
    /// Only those whose clients have not sent the preface yet.
    Unestablished,
    /// All.
    All,
}

/// The connection limit of one listener. Clones share it.
#[derive(Clone, Debug)]
pub struct ConnectionLimiter(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    max: usize,
    evictable: Evictable,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    open: usize,
    next: u64,
    /// Whether the client has sent the preface, and the number of the connection: silent ones first, then by age.
    evictable: BTreeMap<(bool, u64), CancellationToken>,
}

/// One connection's share of the limit. Dropping it frees the slot.
#[derive(Debug)]
pub struct ConnectionSlot {
    connections: ConnectionLimiter,
    number: u64,
    end: CancellationToken,
}

impl ConnectionLimiter {
    pub fn new(max: usize, evictable: Evictable) -> Self {
        let max = max.max(CONNECTIONS_MIN);
        Self(Arc::new(Shared { max, evictable, state: Mutex::default() }))
    }

    /// A limit as a percentage of the files that the process may open.
    pub fn percent_of_open_files(percentage: usize, evictable: Evictable) -> Self {
        Self::new(open_files_max() / 100 * percentage, evictable)
    }

    pub(crate) fn evictable(&self) -> Evictable {
        self.0.evictable
    }

    /// Returns a slot for a new connection, which is also closed when `stop` is cancelled. `None` if the limit is
    /// reached and no connection could be closed in time.
    pub fn admit(&self, stop: &CancellationToken) -> Option<ConnectionSlot> {
        let Shared { max, state, .. } = &*self.0;
        let mut state = state.lock();
        let mut replaced = None;
        if state.open >= *max {
            replaced = state.evictable.pop_first();
            if replaced.is_none() || state.open >= *max + ENDING_MAX {
                drop(state);
                end(replaced);
                COUNTS.refused.fetch_add(1, Ordering::Relaxed);
                return None;
            }
        }
        let (number, token) = (state.next, stop.child_token());
        state.next += 1;
        state.open += 1;
        state.evictable.insert((false, number), token.clone());
        drop(state);
        end(replaced);
        COUNTS.open.fetch_add(1, Ordering::Relaxed);
        Some(ConnectionSlot { connections: self.clone(), number, end: token })
    }

    /// Closes one connection, a silent one if possible, because its file descriptor is needed.
    pub fn evict_oldest(&self) {
        let oldest = self.0.state.lock().evictable.pop_first();
        end(oldest);
    }
}

fn end<K>(connection: Option<(K, CancellationToken)>) {
    if let Some((_, token)) = connection {
        token.cancel();
        COUNTS.count_ended();
    }
}

impl ConnectionSlot {
    /// Resolves when the connection must be closed.
    pub fn ended(&self) -> WaitForCancellationFutureOwned {
        self.end.clone().cancelled_owned()
    }

    /// True if the connection is closed when its slot is needed, even after the preface.
    pub(crate) fn stays_evictable(&self) -> bool {
        self.connections.evictable() == Evictable::All
    }

    /// Marks the connection as established: its client has sent the preface.
    pub fn set_established(&self) {
        let Shared { evictable, state, .. } = &*self.connections.0;
        let mut state = state.lock();
        let token = state.evictable.remove(&(false, self.number));
        if let (Evictable::All, Some(token)) = (evictable, token) {
            state.evictable.insert((true, self.number), token);
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut state = self.connections.0.state.lock();
        state.open -= 1;
        state.evictable.remove(&(false, self.number));
        state.evictable.remove(&(true, self.number));
        drop(state);
        COUNTS.open.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The maximum number of open files of this process.
pub fn open_files_max() -> usize {
    let soft = getrlimit(Resource::RLIMIT_NOFILE).map(|(soft, _hard)| soft);
    soft.map_or(OPEN_FILES_UNKNOWN, |soft| usize::try_from(soft).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full(evictable: Evictable) -> (ConnectionLimiter, Vec<ConnectionSlot>) {
        let connections = ConnectionLimiter::new(CONNECTIONS_MIN, evictable);
        let stop = CancellationToken::new();
        let slots = (0..CONNECTIONS_MIN).map(|_| connections.admit(&stop).unwrap()).collect();
        (connections, slots)
    }

    #[test]
    fn the_oldest_silent_connection_is_evicted() {
        let (connections, slots) = full(Evictable::Unestablished);
        slots[0].set_established();
        let stop = CancellationToken::new();
        let _new = connections.admit(&stop).unwrap();
        let ended: Vec<_> = slots.iter().map(|slot| slot.end.is_cancelled()).collect();
        assert!(!ended[0] && ended[1] && !ended[2]);
    }

    /// Otherwise clients that only connect would cut off requests of others on the HTTP port.
    #[test]
    fn silent_connections_are_evicted_before_established_ones() {
        let (connections, slots) = full(Evictable::All);
        slots[0].set_established();
        let stop = CancellationToken::new();
        let silent: Vec<_> = (0..ENDING_MAX).filter_map(|_| connections.admit(&stop)).collect();
        assert!(silent.len() == ENDING_MAX && !slots[0].end.is_cancelled());
        assert!(slots[1..].iter().all(|slot| slot.end.is_cancelled()));
    }

    #[test]
    fn active_connections_are_not_evicted() {
        let (connections, mut slots) = full(Evictable::Unestablished);
        slots.iter().for_each(ConnectionSlot::set_established);
        let stop = CancellationToken::new();
        assert!(connections.admit(&stop).is_none());
        slots.pop();
        assert!(connections.admit(&stop).is_some());
        let (connections, slots) = full(Evictable::All);
        slots.iter().for_each(ConnectionSlot::set_established);
        assert!(connections.admit(&stop).is_some() && slots[0].end.is_cancelled());
    }

    #[test]
    fn the_limit_holds_while_connections_are_closing() {
        let (connections, _places) = full(Evictable::Unestablished);
        let stop = CancellationToken::new();
        let more: Vec<_> = std::iter::from_fn(|| connections.admit(&stop)).take(1_000).collect();
        assert_eq!(more.len(), ENDING_MAX);
    }

    #[test]
    fn the_limit_of_open_files_is_read() {
        assert!(open_files_max() > CONNECTIONS_MIN);
    }
}
