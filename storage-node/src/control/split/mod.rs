//! Executes placement's commands to split a range: chooses the split key if placement did not, and proposes the split.

mod split_point;

pub use split_point::outside_system_keys;

use crate::execution::state::ExecutionStates;
use parking_lot::Mutex;
use rangedb_engine::Engine;
use rangedb_host::{blocking, boxed};
use rangedb_multiraft::store::{ReplicaHandle, Store};
use rangedb_replica::command::{SplitPart, SplitPlan};
use rangedb_types::{Epoch, RangeDescriptor, RangeId, ReplicaId};
use split_point::SplitSearch;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Maximum number of concurrent splits of one node.
const SPLITS_MAX: usize = 2;
/// Maximum number of waiting splits. Placement repeats the commands that are dropped.
const WAITING_MAX: usize = 256;
/// A range without a split key is searched again once its size has changed by one of so many parts.
const CHANGED_PARTS: u64 = 8;
/// After a smaller change, it waits a second for so many bytes of its size.
const BYTES_PER_PAUSE_SECOND: u64 = 1 << 20;

/// How the split keys are chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitAt {
    /// In key order.
    Keys(Vec<Vec<u8>>),
    /// Halves of equal size.
    Size,
    /// Halves of equal load.
    Load,
}

/// A command to split a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitCommand {
    pub range_id: RangeId,
    pub epoch: Epoch,
    pub at: SplitAt,
    /// For each key, the ids of the range that begins there and of its replicas.
    pub new_ids: Vec<(RangeId, Vec<ReplicaId>)>,
}

/// The state of a range at a search for its middle.
#[derive(Clone, Copy, Debug)]
struct Searched {
    epoch: Epoch,
    applied_index: u64,
    bytes: u64,
    at: Instant,
}

impl Searched {
    /// True if a search that found no key may find one `now`.
    fn is_outdated(&self, now: &Self) -> bool {
        let has_paused =
            now.at.duration_since(self.at).as_secs() >= self.bytes / BYTES_PER_PAUSE_SECOND;
        now.epoch.version != self.epoch.version
            || now.bytes.abs_diff(self.bytes) > self.bytes / CHANGED_PARTS
            || (now.applied_index != self.applied_index && has_paused)
    }
}

/// Splits the ranges of one node.
#[derive(Clone)]
pub struct Splitter {
    store: Store,
    engine: Arc<dyn Engine>,
    states: Arc<ExecutionStates>,
    tasks: TaskTracker,
    running: Arc<Semaphore>,
    /// The commands that run or wait. Placement repeats a command while the search for its key still reads the range.
    accepted: Arc<Mutex<Vec<SplitCommand>>>,
    /// The ranges in which the last search found no middle: at most one entry for each replica. Placement keeps asking.
    unsplittable: Arc<Mutex<HashMap<RangeId, Searched>>>,
    slice_bytes: u64,
}

impl Splitter {
    pub fn new(
        store: Store,
        engine: Arc<dyn Engine>,
        states: Arc<ExecutionStates>,
        tasks: TaskTracker,
        slice_bytes: u64,
    ) -> Self {
        let running = Arc::new(Semaphore::new(SPLITS_MAX));
        let (accepted, unsplittable) = (Arc::default(), Arc::default());
        Self { store, engine, states, tasks, running, accepted, unsplittable, slice_bytes }
    }

    /// Starts a split in the background. Placement learns the result from the next heartbeat.
    pub fn start(&self, command: SplitCommand) {
        let range_id = command.range_id;
        if !accept(&mut self.accepted.lock(), &command) {
            tracing::debug!(%range_id, "dropped a split: it is in progress, or too many others wait");
            return;
        }
        let splitter = self.clone();
        self.tasks.spawn(boxed(async move {
            // The semaphore is never closed.
            let _permit = splitter.running.acquire().await;
            if let Err(reason) = splitter.run(command.clone()).await {
                tracing::info!(%range_id, reason, "a split failed");
            }
            splitter.accepted.lock().retain(|other| *other != command);
        }));
    }

    async fn run(&self, command: SplitCommand) -> Result<(), String> {
        let handle =
            self.store.replica(command.range_id).ok_or("the range has no replica on this node")?;
        let range = handle.descriptor();
        if range.epoch != command.epoch {
            return Err("the range has changed since the command".to_owned());
        }
        if handle.leadership().is_none() {
            return Err("this replica does not lead the range".to_owned());
        }
        let splitter = self.clone();
        let at = command.at;
        let choosing = blocking(move || splitter.choose_keys(&handle, &range, at)).catch_panic();
        let (keys, sizes) = choosing.await.map_err(|error| error.to_string())??;
        let parts = keys.into_iter().zip(command.new_ids).zip(&sizes[1..]).map(
            |((key, (new_range_id, new_replica_ids)), bytes)| SplitPart {
                key,
                new_range_id,
                new_replica_ids,
                bytes: *bytes,
            },
        );
        let plan = SplitPlan { left_bytes: sizes[0], parts: parts.collect() };
        let done = self.store.split(command.range_id, command.epoch, plan).await;
        done.map_err(|error| error.to_string())
    }

    /// The split keys, and the sizes of the parts before, between and after them. Blocks on the engine.
    fn choose_keys(
        &self,
        handle: &ReplicaHandle,
        range: &RangeDescriptor,
        at: SplitAt,
    ) -> Result<(Vec<Vec<u8>>, Vec<u64>), String> {
        let search = SplitSearch {
            engine: &*self.engine,
            span: &range.span,
            counted_bytes: handle.size_bytes(),
            slice_bytes: self.slice_bytes,
        };
        let keys = match at {
            SplitAt::Keys(keys) => keys,
            SplitAt::Size => return self.halve(handle, range, &search),
            SplitAt::Load => {
                let state = self.states.get(range.range_id);
                let key = state.and_then(|state| state.traffic.split_key(&range.span));
                let key = key.map(split_point::outside_system_keys);
                let is_inside = |key: &Vec<u8>| *key > range.span.start && range.span.contains(key);
                vec![key.filter(is_inside).ok_or("no key halves its load")?]
            }
        };
        let sizes = search.part_sizes(&keys);
        Ok((keys, sizes.map_err(|error| error.to_string())?))
    }

    /// [`Self::choose_keys`] for halves of equal size.
    fn halve(
        &self,
        handle: &ReplicaHandle,
        range: &RangeDescriptor,
        search: &SplitSearch<'_>,
    ) -> Result<(Vec<Vec<u8>>, Vec<u64>), String> {
        let now = Searched {
            epoch: range.epoch,
            applied_index: handle.applied_index(),
            bytes: search.counted_bytes.unwrap_or(0),
            at: Instant::now(),
        };
        if self.unsplittable.lock().get(&range.range_id).is_some_and(|it| !it.is_outdated(&now)) {
            return Err("no key halved it, and it has changed too little since".to_owned());
        }
        match search.halves().map_err(|error| error.to_string())? {
            Ok(halves) => Ok((vec![halves.key], vec![halves.left_bytes, halves.right_bytes])),
            Err(bytes) => {
                // The counted size was wrong, or the range consists of one key.
                handle.set_size(bytes);
                let mut unsplittable = self.unsplittable.lock();
                unsplittable.retain(|range_id, _| self.store.replica(*range_id).is_some());
                unsplittable.insert(range.range_id, Searched { bytes, ..now });
                Err(format!("no key halves its {bytes} bytes"))
            }
        }
    }
}

/// Adds a command to those that run or wait. False if it is among them, or if they are too many.
fn accept(accepted: &mut Vec<SplitCommand>, command: &SplitCommand) -> bool {
    let is_accepted = accepted.len() < SPLITS_MAX + WAITING_MAX && !accepted.contains(command);
    accepted.extend(is_accepted.then(|| command.clone()));
    is_accepted
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_range_without_a_middle_is_searched_again_only_after_enough_change() {
        let (epoch, at) = (Epoch::default(), Instant::now());
        let failed = Searched { epoch, applied_index: 20, bytes: 300 << 20, at };
        let after = |entries: u64, mib: u64, seconds| Searched {
            epoch,
            applied_index: 20 + entries,
            bytes: mib << 20,
            at: at + Duration::from_secs(seconds),
        };
        assert!(!failed.is_outdated(&after(0, 300, 1_000_000)));
        assert!(!failed.is_outdated(&after(5_000, 310, 299)));
        let merged = Searched { epoch: Epoch { version: epoch.version + 1, ..epoch }, ..failed };
        for now in [after(1, 300, 300), after(9, 340, 0), after(9, 260, 0), merged] {
            assert!(failed.is_outdated(&now), "{now:?}");
        }
        let small = Searched { bytes: 60_000, ..failed };
        assert!(small.is_outdated(&Searched { applied_index: 21, ..small }));
    }

    #[test]
    fn a_repeated_command_starts_no_second_search() {
        let command = |id| SplitCommand {
            range_id: RangeId(id),
            epoch: Epoch::default(),
            at: SplitAt::Size,
            new_ids: Vec::new(),
        };
        let mut accepted = Vec::new();
        assert_eq!([1, 1, 2].map(|id| accept(&mut accepted, &command(id))), [true, false, true]);
        assert!(!(3..1000).all(|id| accept(&mut accepted, &command(id))));
        assert_eq!(accepted.len(), SPLITS_MAX + WAITING_MAX);
    }
}
