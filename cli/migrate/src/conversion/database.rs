//! A RocksDB of the old release, opened as that release did: today's servers refuse it.

use crate::conversion::{ConvertError, Pass};
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode, LogLevel, Options,
    WriteBatch, WriteOptions,
};
use std::path::Path;

const OPEN_FILES_MAX: i32 = 256;

pub(crate) struct Database {
    pub(crate) db: DB,
    pass: Pass,
}

impl Database {
    /// Opens all families that the database has; for [`Pass::Check`] without changing a file.
    pub(crate) fn open(path: &Path, pass: Pass) -> Result<Self, ConvertError> {
        let mut options = options();
        if pass == Pass::Write {
            // The check has found no damage but torn tails. A power failure may also tear a log that is not the newest:
            // recovery must end there, or the applied index of a later log would cover writes that are gone.
            options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
        }
        let names = DB::list_cf(&options, path)?;
        let families =
            names.into_iter().map(|name| ColumnFamilyDescriptor::new(name, options.clone()));
        let db = match pass {
            Pass::Check => DB::open_cf_descriptors_read_only(&options, path, families, false)?,
            Pass::Write => DB::open_cf_descriptors(&options, path, families)?,
        };
        Ok(Self { db, pass })
    }

    pub(crate) fn family(&self, name: &str) -> Result<&ColumnFamily, ConvertError> {
        let missing = || ConvertError::record(format!("the column family {name}"), "it is missing");
        self.db.cf_handle(name).ok_or_else(missing)
    }

    pub(crate) fn create_family(&mut self, name: &str) -> Result<(), ConvertError> {
        if self.pass == Pass::Write {
            self.db.create_cf(name, &options())?;
        }
        Ok(())
    }

    /// Writes a batch atomically and syncs it.
    pub(crate) fn write(&self, batch: WriteBatch) -> Result<(), ConvertError> {
        if self.pass == Pass::Write {
            let mut synced = WriteOptions::default();
            synced.set_sync(true);
            self.db.write_opt(batch, &synced)?;
        }
        Ok(())
    }
}

fn options() -> Options {
    let mut options = Options::default();
    // A torn tail is what a crash leaves. Any other damage must be refused, not cut off.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_paranoid_checks(true);
    // Compactions are left to the server, which writes files with its filters.
    options.set_disable_auto_compactions(true);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_max_open_files(OPEN_FILES_MAX);
    options.set_log_level(LogLevel::Warn);
    options
}
