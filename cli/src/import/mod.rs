//! `import`: writes all records of a file, or verifies that they are stored.
//!
//! Owns: its arguments, messages and progress bar. Must not know: file formats (`records`), which records are in flight
//! (`ack_tracker`). Invariant: the state file includes only acknowledged records.

mod ack_tracker;
mod deb822;
mod json;
mod records;
mod resume;
mod source;
mod tsv;
mod verify;
mod write;

use crate::arguments::Options;
use crate::data::Database;
use crate::exit::Failure;
use crate::output::{Output, OutputFormat};
use ack_tracker::AckTracker;
use indicatif::{ProgressBar, ProgressStyle};
use records::{Format, Record};
use resume::StateFile;
use serde::Serialize;
use source::Source;
use std::path::PathBuf;
use std::time::Instant;

/// Default number of concurrent writes.
const IN_FLIGHT: usize = 256;
const IN_FLIGHT_MAX: i64 = 4096;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "An interrupted import continues where it stopped if it is started again. The file \
                        FILE.import-state (or --resume-file) stores the progress \
                        until the import is complete."
)]
pub struct ImportArguments {
    /// File to import; - means stdin
    #[arg(value_name = "FILE")]
    file: PathBuf,

    /// File format [default: by the extension of FILE: .json .jsonl .ndjson .tsv .deb822]
    #[arg(long, value_enum)]
    format: Option<Format>,

    /// Write nothing; compare the stored values with the file
    #[arg(long, conflicts_with_all = ["resume_file", "in_flight"])]
    verify: bool,

    /// File that stores the progress, for resuming the import
    #[arg(long, value_name = "FILE")]
    resume_file: Option<PathBuf>,

    /// Number of concurrent writes
    #[arg(
        long,
        value_name = "N",
        default_value_t = IN_FLIGHT as u32,
        value_parser = clap::value_parser!(u32).range(1..=IN_FLIGHT_MAX)
    )]
    in_flight: u32,
}

#[derive(Debug, Serialize)]
struct ImportedJson {
    /// Number of acknowledged records, including those of earlier runs.
    records: u64,
    /// Number of records that earlier runs had imported.
    resumed_at: u64,
    seconds: f64,
}

/// Runs `import`.
///
/// # Errors
/// The file contains an invalid record or cannot be read, or a write failed. The state file contains the progress.
pub async fn run(arguments: ImportArguments, options: &Options) -> Result<(), Failure> {
    let stdin = arguments.file.as_os_str() == "-";
    let format = match arguments.format.or_else(|| Format::of_path(&arguments.file)) {
        Some(format) => format,
        None => {
            return Err(Failure::usage(
                "the file name has no known extension; use --format json, tsv or deb822",
            ));
        }
    };
    let path = (!stdin).then(|| arguments.file.clone());
    let source = Source { path, format };
    let bar = progress_bar(source.bytes());
    let result = if arguments.verify {
        verify(&source, options, &bar).await
    } else {
        write(&source, &arguments, options, &bar).await
    };
    bar.finish_and_clear();
    result
}

async fn write(
    source: &Source,
    arguments: &ImportArguments,
    options: &Options,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    let default = source.path.as_deref().map(StateFile::default_for);
    let state = arguments.resume_file.clone().map(StateFile::at).or(default);
    let done = state.as_ref().map_or(Ok(None), StateFile::load)?;
    let resumed_at = done.as_ref().map_or(0, |done| done.records);
    if resumed_at > 0 {
        eprintln!("rangedb-cli: resuming after record {resumed_at}");
    }
    let started = Instant::now();
    let batches = source.read(done)?;
    let database = Database::open(options).await?;
    let ack_tracker = AckTracker::new(resumed_at, arguments.in_flight as usize);
    let put = |Record { key, value, ttl }: Record| database.put_pipelined(key, value, ttl);
    let show = |bytes| bar.set_position(bytes);
    let (records, result) = write::write_all(batches, ack_tracker, state.as_ref(), put, show).await;
    bar.finish_and_clear();
    if let Err(failure) = result {
        let kept = match &state {
            Some(state) => {
                format!("; run the command again to resume ({})", state.path().display())
            }
            None => "; use --resume-file to make imports resumable".to_owned(),
        };
        let message = format!("{failure}; {records} records were imported{kept}");
        return Err(Failure::new(failure.exit, message));
    }
    if let Some(state) = &state {
        state.remove()?;
    }
    let seconds = started.elapsed().as_secs_f64();
    if options.output == OutputFormat::Json {
        let mut output = Output::default();
        output.json(&ImportedJson { records, resumed_at, seconds })?;
        output.flush()?;
    }
    let rate = (records - resumed_at) as f64 / seconds.max(1e-9);
    eprintln!("rangedb-cli: {records} records imported ({seconds:.1} s, {rate:.0} a second)");
    Ok(())
}

async fn verify(source: &Source, options: &Options, bar: &ProgressBar) -> Result<(), Failure> {
    let started = Instant::now();
    let database = Database::open(options).await?;
    let read = |keys| database.get_many(keys);
    let comparison = verify::compare(source, read, |bytes| bar.set_position(bytes)).await?;
    bar.finish_and_clear();
    if options.output == OutputFormat::Json {
        let mut output = Output::default();
        output.json(&comparison)?;
        output.flush()?;
    }
    let verify::Comparison { records, bytes, missing, different, examples } = &comparison;
    if missing + different > 0 {
        return Err(Failure::not_met(format!(
            "of {records} records, {missing} are missing and {different} are different, for example {}",
            examples.join(" ")
        )));
    }
    let seconds = started.elapsed().as_secs_f64();
    eprintln!("rangedb-cli: verified {records} records with {bytes} bytes ({seconds:.1} s)");
    Ok(())
}

/// A progress bar on stderr, hidden if that is not a terminal.
fn progress_bar(bytes: Option<u64>) -> ProgressBar {
    let (bar, template) = match bytes {
        Some(bytes) => {
            (ProgressBar::new(bytes), "{bar:40} {binary_bytes} of {binary_total_bytes}, {eta} left")
        }
        None => (ProgressBar::no_length(), "{spinner} {binary_bytes} {binary_bytes_per_sec}"),
    };
    let style = ProgressStyle::with_template(template).expect("the template is a constant");
    bar.with_style(style)
}
