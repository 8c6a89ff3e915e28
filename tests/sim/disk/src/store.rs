//! What all three stores have in common: contents behind a write-ahead log.
//!
//! Writes are numbered from 1. Each is first handed to the kernel, from when on it survives a kill. A buffered write then
//! becomes visible; a synced one becomes durable first, and later writes wait for it. Both happen in the order of the numbers.

use crate::device::Device;
use parking_lot::Mutex;
use rangedb_engine::{Durability, WriteBatch};
use rangedb_sim_tables::Tables;
use rangedb_sim_world::{is_on_thread, now, random};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) trait Contents: Clone + Default {
    type Write;

    fn apply(&mut self, write: &Self::Write);
}

impl Contents for Tables {
    type Write = WriteBatch;

    fn apply(&mut self, batch: &WriteBatch) {
        Tables::apply(self, batch);
    }
}

/// The contents after some writes, and the writes that follow.
struct Stage<C: Contents> {
    contents: C,
    applied: usize,
    later: VecDeque<Arc<C::Write>>,
}

impl<C: Contents> Stage<C> {
    fn new(contents: C) -> Self {
        Self { contents, applied: 0, later: VecDeque::new() }
    }

    fn newest(&self) -> usize {
        self.applied + self.later.len()
    }

    fn advance_to(&mut self, number: usize) {
        for write in self.later.drain(..number.saturating_sub(self.applied)) {
            self.contents.apply(&write);
            self.applied += 1;
        }
    }
}

/// How the writes of the present process have met a full disk.
#[derive(Clone, Copy, Default)]
pub(crate) struct SpaceWaits {
    pub waiting: u32,
    pub retries: u64,
}

/// A sync that is under way, or waits for the previous one.
struct GroupSync {
    begins: Duration,
    ends: Duration,
    /// The number of its last write.
    covers: usize,
}

struct State<C: Contents> {
    /// At most two, in order. Only while the device has an exact sync time.
    syncs: Vec<GroupSync>,
    visible: Stage<C>,
    durable: Stage<C>,
    /// The number of the newest write that has asked for a sync.
    must_sync: usize,
    space_waits: SpaceWaits,
}

impl<C: Contents> State<C> {
    fn new(contents: C) -> Self {
        let (visible, durable) = (Stage::new(contents.clone()), Stage::new(contents));
        let (syncs, space_waits) = Default::default();
        Self { syncs, visible, durable, must_sync: 0, space_waits }
    }

    /// When this write is durable. As in RocksDB and raft-engine, one sync runs at a time, and the writes that arrive
    /// meanwhile share the next one.
    fn join_sync(&mut self, number: usize, time: Duration) -> Duration {
        self.syncs.retain(|sync| sync.ends > now());
        let fits = |sync: &&mut GroupSync| sync.covers >= number || sync.begins > now();
        if let Some(sync) = self.syncs.iter_mut().find(fits) {
            sync.covers = sync.covers.max(number);
            return sync.ends;
        }
        let begins = self.syncs.last().map_or(now(), |sync| sync.ends);
        self.syncs.push(GroupSync { begins, ends: begins + time, covers: number });
        begins + time
    }
}

pub(crate) struct Store<C: Contents> {
    pub device: Arc<Device>,
    /// Never locked during a wait.
    state: Mutex<State<C>>,
}

impl<C: Contents> Store<C> {
    pub fn new(device: &Arc<Device>) -> Arc<Self> {
        Arc::new(Self { device: Arc::clone(device), state: Mutex::new(State::new(C::default())) })
    }

    pub fn read<T>(&self, read: impl FnOnce(&C) -> T) -> T {
        read(&self.state.lock().visible.contents)
    }

    pub fn snapshot(&self) -> C {
        self.read(C::clone)
    }

    pub fn write(&self, write: C::Write, durability: Durability) {
        self.wait_for_space();
        self.device.wait_for_kernel();
        let (write, mut state) = (Arc::new(write), self.state.lock());
        state.visible.later.push_back(Arc::clone(&write));
        state.durable.later.push_back(write);
        let number = state.durable.newest();
        if durability == Durability::Synced {
            state.must_sync = number;
        }
        let must_sync = state.must_sync;
        drop(state);
        self.sync_to(must_sync);
        self.state.lock().visible.advance_to(number);
        self.device.wait_for_kernel();
    }

    /// Writes that begin during the sync are not covered by it.
    pub fn sync(&self) {
        if !self.has_unsynced_writes() {
            return self.device.wait_for_extra_sync();
        }
        let newest = self.state.lock().durable.newest();
        self.sync_to(newest);
    }

    pub fn has_unsynced_writes(&self) -> bool {
        !self.state.lock().durable.later.is_empty()
    }

    fn sync_to(&self, number: usize) {
        if self.state.lock().durable.applied < number {
            if let Some(time) = self.device.sync_time() {
                let ends = self.state.lock().join_sync(number, time);
                self.device.wait_for_sync_of(ends.saturating_sub(now()));
            } else {
                self.device.wait_for_sync();
            }
            self.state.lock().durable.advance_to(number);
        }
    }

    pub fn wait_for_space(&self) {
        self.state.lock().space_waits.waiting += 1;
        while is_on_thread() && !self.device.allocate() {
            self.state.lock().space_waits.retries += 1;
            rangedb_host::thread::sleep(FULL_DISK_RETRY_INTERVAL);
        }
        self.state.lock().space_waits.waiting -= 1;
    }

    pub fn space_waits(&self) -> SpaceWaits {
        self.state.lock().space_waits
    }

    /// The next process reads all that the kernel has got. What was not synced can still be lost.
    pub fn crash(&self) {
        let state = &mut *self.state.lock();
        state.visible.advance_to(state.durable.newest());
        (state.must_sync, state.space_waits) = (0, SpaceWaits::default());
    }

    pub fn lose_power(&self) {
        let mut state = self.state.lock();
        let durable = &mut state.durable;
        if random::one_in(3) {
            durable.advance_to(durable.applied + random::below(durable.later.len() + 1));
        }
        *state = State::new(std::mem::take(&mut durable.contents));
    }

    pub fn replace(&self, contents: C) {
        *self.state.lock() = State::new(contents);
    }
}
