//! Executes placement's commands to split a range: chooses the split key if placement did not, and proposes the split.

mod split_point;

pub use split_point::outside_system_keys;

use crate::control::size::SizeChecker;
use crate::execution::state::ExecutionStates;
use parking_lot::Mutex;
use rangedb_host::{blocking, boxed};
use rangedb_multiraft::store::{CountedSize, ReplicaHandle};
use rangedb_replica::command::{SplitPart, SplitPlan};
use rangedb_replica::split::SplitError;
use rangedb_types::{Epoch, RangeDescriptor, RangeId, ReplicaId};
use split_point::{SplitKeys, SplitSearch};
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
    /// Equal parts of at most a piece, as far as there are ids for them.
    Pieces,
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

/// The state of a range at a search for parts of equal size.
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
    sizes: SizeChecker,
    states: Arc<ExecutionStates>,
    tasks: TaskTracker,
    running: Arc<Semaphore>,
    /// The commands that run or wait. Placement repeats a command while the search for its key still reads the range.
    accepted: Arc<Mutex<Vec<SplitCommand>>>,
    /// The ranges in which the last search found no key: at most one entry for each replica. Placement keeps asking.
    unsplittable: Arc<Mutex<HashMap<RangeId, Searched>>>,
}

impl Splitter {
    pub fn new(sizes: SizeChecker, states: Arc<ExecutionStates>, tasks: TaskTracker) -> Self {
        let running = Arc::new(Semaphore::new(SPLITS_MAX));
        let (accepted, unsplittable) = (Arc::default(), Arc::default());
        Self { sizes, states, tasks, running, accepted, unsplittable }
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
        let store = &self.sizes.store;
        let handle =
            store.replica(command.range_id).ok_or("the range has no replica on this node")?;
        let range = handle.descriptor();
        if range.epoch != command.epoch {
            return Err("the range has changed since the command".to_owned());
        }
        if handle.leadership().is_none() {
            return Err("this replica does not lead the range".to_owned());
        }
        let (splitter, is_cut) = (self.clone(), matches!(command.at, SplitAt::Pieces));
        let (at, keys_max) = (command.at, command.new_ids.len() as u64);
        let choosing =
            blocking(move || splitter.choose_keys(&handle, &range, at, keys_max)).catch_panic();
        let SplitKeys { keys, sizes } = choosing.await.map_err(|error| error.to_string())??;
        let mut plan = SplitPlan { left_bytes: sizes[0], parts: Vec::new() };
        for (key, (new_range_id, new_replica_ids)) in keys.into_iter().zip(command.new_ids) {
            let bytes = sizes[plan.parts.len() + 1];
            plan.parts.push(SplitPart { key, new_range_id, new_replica_ids, bytes });
        }
        let (range_id, right) = (command.range_id, plan.parts.first().map(|it| it.new_range_id));
        store.split(range_id, command.epoch, plan).await.map_err(|error| error.to_string())?;
        if let Some(right) = right.filter(|_| is_cut) {
            tracing::info!(%range_id, %right, pieces = sizes.len(), "cut a range into pieces");
        }
        Ok(())
    }

    /// At most `keys_max` split keys, unless the command names them. Blocks on the engine.
    fn choose_keys(
        &self,
        handle: &ReplicaHandle,
        range: &RangeDescriptor,
        at: SplitAt,
        keys_max: u64,
    ) -> Result<SplitKeys, String> {
        // The parts inherit the counted size.
        if let Err(error) = self.sizes.check(handle) {
            tracing::debug!(range_id = %range.range_id, %error, "could not check a size for a split");
        }
        let counted = handle.counted_size();
        if handle.descriptor().epoch != range.epoch {
            return Err("the range has changed since the command".to_owned());
        }
        let search = SplitSearch {
            surveyor: self.sizes.surveyor(),
            span: &range.span,
            counted_bytes: counted.is_known.then_some(counted.bytes),
        };
        let keys = match at {
            SplitAt::Keys(keys) => keys,
            SplitAt::Size => {
                return self.divide(handle, range.epoch, counted, 0, || search.halves());
            }
            SplitAt::Pieces => {
                let (bytes_min, pieces) =
                    (search.surveyor.piece_bytes + 1, || search.pieces(keys_max + 1));
                let pieces = self.divide(handle, range.epoch, counted, bytes_min, pieces);
                return pieces.inspect_err(|_| handle.snapshot_hold().release());
            }
            SplitAt::Load => {
                let state = self.states.get(range.range_id);
                let key = state.and_then(|state| state.traffic.split_key(&range.span));
                let key = key.map(split_point::outside_system_keys);
                vec![key.filter(|key| search.is_inside(key)).ok_or("no key halves its load")?]
            }
        };
        if !keys.is_sorted_by(|a, b| a < b) || !keys.iter().all(|key| search.is_inside(key)) {
            return Err(SplitError::KeyOutside.to_string());
        }
        search.at(keys).map_err(|error| error.to_string())
    }

    /// Runs a search for parts of equal size, unless an earlier one has found no key. The search divides no range
    /// below `bytes_min`, so that outcome says nothing about other searches.
    fn divide(
        &self,
        handle: &ReplicaHandle,
        epoch: Epoch,
        counted: CountedSize,
        bytes_min: u64,
        search: impl FnOnce() -> rangedb_mvcc::Result<SplitKeys>,
    ) -> Result<SplitKeys, String> {
        let (range_id, applied_index) = (handle.range_id(), handle.applied_index());
        let now = Searched { epoch, applied_index, bytes: counted.bytes, at: Instant::now() };
        if self.unsplittable.lock().get(&range_id).is_some_and(|it| !it.is_outdated(&now)) {
            return Err("no key divided it, and it has changed too little since".to_owned());
        }
        let split = search().map_err(|error| error.to_string())?;
        let [bytes] = split.sizes[..] else { return Ok(split) };
        // The counted size was wrong, or the range consists of one key.
        handle.correct_size(counted, bytes);
        if bytes >= bytes_min {
            let mut unsplittable = self.unsplittable.lock();
            unsplittable.retain(|range_id, _| self.sizes.store.replica(*range_id).is_some());
            unsplittable.insert(range_id, Searched { bytes, ..now });
        }
        Err(format!("no key divides its {bytes} bytes"))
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
