//! Reads a file once before its import, to choose the types of a table, and to refuse it while nothing is written.
//!
//! Invariants: a pipe is read once, and a further pass reads its copy; only keys and values in a pipe are written unchecked.

use super::repeats::RepeatSearch;
use super::source::Source;
use super::window::WINDOW_BYTES_MAX;
use crate::support::exit::Failure;
use crate::support::temporary::Spool;
use crate::support::user_file::{self, try_blocking};
use bytes::Bytes;
use indicatif::ProgressBar;
use parking_lot::Mutex;
use rangedb_cli_formats::{ReadOptions, RecordKind, Records, excerpt, of_row_number};
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::path::Path;
use std::sync::Arc;

/// What the command line says about the checks.
#[derive(Clone, Copy)]
pub struct Checks {
    pub writes: bool,
    pub appends: bool,
    pub allows_repeats: bool,
}

pub enum Opened {
    Stream(Box<Records>),
    Checked(Box<CheckedFile>),
}

impl Opened {
    pub fn kind(&self) -> RecordKind {
        match self {
            Self::Stream(records) => records.kind(),
            Self::Checked(file) => file.kind,
        }
    }

    pub async fn into_source(self) -> Result<Source, Failure> {
        match self {
            Self::Stream(records) => Ok(Source::new(*records)),
            Self::Checked(file) => file.source().await,
        }
    }
}

/// Opens a file, checks it if that is needed, and says on stderr how it is read. `bar` counts the bytes of each pass.
pub async fn open(
    path: &Path,
    options: &ReadOptions,
    checks: Checks,
    bar: &ProgressBar,
) -> Result<Opened, Failure> {
    let options = ReadOptions { name: Some(path.to_owned()), ..options.clone() };
    let (path, bar) = (path.to_owned(), bar.clone());
    try_blocking(move || {
        let (input, origin) = Origin::open(&path)?;
        let records = rangedb_cli_formats::read(bar.wrap_read(input), &options)?;
        bar.suspend(|| eprintln!("rangedb-cli: reading {}", records.form()));
        let kind = records.kind();
        let is_table = kind.are_rows || kind.have_chosen_keys;
        let is_file = matches!(origin, Origin::File(_));
        if !(is_table || (checks.writes && (is_file || checks.appends || kind.are_foreign))) {
            if let Origin::Pipe(copy) = origin {
                *copy.lock() = None;
            }
            return Ok(Opened::Stream(Box::new(records)));
        }
        let needs_distinct_keys =
            (is_table || checks.appends) && !kind.are_numbered && !checks.allows_repeats;
        let mut file = CheckedFile { origin, options, bar, kind, records: 0, keys: None };
        file.check(records, needs_distinct_keys)?;
        Ok(Opened::Checked(Box::new(file)))
    })
    .await
}

/// Where a further pass reads.
#[derive(Clone)]
enum Origin {
    File(Arc<File>),
    /// What was read of a pipe; `None` once no further pass is planned.
    Pipe(Arc<Mutex<Option<Spool>>>),
}

impl Origin {
    /// Also returns the input of the first pass.
    fn open(path: &Path) -> Result<(Box<dyn Read + Send>, Self), Failure> {
        let input = user_file::open(path)?;
        if path.is_file() && !user_file::is_descriptor(path) {
            return Ok((input, Self::File(Arc::new(File::open(path)?))));
        }
        let copy = Arc::new(Mutex::new(Some(Spool::default())));
        Ok((Box::new(Copied { input, copy: Arc::clone(&copy) }), Self::Pipe(copy)))
    }

    /// The pass before must have ended.
    fn reopen(&self) -> io::Result<Box<dyn Read + Send>> {
        match self {
            Self::File(file) => {
                let mut file = file.try_clone()?;
                file.rewind()?;
                Ok(Box::new(file))
            }
            Self::Pipe(copy) => {
                let reader = copy.lock().as_ref().expect("a checked pipe has a copy").reader();
                Ok(Box::new(reader))
            }
        }
    }
}

/// Copies a pipe while it is read.
struct Copied {
    input: Box<dyn Read + Send>,
    copy: Arc<Mutex<Option<Spool>>>,
}

impl Read for Copied {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        if let Some(copy) = self.copy.lock().as_mut() {
            copy.append(&buffer[..count])?;
        }
        Ok(count)
    }
}

/// A file whose records are all valid.
#[derive(Clone)]
pub struct CheckedFile {
    origin: Origin,
    options: ReadOptions,
    bar: ProgressBar,
    pub kind: RecordKind,
    pub records: u64,
    /// The smallest and the largest key.
    pub keys: Option<(Bytes, Bytes)>,
}

impl CheckedFile {
    fn check(&mut self, mut records: Records, needs_distinct_keys: bool) -> Result<(), Failure> {
        // The types of the columns change a key that is made of several.
        let keys_need_types = self.options.key_columns.len() > 1 && records.infers_types();
        self.read_keys(&mut records, needs_distinct_keys && !keys_need_types)?;
        self.options.inferred = records.inferred()?;
        for message in self.options.inferred.iter().flat_map(|it| &it.report) {
            self.bar.suspend(|| eprintln!("rangedb-cli: {message}"));
        }
        if keys_need_types {
            let mut typed = self.read_again()?;
            self.read_keys(&mut typed, needs_distinct_keys)?;
        }
        Ok(())
    }

    fn read_keys(&mut self, records: &mut Records, must_differ: bool) -> Result<(), Failure> {
        let mut search = RepeatSearch::new(WINDOW_BYTES_MAX);
        (self.records, self.keys) = (0, None);
        for record in records {
            let key = record?.key;
            self.records += 1;
            let (first, last) = self.keys.get_or_insert_with(|| (key.clone(), key.clone()));
            if key < *first {
                *first = key.clone();
            } else if key > *last {
                *last = key.clone();
            }
            if must_differ {
                refuse_repeat(search.add(key)?)?;
            }
        }
        refuse_repeat(search.finish()?)
    }

    fn read_again(&self) -> Result<Records, Failure> {
        self.bar.reset();
        Ok(rangedb_cli_formats::read(self.bar.wrap_read(self.origin.reopen()?), &self.options)?)
    }

    /// Begins a further pass. The one before must have ended.
    pub async fn source(&self) -> Result<Source, Failure> {
        let file = self.clone();
        try_blocking(move || file.read_again().map(Source::new)).await
    }

    /// Lets numbered rows begin after `rows_before`.
    pub fn number_after(&mut self, prefix: &[u8], rows_before: u64) {
        let key = |row: u64| Bytes::from([prefix, &of_row_number(rows_before + row)[..]].concat());
        self.options.rows_before = rows_before;
        self.keys = (self.records > 0).then(|| (key(1), key(self.records)));
    }
}

fn refuse_repeat(key: Option<Bytes>) -> Result<(), Failure> {
    let Some(key) = key else { return Ok(()) };
    Err(Failure::usage(format!(
        "several rows have the key `{}`; give a further --key-column or --key-row-number to keep them all, or \
         --replace to keep the last",
        excerpt(&key)
    )))
}
