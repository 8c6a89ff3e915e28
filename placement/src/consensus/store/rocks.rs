//! The tables of a member as column families of one RocksDB.

use super::wal_check::check_logs;
use super::{Change, Database, DatabaseError, Row, Table, WRITE_BUFFER_BYTES};
use rangedb_rocksdb_env::{EncryptedEnv, trim_torn_files};
use rangedb_service::encryption::Keyring;
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBRecoveryMode, DEFAULT_COLUMN_FAMILY_NAME, LogLevel,
    Options, WriteBatch, WriteOptions,
};
use std::path::Path;
use std::time::Duration;

/// RocksDB's default is 4 MiB, more than the manifest of so few files ever needs.
const MANIFEST_PREALLOCATION_BYTES: usize = 64 << 10;
/// The manifest grows with every flush, and is rewritten at this size. RocksDB's default is 1 GiB.
const MANIFEST_BYTES_MAX: usize = 1 << 20;
/// Without a size, RocksDB rotates its `LOG` only at a start.
const INFO_LOG_BYTES_MAX: usize = 1 << 20;
const INFO_LOGS_KEPT: usize = 4;
/// Pause between two attempts to write while the disk is full. RocksDB recovers by itself.
const DISK_FULL_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct Rocks {
    db: DB,
}

impl Rocks {
    pub(super) fn open(path: &Path, keyring: Option<&Keyring>) -> Result<Self, DatabaseError> {
        let mut options = database_options();
        let encryption = keyring.map(EncryptedEnv::new);
        if let Some(encryption) = &encryption {
            trim_torn_files(path)?;
            encryption.apply(&mut options);
        }
        check_logs(path, encryption.as_ref())?;
        // The unused default table is named too: the largest write buffer of all tables decides how much is
        // preallocated for the log, and how much space RocksDB waits for after a full disk.
        let table = |name: &str| ColumnFamilyDescriptor::new(name, table_options());
        let mut tables = Vec::from(Table::ALL.map(|it| table(it.name())));
        tables.push(table(DEFAULT_COLUMN_FAMILY_NAME));
        Ok(Self { db: DB::open_cf_descriptors(&options, path, tables)? })
    }

    fn table(&self, table: Table) -> &ColumnFamily {
        self.db.cf_handle(table.name()).expect("all tables are created when the database is opened")
    }

    fn batch(&self, changes: &[(Table, Change)]) -> WriteBatch {
        let mut batch = WriteBatch::default();
        for (table, change) in changes {
            let table = self.table(*table);
            match change {
                Change::Put { key, value } => batch.put_cf(table, key, value),
                Change::Delete { key } => batch.delete_cf(table, key),
                Change::DeleteSpan { start, end } => batch.delete_range_cf(table, start, end),
            }
        }
        batch
    }
}

impl Database for Rocks {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, DatabaseError> {
        Ok(self.db.get_cf(self.table(table), key)?)
    }

    fn write(&self, changes: &[(Table, Change)]) -> Result<(), DatabaseError> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        let mut waits = false;
        loop {
            match self.db.write_opt(self.batch(changes), &options) {
                Err(error) if is_full(error.as_ref()) => {
                    if !std::mem::replace(&mut waits, true) {
                        tracing::warn!(%error, "the database waits for free disk space");
                    }
                    std::thread::sleep(DISK_FULL_PAUSE);
                }
                written => return Ok(written?),
            }
        }
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        visit: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), DatabaseError> {
        let mut rows = self.db.raw_iterator_cf(self.table(table));
        rows.seek(from);
        while let Some((key, value)) = rows.item() {
            if !visit(key, value) {
                return Ok(());
            }
            rows.next();
        }
        Ok(rows.status()?)
    }

    fn last(&self, table: Table) -> Result<Option<Row>, DatabaseError> {
        let mut rows = self.db.raw_iterator_cf(self.table(table));
        rows.seek_to_last();
        rows.status()?;
        Ok(rows.item().map(|(key, value)| (key.to_vec(), value.to_vec())))
    }
}

/// True if nothing was written because the disk is full. After a failed sync the contents of the disk are unknown.
/// A used-up quota does not count: RocksDB never recovers from it.
fn is_full(words: &str) -> bool {
    let is_sync = words.contains("While fsync") || words.contains("While fdatasync");
    words.contains("No space left on device") && !is_sync
}

fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    // Only a torn tail, as a crash leaves it, may be dropped; other damage must be detected. This is strict only as
    // long as WAL files are not recycled, which is the default.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_paranoid_checks(true);
    options.set_max_total_wal_size(WRITE_BUFFER_BYTES as u64);
    options.set_manifest_preallocation_size(MANIFEST_PREALLOCATION_BYTES);
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
    options.set_stats_dump_period_sec(0);
    options.set_log_level(LogLevel::Warn);
    options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
    options.set_keep_log_file_num(INFO_LOGS_KEPT);
    options.set_max_background_jobs(2);
    options
}

fn table_options() -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_work_adds_nothing_to_the_info_log() {
        let folder = tempfile::tempdir().unwrap();
        let rocks = Rocks::open(folder.path(), None).unwrap();
        rocks.db.put("key", "value").unwrap();
        rocks.db.flush().unwrap();
        drop(rocks);
        let log = std::fs::read_to_string(folder.path().join("LOG")).unwrap();
        assert!(!log.contains("flush_started") && !log.contains("DUMPING STATS"), "{log}");
    }

    #[test]
    fn only_errors_from_which_rocksdb_recovers_are_waited_out() {
        assert!(is_full("IO error: No space left on device: While appending to file: /d/4.log"));
        assert!(!is_full("IO error: No space left on device: While fdatasync: /d/4.log"));
        assert!(!is_full("IO error: While appending to file: /d/4.log: Disk quota exceeded"));
    }
}
