//! The options of RocksDB. All families share the block cache and the memory for write buffers.

use super::compaction_size::level0_files_max;
use super::pacing::PIECE_BYTES;
use crate::newest::VersionCache;
use crate::{EngineSettings, Family, VERSION_BYTES, without_version};
use rangedb_rocksdb_env::{EncryptedEnv, plain_env};
use rocksdb::{
    BlockBasedOptions, Cache, DBCompressionType, DBRecoveryMode, LogLevel, Options, SliceTransform,
    WriteBufferManager,
};

/// The maximum write buffer of families with little data.
const SMALL_WRITE_BUFFER_BYTES: u64 = 8 << 20;
const WRITE_BUFFERS_MAX: i32 = 4;
const BLOCK_BYTES: usize = 16 << 10;
/// A get that misses the caches decompresses a whole block of write records, which is its largest cost. Still smaller
/// blocks would slow scans down, and compress worse.
const WRITE_BLOCK_BYTES: usize = 8 << 10;
const BLOOM_BITS_A_KEY: f64 = 10.0;
/// The size of a write buffer's Bloom filter, relative to the buffer.
const MEMORY_FILTER_RATIO: f64 = 0.05;
/// Files are written back to the disk in portions of this size, so that a sync never waits for a whole file.
const BYTES_PER_SYNC: u64 = 1 << 20;
const COMPACTION_READAHEAD_BYTES: usize = 2 << 20;
/// Options for which the binding has no setter.
///
/// `allow_fallocate`: every new log file would preallocate the size of a whole write buffer. That only speeds up
/// logs that are synced with each write, which they are not here, and waiting flushes keep several such files.
///
/// `track_and_verify_wals`: each log file records where the previous one ended. Without it, recovery would not
/// notice that a log file has lost whole records at its end, and would continue with the next file.
const MORE_OPTIONS: &str = "allow_fallocate=false;track_and_verify_wals=true";
/// For a database whose creation was interrupted before it had a log: verification would report the log as lost.
const WITHOUT_LOG: &str = "allow_fallocate=false;track_and_verify_wals=false";
/// The search for the place of a key in a write buffer begins at the previous key, because batches are sorted.
const INSERT_HINTS: &str = ";memtable_insert_with_hint_prefix_extractor=capped:1";
/// The manifest grows with every flush and compaction. It is rewritten at this size, or later if it lists many files.
const MANIFEST_BYTES: usize = 1 << 20;
const INFO_LOG_BYTES_MAX: usize = 8 << 20;
const INFO_LOGS_KEPT: usize = 3;
/// A file is compacted early if `DELETIONS_TRIGGER` of `DELETIONS_WINDOW` consecutive keys are deletions, or
/// `DELETIONS_RATIO` of all its keys.
const DELETIONS_WINDOW: usize = 10_000;
const DELETIONS_TRIGGER: usize = 5_000;
const DELETIONS_RATIO: f64 = 0.5;
/// A small database compacts every flushed file into the bottommost level, so the speed of this level counts for writes.
const ZSTD_LEVEL: i32 = 1;
/// A negative level makes LZ4 look for a match only every so many bytes, which is fast on data that has few matches.
const RUN_LZ4_LEVEL: i32 = -16;
/// On a cold node: larger blocks, and in the bottommost level a dictionary for each file, trained on a sample of it.
const COLD_BLOCK_BYTES: usize = 64 << 10;
const COLD_ZSTD_LEVEL: i32 = 9;
const COLD_DICTIONARY_BYTES: i32 = 16 << 10;
const COLD_SAMPLE_BYTES: i32 = 100 * COLD_DICTIONARY_BYTES;
/// RocksDB's default, which only zlib uses.
const WINDOW_BITS: i32 = -14;
/// The format version of RocksDB's table files, readable by RocksDB 8.6 and later.
const TABLE_FORMAT: i32 = 6;

/// The name of the function that removes the version from a key. It is stored in files, so a changed function needs
/// a new name.
const PREFIX_NAME: &str = "rangedb.without-version";

/// The settings and shared objects from which all options are built.
#[derive(Clone)]
pub(super) struct Tuning {
    settings: EngineSettings,
    cache: Cache,
    write_buffers: WriteBufferManager,
    env: Option<EncryptedEnv>,
}

impl Tuning {
    pub(super) fn new(settings: &EngineSettings) -> Self {
        Self {
            env: settings.keyring.as_ref().map(EncryptedEnv::new),
            settings: settings.clone(),
            // Hits take no lock. An estimated entry size of 0 lets the cache adapt to the actual sizes.
            cache: Cache::new_hyper_clock_cache(
                to_usize(settings.block_cache_bytes - settings.version_cache_bytes()),
                0,
            ),
            write_buffers: WriteBufferManager::new_write_buffer_manager(
                to_usize(settings.write_buffer_total_bytes),
                false,
            ),
        }
    }

    pub(super) fn version_cache(&self) -> VersionCache {
        VersionCache::new(to_usize(self.settings.version_cache_bytes()))
    }

    pub(super) const fn settings(&self) -> &EngineSettings {
        &self.settings
    }

    /// `None` if the files are not encrypted.
    pub(super) const fn env(&self) -> Option<&EncryptedEnv> {
        self.env.as_ref()
    }

    /// The options of the database.
    pub(super) fn database(&self) -> Options {
        self.database_with(MORE_OPTIONS)
    }

    /// The options of a database that has neither a log nor a table file.
    pub(super) fn unfinished_database(&self) -> Options {
        self.database_with(WITHOUT_LOG)
    }

    fn database_with(&self, more: &str) -> Options {
        let settings = &self.settings;
        let mut options = Options::default()
            .get_options_from_string(format!("{more}{INSERT_HINTS}"))
            .expect("RocksDB knows its own options");
        match &self.env {
            Some(env) => env.apply(&mut options),
            None => options.set_env(&plain_env()),
        }
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_paranoid_checks(true);
        // A power failure may tear any log file that was not synced completely, not only the newest. Recovery ends
        // at the first missing write, across all log files and families; `synced_sequence.rs` detects the loss of
        // synced writes.
        options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        options.set_recycle_log_file_num(0);
        options.set_max_total_wal_size(settings.write_buffer_total_bytes.saturating_mul(2));
        options.set_max_background_jobs(to_i32(settings.background_jobs.max(2)));
        options.set_max_open_files(to_i32(settings.open_files_max.max(64)));
        options.set_writable_file_max_buffer_size(PIECE_BYTES as u64);
        options.set_bytes_per_sync(BYTES_PER_SYNC);
        options.set_wal_bytes_per_sync(BYTES_PER_SYNC);
        options.set_compaction_readahead_size(COMPACTION_READAHEAD_BYTES);
        options.set_write_buffer_manager(&self.write_buffers);
        options.set_max_manifest_file_size(MANIFEST_BYTES);
        options.set_stats_dump_period_sec(0);
        options.set_log_level(LogLevel::Warn);
        options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
        options.set_keep_log_file_num(INFO_LOGS_KEPT);
        options
    }

    /// The options of one family. They are also used for files that are built outside of the database.
    pub(super) fn family(&self, family: Family) -> Options {
        let mut options = self.database();
        options.set_block_based_table_factory(&self.table(family));
        options.set_level_compaction_dynamic_level_bytes(true);
        options.set_level_zero_file_num_compaction_trigger(level0_files_max(family).into());
        options.set_compression_type(DBCompressionType::Lz4);
        options.set_bottommost_compression_type(DBCompressionType::Zstd);
        let (level, dictionary, sample) = if self.is_cold(family) {
            (COLD_ZSTD_LEVEL, COLD_DICTIONARY_BYTES, COLD_SAMPLE_BYTES)
        } else {
            (ZSTD_LEVEL, 0, 0)
        };
        options.set_bottommost_compression_options(WINDOW_BITS, level, 0, dictionary, true);
        options.set_bottommost_zstd_max_train_bytes(sample, true);
        let write_buffer = match family {
            Family::Data | Family::Write | Family::Expiry => self.settings.write_buffer_bytes,
            Family::Lock | Family::RangeTombstone | Family::Meta => {
                self.settings.write_buffer_bytes.min(SMALL_WRITE_BUFFER_BYTES)
            }
        };
        options.set_write_buffer_size(to_usize(write_buffer));
        options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
        // Files with many deletions are compacted early, to reclaim their disk space.
        options.add_compact_on_deletion_collector_factory(
            DELETIONS_WINDOW,
            DELETIONS_TRIGGER,
            DELETIONS_RATIO,
        );
        if family.is_versioned() {
            options.set_prefix_extractor(SliceTransform::create(
                PREFIX_NAME,
                without_version,
                Some(has_version),
            ));
            options.set_memtable_prefix_bloom_ratio(MEMORY_FILTER_RATIO);
        }
        options
    }

    /// The options of the file of a run, for which other writes wait. LZ4 is several times faster than Zstandard, which
    /// RocksDB applies in the background when it rewrites the file to clear its sequence number.
    pub(super) fn run_file(&self, family: Family) -> Options {
        let mut options = self.family(family);
        options.set_bottommost_compression_type(DBCompressionType::Lz4);
        options.set_bottommost_compression_options(WINDOW_BITS, RUN_LZ4_LEVEL, 0, 0, true);
        options.set_bottommost_zstd_max_train_bytes(0, true);
        options
    }

    /// The other families are small, and are read for every request or in the background.
    const fn is_cold(&self, family: Family) -> bool {
        self.settings.is_cold && matches!(family, Family::Data | Family::Write)
    }

    fn table(&self, family: Family) -> BlockBasedOptions {
        let mut table = BlockBasedOptions::default();
        table.set_block_cache(&self.cache);
        table.set_block_size(match family {
            _ if self.is_cold(family) => COLD_BLOCK_BYTES,
            Family::Write => WRITE_BLOCK_BYTES,
            _ => BLOCK_BYTES,
        });
        table.set_format_version(TABLE_FORMAT);
        table.set_bloom_filter(BLOOM_BITS_A_KEY, false);
        // Write records are never looked up by their whole key, only by the prefix before the version.
        table.set_whole_key_filtering(family != Family::Write);
        table.set_cache_index_and_filter_blocks(true);
        table.set_pin_l0_filter_and_index_blocks_in_cache(true);
        table
    }
}

fn has_version(key: &[u8]) -> bool {
    key.len() >= VERSION_BYTES
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

fn to_i32(number: u32) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}
