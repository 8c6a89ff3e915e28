//! `export`: writes the keys of one version to a file.
//!
//! Owns: its arguments, the version and its hold, and continuing a read that broke off. Must not know: file formats,
//! how the file is replaced (`target`). Invariants: all records are of one version; a slow reader of the output blocks
//! only the thread that writes, so the hold is renewed.

mod target;

use crate::arguments::Options;
use crate::data::{Encoding, client};
use crate::exit::Failure;
use crate::formats::{Compression, Format, Record};
use crate::output::{Output, OutputFormat};
use crate::user_file::{self, blocking};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _};
use indicatif::{ProgressBar, ProgressStyle};
use rangedb_client::{Client, Entry, Error, HeldVersion, RangeQuery, Version};
use serde::Serialize;
use std::ffi::OsString;
use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, Instant};
use target::{Batch, Target};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

/// Maximum number of batches between the reader and the writer.
const BATCHES_AHEAD_MAX: usize = 2;
/// A batch with keys and values of this total size is full.
const BATCH_BYTES: usize = 256 << 10;
/// A read that breaks off this many times without a new record fails.
const ATTEMPTS_MAX: u32 = 5;
/// How long an interrupted export waits for its writer.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct ExportArguments {
    /// File to write, which appears when it is complete; - means stdout
    #[arg(value_name = "FILE", default_value = "-")]
    file: PathBuf,

    /// File format [default: by the extension of FILE: .jsonl .json .csv .tsv .deb822; JSON lines for stdout]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<Format>,

    /// Compress the output [default: by the extension of FILE: .gz .zst]
    #[arg(long, value_enum)]
    compression: Option<Compression>,

    /// Only the keys with this prefix
    #[arg(long, allow_hyphen_values = true, conflicts_with_all = ["start", "end"])]
    prefix: Option<OsString>,

    /// First key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    start: Option<OsString>,

    /// Key after the last one (exclusive end)
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    end: Option<OsString>,

    /// Export this version instead of the present one
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    at: Option<u64>,

    /// Leave out times to live, so that imported keys do not expire
    #[arg(long)]
    drop_ttl: bool,

    #[command(flatten)]
    encoding: Encoding,
}

#[derive(Debug, Serialize)]
struct ExportedJson {
    records: u64,
    /// Total size of the keys and values.
    bytes: u64,
    version: String,
    seconds: f64,
}

/// The state of the read.
struct Scan {
    /// The first key, and later the last one that was read.
    start: Bytes,
    end: Bytes,
    /// Zero until a hold or the first page has chosen one.
    version: Version,
    drop_ttl: bool,
    records: u64,
    bytes: u64,
    batch: Vec<Record>,
    batch_bytes: usize,
}

/// Runs `export`.
///
/// # Errors
/// The keys cannot be read, or not be written in the format. An existing file is then unchanged.
pub async fn run(arguments: ExportArguments, options: &Options) -> Result<(), Failure> {
    let started = Instant::now();
    let path = user_file::expand(&arguments.file);
    let is_stream = user_file::is_descriptor(&path);
    let format = arguments.format.or_else(|| Format::of_path(&path));
    let format = format.or(is_stream.then_some(Format::Json)).ok_or_else(|| {
        Failure::usage("the file name has no known extension; use --format json, csv or tsv")
    })?;
    let compression = arguments.compression.or_else(|| Compression::of_path(&path));
    let mut scan = Scan::new(arguments)?;
    let client = client(options).await?;
    let stopped = stop_signal()?;
    let hold = hold(&client, scan.version).await?;
    scan.version = hold.as_ref().map_or(scan.version, HeldVersion::version);
    let style = ProgressStyle::with_template(
        "{spinner} {msg} records, {binary_bytes}, {binary_bytes_per_sec}",
    );
    let bar = ProgressBar::no_length().with_style(style.expect("the template is a constant"));
    let target = Target { path, format, compression };
    let result = copy(&client, &mut scan, target, &bar, stopped).await;
    bar.finish_and_clear();
    if let Some(hold) = hold {
        // If this fails, the hold expires within a minute.
        let _ = hold.release().await;
    }
    result?;
    let Scan { records, bytes, version, .. } = scan;
    let seconds = started.elapsed().as_secs_f64();
    if options.output == OutputFormat::Json && !is_stream {
        let mut output = Output::default();
        output.json(&ExportedJson { records, bytes, version: version.to_string(), seconds })?;
        output.flush()?;
    }
    eprintln!("rangedb-cli: {records} records exported at version {version} ({seconds:.1} s)");
    Ok(())
}

/// Keeps garbage collection from removing the version. `None` if the caller is not allowed to.
async fn hold(client: &Client, version: Version) -> Result<Option<HeldVersion>, Failure> {
    match client.hold_version(version, "export").await {
        Ok(hold) => Ok(Some(hold)),
        Err(Error::PermissionDenied { .. }) => {
            eprintln!(
                "rangedb-cli: only administrators can hold a version; this export fails if it takes \
                 longer than `gc_retention`"
            );
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

/// Catches the signals that end a command, so that the partial file and the hold are removed.
fn stop_signal() -> Result<impl Future<Output = Failure>, Failure> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
        Failure::other("the export was interrupted")
    })
}

/// Reads all records while a thread writes them.
async fn copy(
    client: &Client,
    scan: &mut Scan,
    target: Target,
    bar: &ProgressBar,
    stopped: impl Future<Output = Failure>,
) -> Result<(), Failure> {
    let mut stopped = pin!(stopped);
    let (opened, partial) = tokio::select! {
        opened = blocking(move || target.open()) => opened?,
        failure = &mut stopped => return Err(failure),
    };
    let (sender, receiver) = mpsc::channel(BATCHES_AHEAD_MAX);
    let read = async move { scan.read_all(client, &sender, bar).await };
    let mut write = pin!(blocking(move || opened.write_all(receiver)).fuse());
    tokio::select! {
        (read, written) = futures::future::join(read, &mut write) => read.and(written)?,
        failure = stopped => {
            // The writer marks the output as incomplete, unless the pipe is not read.
            let _ = tokio::time::timeout(LAST_WRITE_TIMEOUT, write).await;
            return Err(failure);
        }
    }
    match partial {
        Some(partial) => blocking(move || partial.publish()).await,
        None => Ok(()),
    }
}

impl Scan {
    fn new(arguments: ExportArguments) -> Result<Self, Failure> {
        let bytes = |text: Option<OsString>| arguments.encoding.bytes(text.unwrap_or_default());
        let (start, end) = match arguments.prefix {
            Some(prefix) => {
                let start = bytes(Some(prefix))?;
                let end = rangedb_types::key::prefix_end(&start).into();
                (start, end)
            }
            None => (bytes(arguments.start)?, bytes(arguments.end)?),
        };
        Ok(Self {
            start,
            end,
            version: Version(arguments.at.unwrap_or(0)),
            drop_ttl: arguments.drop_ttl,
            records: 0,
            bytes: 0,
            batch: Vec::new(),
            batch_bytes: 0,
        })
    }

    /// Sends all records, and marks the last batch. Ends early without an error if the writer has failed.
    async fn read_all(
        &mut self,
        client: &Client,
        sender: &mpsc::Sender<Batch>,
        bar: &ProgressBar,
    ) -> Result<(), Failure> {
        let mut attempts = 0;
        loop {
            let before = self.records;
            let Err(error) = self.read_rest(client, sender, bar).await else { return Ok(()) };
            attempts = if self.records > before { 1 } else { attempts + 1 };
            // The client waits and retries for its whole timeout when it opens a read.
            let may_pass = matches!(
                error,
                Error::Unavailable { .. }
                    | Error::NoGateway { .. }
                    | Error::Overloaded { .. }
                    | Error::QuotaExceeded { .. }
            );
            if !may_pass || attempts == ATTEMPTS_MAX {
                return Err(error.into());
            }
        }
    }

    async fn read_rest(
        &mut self,
        client: &Client,
        sender: &mpsc::Sender<Batch>,
        bar: &ProgressBar,
    ) -> Result<(), Error> {
        let query = RangeQuery::between(self.start.clone(), self.end.clone()).at(self.version);
        let mut entries = client.range(query).await?;
        if self.version.is_zero() {
            self.version = entries.version();
        }
        loop {
            let entry = entries.next().await.transpose()?;
            let is_last = entry.is_none();
            if let Some(entry) = entry {
                self.add(entry);
            }
            if is_last || self.batch_bytes >= BATCH_BYTES {
                bar.set_message(self.records.to_string());
                bar.set_position(self.bytes);
                self.batch_bytes = 0;
                let batch = Batch { records: std::mem::take(&mut self.batch), is_last };
                if sender.send(batch).await.is_err() || is_last {
                    return Ok(());
                }
            }
        }
    }

    fn add(&mut self, Entry { key, value, expires_in, .. }: Entry) {
        // A continued read begins with the last key of the one before.
        if self.records > 0 && key == self.start {
            return;
        }
        self.start = key.clone();
        self.records += 1;
        self.bytes += (key.len() + value.len()) as u64;
        self.batch_bytes += key.len() + value.len();
        self.batch.push(Record { key, value, ttl: expires_in.filter(|_| !self.drop_ttl) });
    }
}
