//! Bulk loading: sorted keys are written to table files, which are then ingested.

use super::Database;
use super::error::convert_external;
use super::options::Tuning;
use crate::{BulkLoader, EngineError, Family, Result};
use rocksdb::{IngestExternalFileOptions, Options, SstFileWriter};
use self_cell::self_cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The size at which a file is finished and the next one started.
const FILE_BYTES: u64 = 64 << 20;

type RawWriter<'a> = SstFileWriter<'a>;

self_cell!(
    /// The writer of one file, with the options that it borrows.
    struct Writer {
        owner: Options,
        #[covariant]
        dependent: RawWriter,
    }
);

pub(super) struct RocksBulkLoader {
    database: Arc<Database>,
    tuning: Tuning,
    file_options: fn(&Tuning, Family) -> Options,
    dir: PathBuf,
    files: u64,
    families: [FamilyLoad; Family::ALL.len()],
}

/// The files for one family.
#[derive(Default)]
struct FamilyLoad {
    writer: Option<Writer>,
    /// The finished files and the current one, in key order.
    paths: Vec<PathBuf>,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
}

impl RocksBulkLoader {
    pub(super) fn new(database: Arc<Database>, tuning: Tuning, dir: &Path) -> Self {
        Self {
            database,
            tuning,
            file_options: Tuning::family,
            dir: dir.to_owned(),
            files: 0,
            families: Default::default(),
        }
    }

    pub(super) fn for_runs(database: Arc<Database>, tuning: Tuning, dir: &Path) -> Self {
        Self { file_options: Tuning::run_file, ..Self::new(database, tuning, dir) }
    }

    pub(super) fn finish_files(&mut self) -> Result<()> {
        self.families.iter_mut().try_for_each(FamilyLoad::finish_file)
    }

    /// Moves the finished files of a family into the database. The caller tells the version cache.
    pub(super) fn ingest_family(&self, family: Family) -> Result<()> {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        let (db, handle) = (self.database.db(), self.database.handle(family));
        let paths = self.families[family.index()].paths.clone();
        // RocksDB first flushes the write buffers that overlap the files.
        super::pacing::unpaced(|| db.ingest_external_file_cf_opts(handle, &options, paths))
            .map_err(self.database.errors())
    }

    fn start_file(&mut self, family: Family) -> Result<()> {
        self.files += 1;
        let path = self.dir.join(format!("{}-{:06}.sst", family.name(), self.files));
        let options = (self.file_options)(&self.tuning, family);
        let writer = Writer::try_new(options, |options| -> Result<RawWriter<'_>> {
            let writer = SstFileWriter::create(options);
            writer.open(&path).map_err(convert_external)?;
            Ok(writer)
        })?;
        let load = &mut self.families[family.index()];
        load.writer = Some(writer);
        load.paths.push(path);
        Ok(())
    }
}

impl FamilyLoad {
    fn finish_file(&mut self) -> Result<()> {
        let Some(mut writer) = self.writer.take() else { return Ok(()) };
        writer.with_dependent_mut(|_, writer| writer.finish()).map_err(convert_external)
    }
}

impl BulkLoader for RocksBulkLoader {
    fn add(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        let load = &mut self.families[family.index()];
        if !load.paths.is_empty() && key <= load.last_key.as_slice() {
            return Err(EngineError::Invalid {
                detail: format!("the keys loaded into {family} do not ascend"),
            });
        }
        if load.writer.as_ref().is_some_and(|w| w.borrow_dependent().file_size() >= FILE_BYTES) {
            load.finish_file()?;
        }
        if load.paths.is_empty() {
            load.first_key = key.to_vec();
        }
        if load.writer.is_none() {
            self.start_file(family)?;
        }
        let load = &mut self.families[family.index()];
        let writer = load.writer.as_mut().expect("a file was started above");
        writer.with_dependent_mut(|_, writer| writer.put(key, value)).map_err(convert_external)?;
        key.clone_into(&mut load.last_key);
        Ok(())
    }

    fn ingest(mut self: Box<Self>) -> Result<()> {
        self.finish_files()?;
        for family in Family::ALL {
            let FamilyLoad { paths, first_key, last_key, .. } = &self.families[family.index()];
            if paths.is_empty() {
                continue;
            }
            let ingest = || {
                self.ingest_family(family)?;
                self.database.visibility().wait_until_visible();
                Ok(())
            };
            let end = [last_key.as_slice(), &[0]].concat();
            self.database.versions().track_span(family, (first_key, &end), ingest)?;
        }
        Ok(())
    }
}
