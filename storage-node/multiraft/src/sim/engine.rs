//! A data engine in memory: ordered maps and a log of writes. A crash loses a part of the unsynced writes.

use super::power::Power;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_engine::{
    BulkLoader, DiskUsage, Durability, Engine, EngineError, Family, Result, Snapshot, WriteBatch,
};
use rangedb_sim_tables::Tables;
use rangedb_types::Random;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

/// Changes a batch before it is written, to simulate a bug.
pub type Tamper = fn(&WriteBatch) -> WriteBatch;

#[derive(Default)]
struct State {
    visible: Tables,
    durable: Tables,
    /// Visible but unsynced writes, in order.
    pending: Vec<WriteBatch>,
}

/// The engine of one simulated node.
pub struct SimEngine {
    state: Arc<Mutex<State>>,
    power: Arc<Power>,
    tamper: Option<Tamper>,
}

impl State {
    fn sync(&mut self) {
        for batch in self.pending.drain(..) {
            self.durable.apply(&batch);
        }
    }

    fn write(&mut self, batch: WriteBatch) {
        self.visible.apply(&batch);
        self.pending.push(batch);
    }
}

impl SimEngine {
    pub fn new(power: Arc<Power>, tamper: Option<Tamper>) -> Self {
        Self { state: Arc::default(), power, tamper }
    }

    /// Simulates a power failure: only some of the oldest unsynced writes are kept.
    pub fn crash(&self, random: &mut impl Random) {
        let mut state = self.state.lock();
        let kept = random.below(state.pending.len() as u64 + 1) as usize;
        state.pending.truncate(kept);
        state.sync();
        state.visible = state.durable.clone();
    }
}

fn power_failed() -> EngineError {
    EngineError::Io { detail: "the power failed".to_owned() }
}

impl Engine for SimEngine {
    fn keyring(&self) -> Option<&rangedb_engine::Keyring> {
        None
    }

    fn write(&self, batch: &WriteBatch, durability: Durability) -> Result<()> {
        let batch = self.tamper.map_or_else(|| batch.clone(), |tamper| tamper(batch));
        let failure = self.power.next_write();
        let mut state = self.state.lock();
        if failure.is_before_write() {
            return Err(power_failed());
        }
        state.write(batch);
        if failure.is_after_write() {
            return Err(power_failed());
        }
        if durability == Durability::Synced {
            state.sync();
        }
        Ok(())
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(self.state.lock().visible.clone())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.state.lock().visible.get(family, key)
    }

    fn sync_wal(&self) -> Result<()> {
        if self.power.is_off() {
            return Err(power_failed());
        }
        self.state.lock().sync();
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.sync_wal()
    }

    fn approximate_size(&self, _: &[u8], _: &[u8]) -> u64 {
        0
    }

    fn compression_ratio(&self) -> f64 {
        1.0
    }

    fn bulk_loader(&self, _: &Path) -> Result<Box<dyn BulkLoader>> {
        let (state, power) = (Arc::clone(&self.state), Arc::clone(&self.power));
        Ok(Box::new(Loader { state, power, batches: BTreeMap::new() }))
    }

    fn disk_usage(&self) -> DiskUsage {
        DiskUsage::default()
    }

    fn close(&self) -> Result<()> {
        Ok(())
    }
}

/// Makes the families visible one after the other, each durably.
struct Loader {
    state: Arc<Mutex<State>>,
    power: Arc<Power>,
    batches: BTreeMap<Family, WriteBatch>,
}

impl BulkLoader for Loader {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        self.batches.entry(family).or_default().put(family, key, value);
        Ok(())
    }

    fn ingest(self: Box<Self>) -> Result<()> {
        for batch in self.batches.into_values() {
            let failure = self.power.next_write();
            if failure.is_before_write() {
                return Err(power_failed());
            }
            let mut state = self.state.lock();
            state.write(batch);
            state.sync();
            if failure.is_after_write() {
                return Err(power_failed());
            }
        }
        Ok(())
    }
}
