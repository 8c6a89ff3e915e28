//! Divides the memory of the node between its parts.
//!
//! All shares are derived from `memory_limit`. Invariant: the shares leave a fifth of the limit for memory that is not
//! counted (copies in flight, compactions, the allocator).

use super::Settings;
use rangedb_engine::EngineKind;
use rangedb_service::Bytes;
use rangedb_service::memory::{MemoryLimit, TooSmall};
use rangedb_types::DiskSpace;
use rangedb_types::limits::MESSAGE_BYTES_MAX;

/// The default limit is this part of the memory of the machine or container. The rest serves the page cache.
const PARTS: u64 = 2;

/// Maximum of all shares together.
const SHARES_PERCENT_MAX: u64 = 80;

/// The shares allow for messages that wait for this many nodes.
const PEERS: u64 = 2;

const MIB: u64 = 1 << 20;

/// The share of each part, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryPlan {
    pub limit: MemoryLimit,
    /// The limit of the whole process, which may run more than this node.
    pub process_limit: MemoryLimit,
    /// Blocks read from disk, or all data of the memory engine.
    pub block_cache: u64,
    /// Writes of one column family that are not in files yet, and of all families.
    pub write_buffer: u64,
    pub write_buffer_total: u64,
    /// Recent Raft entries.
    pub log_cache: u64,
    /// Committed entries that wait to be applied.
    pub apply_queue: u64,
    /// Received Raft messages.
    pub inbox: u64,
    /// Raft messages that wait for one node.
    pub outbox: u64,
    /// Requests in flight, in their encoded size.
    pub requests: u64,
    /// Values that were read and wait to be sent.
    pub answers: u64,
    /// What leaders keep about waiting requests, intents and recent transactions. This budget and the next one are rarely
    /// used up, so they are part of the memory that is not counted.
    pub range_tables: u64,
    /// The fences of all replicas.
    pub fences: u64,
}

/// Why the settings cannot be satisfied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MemoryPlanError {
    #[error(transparent)]
    Limit(#[from] TooSmall),
    #[error(
        "caches, buffers and queues may use {taken} of a memory_limit of {limit}; raise memory_limit, or lower block_cache, memory_data, write_buffer_total, raft_log.cache_bytes or transport.queue_bytes"
    )]
    Crowded { taken: Bytes, limit: Bytes },
}

impl MemoryPlan {
    /// Derives the shares. Explicit settings take precedence. Fails if the limit is too small, by itself or for the
    /// explicit settings.
    pub fn new(settings: &Settings, engine: EngineKind) -> Result<Self, MemoryPlanError> {
        let limit = MemoryLimit::resolve(settings.memory_limit, PARTS)?;
        let process_limit = match settings.process_memory_limit {
            None => limit,
            given => MemoryLimit::resolve(given, PARTS)?,
        };
        let set = |setting: Option<Bytes>, share: u64| setting.map_or(share, |bytes| bytes.0);
        let total = (limit.percent(14)).clamp(8 * MIB, 256 * MIB);
        let write_buffer = set(settings.write_buffer, (total / 4).clamp(2 * MIB, 32 * MIB));
        let message = MESSAGE_BYTES_MAX as u64;
        let block_cache = match engine {
            EngineKind::Memory => set(settings.memory_data, limit.percent(50)),
            _ => set(settings.block_cache, limit.percent(25)),
        };
        let plan = Self {
            limit,
            process_limit,
            block_cache,
            write_buffer,
            write_buffer_total: set(settings.write_buffer_total, total.max(write_buffer)),
            log_cache: set(settings.raft_log.cache_bytes, limit.percent(6).min(256 * MIB)),
            apply_queue: limit.percent(4).min(64 * MIB),
            inbox: limit.percent(4).clamp(4 * MIB, 64 * MIB),
            outbox: set(settings.transport.queue_bytes, limit.percent(2).min(64 * MIB)),
            requests: limit.percent(8).clamp(4 * MIB, 256 * MIB),
            answers: limit.percent(5).clamp(message.min(limit.percent(12)), 512 * MIB),
            range_tables: limit.percent(5).min(512 * MIB),
            fences: limit.percent(5).min(512 * MIB),
        };
        let taken = plan.total(engine);
        if taken > limit.percent(SHARES_PERCENT_MAX) {
            let (taken, limit) = (Bytes(taken), Bytes(limit.bytes()));
            return Err(MemoryPlanError::Crowded { taken, limit });
        }
        Ok(plan)
    }

    fn total(&self, engine: EngineKind) -> u64 {
        let engine_bytes = match engine {
            EngineKind::RocksDb => self.block_cache.saturating_add(self.write_buffer_total),
            EngineKind::BTree => self.block_cache,
            // New data is refused within the margin, so the queues for it are empty by then.
            EngineKind::Memory => {
                let data = DiskSpace { size_bytes: self.block_cache, free_bytes: 0 };
                data.size_bytes - data.margin_bytes()
            }
        };
        [
            engine_bytes,
            self.log_cache,
            self.apply_queue,
            self.inbox,
            self.outbox.saturating_mul(PEERS),
            self.requests,
            self.answers,
        ]
        .into_iter()
        .fold(0, u64::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(limit_mib: u64, settings: Settings) -> Result<MemoryPlan, MemoryPlanError> {
        let (memory_limit, engine) =
            (Some(Bytes(limit_mib * MIB)), settings.engine.parse().unwrap());
        MemoryPlan::new(&Settings { memory_limit, ..settings }, engine)
    }

    #[test]
    fn the_shares_of_every_limit_stay_below_the_maximum() {
        for limit in [128, 256, 512, 1 << 10, 8 << 10, 1 << 20] {
            for engine in EngineKind::ALL {
                let settings = Settings { engine: engine.to_string(), ..Default::default() };
                let plan = plan(limit, settings).unwrap();
                assert!(plan.total(engine) <= plan.limit.percent(80), "{limit} MiB: {plan:?}");
                assert!(plan.write_buffer <= plan.write_buffer_total, "{plan:?}");
            }
        }
        let large = plan(16 << 10, Settings::default()).unwrap();
        assert_eq!((large.write_buffer, large.write_buffer_total), (32 * MIB, 256 * MIB));
        assert!(large.block_cache > 4000 * MIB, "the block cache gets a quarter");
    }

    #[test]
    fn explicit_settings_take_precedence_and_too_much_is_refused() {
        let block_cache = Some(Bytes(100 * MIB));
        let settings = Settings { block_cache, ..Settings::default() };
        assert_eq!(plan(1 << 10, settings.clone()).unwrap().block_cache, 100 * MIB);
        let refused = plan(128, settings).unwrap_err().to_string();
        assert!(refused.contains("memory_limit of 128MiB") && !refused.contains('\n'), "{refused}");
        assert!(plan(100, Settings::default()).unwrap_err().to_string().contains("at least"));
    }
}
