//! Executes placement's commands to split a range: chooses the split key if placement did not, and proposes the split.

mod split_point;

pub use split_point::{SplitPoint, outside_system_keys, part_sizes, split_by_size};

use crate::execution::state::ExecutionStates;
use parking_lot::Mutex;
use rangedb_engine::Engine;
use rangedb_host::{blocking, boxed};
use rangedb_multiraft::store::Store;
use rangedb_replica::command::{SplitPart, SplitPlan};
use rangedb_types::{Epoch, RangeDescriptor, RangeId, ReplicaId};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

/// Maximum number of concurrent splits of one node.
const SPLITS_MAX: usize = 2;
/// Maximum number of waiting splits. Placement repeats the commands that are dropped.
const WAITING_MAX: usize = 256;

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
}

impl Splitter {
    pub fn new(
        store: Store,
        engine: Arc<dyn Engine>,
        states: Arc<ExecutionStates>,
        tasks: TaskTracker,
    ) -> Self {
        let running = Arc::new(Semaphore::new(SPLITS_MAX));
        Self { store, engine, states, tasks, running, accepted: Arc::default() }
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
        let choosing = blocking(move || splitter.choose_keys(&range, at)).catch_panic();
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
        range: &RangeDescriptor,
        at: SplitAt,
    ) -> Result<(Vec<Vec<u8>>, Vec<u64>), String> {
        let snapshot = self.engine.snapshot();
        let keys = match at {
            SplitAt::Keys(keys) => keys,
            SplitAt::Size => {
                let halves = split_point::split_by_size(&*snapshot, &range.span);
                let halves = halves.map_err(|error| error.to_string())?;
                let halves = halves.map(|it| (vec![it.key], vec![it.left_bytes, it.right_bytes]));
                return halves.map_err(|bytes| {
                    // The size estimate was wrong, or the range consists of one key.
                    if let Some(handle) = self.store.replica(range.range_id) {
                        handle.set_size(bytes);
                    }
                    format!("no key halves its {bytes} bytes")
                });
            }
            SplitAt::Load => {
                let state = self.states.get(range.range_id);
                let key = state.and_then(|state| state.traffic.split_key(&range.span));
                let key = key.map(split_point::outside_system_keys);
                let is_inside = |key: &Vec<u8>| *key > range.span.start && range.span.contains(key);
                vec![key.filter(is_inside).ok_or("no key halves its load")?]
            }
        };
        let sizes = split_point::part_sizes(&*snapshot, &range.span, &keys);
        Ok((keys, sizes.map_err(|error| error.to_string())?))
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
