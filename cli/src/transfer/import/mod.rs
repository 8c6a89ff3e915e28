//! `import`: writes all records of a file, or verifies that they are stored.

mod checked;
mod importer;
mod preview;
mod repeats;
mod resume;
mod sort_file;
mod source;
mod stored_rows;
mod verify;
mod window;
mod write;

use crate::support::connect;
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::output::{Output, OutputFormat, print_if_json};
use crate::support::user_file::{self, shown, try_blocking};
use checked::{CheckedFile, Checks, Opened};
use importer::{Importer, SortSpace};
use indicatif::{ProgressBar, ProgressStyle};
use preview::Preview;
use rangedb_cli_formats::{MapToVec as _, ReadOptions};
use rangedb_client::Client;
use rangedb_proto::v1::ClusterStatusRequest;
use resume::{Progress, StateFile};
use serde::Serialize;
use source::{Source, Tally};
use std::path::PathBuf;
use tokio::time::Instant;
use window::{WINDOW_BYTES_MAX, WINDOW_BYTES_MIN};
use write::RunWriter;

const IN_FLIGHT_MAX: i64 = 4096;
/// A smaller file has too few windows to gain from a sort on disk.
const SORTED_FILE_BYTES_MIN: u64 = 4 << 20;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "A file is checked as a whole before the first write, and so is a table in a pipe. An interrupted \
                        import continues where it stopped if it is started again. The file \
                        FILE.import-state (or --resume-file) stores the progress \
                        until the import is complete. A large file whose keys are out of order is sorted first, in an encrypted \
                        file in TMPDIR or /var/tmp."
)]
pub struct ImportArguments {
    /// File or pipe to import, also compressed with gzip or zstd; - means stdin
    file: PathBuf,

    #[command(flatten)]
    read: ReadOptions,

    /// Add to the stored rows and replace none: numbered rows begin after the highest stored number
    #[arg(long, conflicts_with_all = ["replace", "verify"])]
    append: bool,

    /// Let a row replace a stored or earlier one with its key. Numbered rows replace all numbered rows of the --prefix
    #[arg(long)]
    replace: bool,

    /// Write nothing; check the whole file and show its first records. Needs no cluster
    #[arg(long, conflicts_with = "verify")]
    dry_run: bool,

    /// Write nothing; compare the stored values with the file
    #[arg(long, conflicts_with_all = ["resume_file", "in_flight"])]
    verify: bool,

    /// File that stores the progress, for resuming the import
    #[arg(long, value_name = "FILE")]
    resume_file: Option<PathBuf>,

    /// Write the records one by one, N at a time, instead of in sorted runs. Slower, but other writes wait less
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u32).range(1..=IN_FLIGHT_MAX)
    )]
    in_flight: Option<u32>,
}

impl ImportArguments {
    /// `None` for a pipe.
    fn file_bytes(&self) -> Option<u64> {
        self.file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len())
    }
}

#[derive(Debug, Serialize)]
struct ImportedJson {
    /// Number of acknowledged records, including those of earlier runs.
    records: u64,
    /// Number of records that earlier runs had imported.
    resumed_at: u64,
    seconds: f64,
    #[serde(flatten)]
    tally: Tally,
}

/// Runs `import`.
/// After a failure the state file contains the progress.
pub async fn run(arguments: ImportArguments, options: &Options) -> Result<(), Failure> {
    let is_partial = arguments.file.extension().is_some_and(|it| it == "partial");
    if is_partial && arguments.read.format.is_none() {
        let why =
            "a file that ends with .partial is not complete; --format imports it all the same";
        return Err(Failure::usage(why));
    }
    let bar = progress_bar(arguments.file_bytes());
    let result = import(&arguments, options, &bar).await;
    bar.finish_and_clear();
    result
}

async fn import(
    arguments: &ImportArguments,
    options: &Options,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    let started = Instant::now();
    let checks = Checks {
        writes: !arguments.dry_run && !arguments.verify,
        appends: arguments.append,
        allows_repeats: arguments.replace || arguments.verify,
    };
    let opened = checked::open(&arguments.file, &arguments.read, checks, bar).await?;
    if arguments.dry_run {
        dry_run(opened.into_source().await?, options, bar).await
    } else if arguments.verify {
        verify(opened.into_source().await?, options, bar).await
    } else {
        print_summary(&write(opened, arguments, options, bar, started).await?, options)
    }
}

async fn dry_run(source: Source, options: &Options, bar: &ProgressBar) -> Result<(), Failure> {
    let (preview, failure) = Preview::of(source).await;
    bar.finish_and_clear();
    let mut output = Output::default();
    match options.output {
        OutputFormat::Json => output.json(&preview)?,
        OutputFormat::Table => preview.lines().try_for_each(|line| output.line(line.as_bytes()))?,
    }
    output.flush()?;
    failure.map_or(Ok(()), Err)?;
    let Preview { records, bytes, tally, .. } = preview;
    eprintln!("rangedb-cli: {records} records with {bytes} bytes would be imported{tally}");
    Ok(())
}

async fn state_file(
    arguments: &ImportArguments,
    database: &Client,
) -> Result<Option<StateFile>, Failure> {
    let (file, named) = (arguments.file.clone(), arguments.resume_file.clone());
    let choose = move || match named {
        Some(named) => StateFile::at(&named, &file).map(Some),
        None => Ok(StateFile::default_for(&file, user_file::state_folder())),
    };
    let Some(mut state) = try_blocking(choose).await? else { return Ok(None) };
    // Only administrators are told the id.
    let status = connect::admin(database).cluster_status(ClusterStatusRequest {}).await.ok();
    state.cluster = status.map(|it| it.into_inner().cluster_id).filter(|id| !id.is_empty());
    Ok(Some(state))
}

async fn write(
    mut opened: Opened,
    arguments: &ImportArguments,
    options: &Options,
    bar: &ProgressBar,
    started: Instant,
) -> Result<ImportedJson, Failure> {
    let database = connect::client(options).await?;
    let mut state = state_file(arguments, &database).await?;
    let mut replaced_after = None;
    if let Opened::Checked(file) = &mut opened {
        replaced_after = prepare(file, arguments, state.as_mut(), &database).await?;
    }
    let in_flight = arguments.in_flight.map(|count| count as usize);
    let may_sort = in_flight.is_none() && arguments.file_bytes() >= Some(SORTED_FILE_BYTES_MIN);
    let mut importer = Importer {
        store: RunWriter {
            client: database.clone(),
            pipeline: database.pipeline(),
            in_flight,
            concurrent_runs: 1.into(),
            copies_expiry: opened.kind().state_expiry.into(),
        },
        state,
        bar: bar.clone(),
        window_bytes: if in_flight.is_some() { WINDOW_BYTES_MIN } else { WINDOW_BYTES_MAX },
        sort_space: may_sort.then(SortSpace::from_environment),
        done: Progress::default(),
        resumed: 0,
    };
    let source = opened.into_source().await?;
    let tally = source.tally.clone();
    let windows = importer.resume(source).await?;
    if let Some((prefix, rows)) = replaced_after {
        stored_rows::delete_after(&database, &prefix, rows).await?;
    }
    let result = importer.write_all(windows).await;
    bar.finish_and_clear();
    result.map_err(|failure| with_progress(&failure, &importer.done, importer.state.as_ref()))?;
    if let Some(state) = &importer.state {
        state.remove()?;
    }
    let (records, resumed_at) = (importer.done.records, importer.resumed);
    let seconds = started.elapsed().as_secs_f64();
    let tally = tally.get().cloned().unwrap_or_default();
    Ok(ImportedJson { records, resumed_at, seconds, tally })
}

/// Numbers the rows, and refuses those that would replace others unasked. For `--replace`, returns the
/// prefix and the number after which its rows must be deleted.
async fn prepare(
    file: &mut CheckedFile,
    arguments: &ImportArguments,
    state: Option<&mut StateFile>,
    database: &Client,
) -> Result<Option<(Vec<u8>, u64)>, Failure> {
    let prefix = arguments.read.prefix.clone().unwrap_or_default().into_encoded_bytes();
    if arguments.replace {
        if file.kind.are_numbered && (prefix.is_empty() || file.records == 0) {
            return Err(Failure::usage(
                "--replace of numbered rows needs a --prefix and a file with rows; `delete --prefix` empties a table",
            ));
        }
        return Ok(file.kind.are_numbered.then_some((prefix, file.records)));
    }
    if file.kind.are_numbered {
        stored_rows::number(database, file, &prefix, arguments.append, state).await?;
    } else if arguments.append || file.kind.are_rows {
        stored_rows::check_none_is_replaced(database, file).await?;
    }
    Ok(None)
}

fn print_summary(imported: &ImportedJson, options: &Options) -> Result<(), Failure> {
    let ImportedJson { records, resumed_at, seconds, ref tally } = *imported;
    print_if_json(options.output, imported)?;
    let rate = (records - resumed_at) as f64 / seconds.max(1e-9);
    eprintln!(
        "rangedb-cli: {records} records imported ({seconds:.1} s, {rate:.0} a second){tally}"
    );
    Ok(())
}

/// Adds to an error how far the import got, and how it continues.
fn with_progress(failure: &Failure, done: &Progress, state: Option<&StateFile>) -> Failure {
    let sorted = done.section.as_ref().map_or_else(String::new, |section| {
        format!(", and {} more in key order", section.written.records)
    });
    let kept = match state {
        Some(state) => format!("run the command again to resume ({})", shown(state.path())),
        None => "use --resume-file to make imports resumable".to_owned(),
    };
    let records = done.records;
    let message = format!("{failure}; the first {records} records were imported{sorted}; {kept}");
    Failure::new(failure.exit, message)
}

async fn verify(source: Source, options: &Options, bar: &ProgressBar) -> Result<(), Failure> {
    let started = Instant::now();
    let database = &connect::client(options).await?;
    let read = |keys: Vec<bytes::Bytes>| async move {
        Ok(database.batch_get(keys).await?.into_iter().map_to_vec(|found| Some(found?.value)))
    };
    let comparison = verify::compare(source.read(), read).await?;
    bar.finish_and_clear();
    print_if_json(options.output, &comparison)?;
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
