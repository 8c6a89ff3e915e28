//! `export`: writes the keys of one version to a file.
//!
//! Invariants: all records are of one version; a slow reader of the output blocks only the thread that writes, so the
//! hold is renewed.

mod read;
mod target;

use crate::data::keys::Encoding;
use crate::support::connect::client;
use crate::support::exit::Failure;
use crate::support::moment::{Moment, version_of};
use crate::support::options::Options;
use crate::support::output::print_if_json;
use crate::support::user_file::try_blocking;
use crate::support::{signals, user_file};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use indicatif::{ProgressBar, ProgressStyle};
use rangedb_cli_formats::{Compression, Format, choice, yes_or_no};
use rangedb_client::{Client, Error, HeldVersion, Version};
use read::Scan;
use serde::Serialize;
use std::ffi::OsString;
use std::future::poll_fn;
use std::path::PathBuf;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;
use target::ExportTarget;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of batches between the reader and the writer.
const BATCHES_AHEAD_MAX: usize = 2;
/// How long an interrupted export waits for its writer.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub struct ExportArguments {
    /// File to write, which appears when it is complete; - means stdout
    #[arg(value_name = "FILE", default_value = "-")]
    file: PathBuf,

    /// File format [default: by the extension of FILE: .jsonl .json .csv .tsv .deb822; JSON lines for stdout]
    #[arg(long, value_parser = choice::<Format>(), ignore_case = true)]
    format: Option<Format>,

    /// Compress the output [default: by the extension of FILE: .gz .zst]
    #[arg(long, value_parser = choice::<Compression>())]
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

    /// Export the keys of this moment: a version, a time ago like 5m, or a time like 2026-12-24T18:00+01:00 [default: now]
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true, value_parser = Moment::parse)]
    at: Option<Moment>,

    /// Leave out times to live, so that imported keys do not expire
    #[arg(long)]
    drop_ttl: bool,

    /// Whether TSV escapes = + - and @ where a spreadsheet could begin a formula. CSV always does [default: yes]
    #[arg(
        long,
        value_name = "yes|no",
        value_parser = yes_or_no(),
        ignore_case = true,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "yes"
    )]
    escape_formulas: Option<bool>,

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

/// Runs `export`.
/// After a failure an existing file is unchanged.
pub async fn run(arguments: ExportArguments, options: &Options) -> Result<(), Failure> {
    let started = Instant::now();
    let path = arguments.file.clone();
    let is_stream = user_file::is_descriptor(&path);
    let format = arguments.format.or_else(|| Format::of_path(&path));
    let format = format.or(is_stream.then_some(Format::Json)).ok_or_else(|| {
        Failure::usage("the file name has no known extension; use --format json, csv or tsv")
    })?;
    let escapes_formulas = arguments.escape_formulas.unwrap_or(true);
    if !escapes_formulas && format == Format::Csv {
        return Err(Failure::usage("--escape-formulas=no applies only to TSV"));
    }
    let compression = arguments.compression.or_else(|| Compression::of_path(&path));
    let (at, mut scan) = (arguments.at, scan_of(arguments)?);
    let client = client(options).await?;
    scan.version = version_of(at, &client).await?.unwrap_or_default();
    let stopped = stop_request(options)?;
    let hold = hold(&client, scan.version).await?;
    scan.version = hold.as_ref().map_or(scan.version, HeldVersion::version);
    let style = ProgressStyle::with_template(
        "{spinner} {msg} records, {binary_bytes}, {binary_bytes_per_sec}",
    );
    let bar = ProgressBar::no_length().with_style(style.expect("the template is a constant"));
    let target = ExportTarget { path, format, compression, escapes_formulas };
    let result = copy(&client, &mut scan, target, &bar, stopped).await;
    bar.finish_and_clear();
    if let Some(hold) = hold {
        // If this fails, the hold expires within a minute.
        let _ = hold.release().await;
    }
    result?;
    let Scan { records, bytes, version, .. } = scan;
    let seconds = started.elapsed().as_secs_f64();
    if !is_stream {
        let version = version.to_string();
        print_if_json(options.output, &ExportedJson { records, bytes, version, seconds })?;
    }
    eprintln!("rangedb-cli: {records} records exported at version {version} ({seconds:.1} s)");
    Ok(())
}

/// Keeps garbage collection from removing the version. `None` if the caller is not allowed to, or if only
/// a history can still have the version.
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
        // Holds concern all keys, so they do not reach as far back. The ranges refuse a version that they lack.
        Err(Error::Invalid { .. }) if has_histories(client).await => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// True if some key space is known to have a history.
async fn has_histories(client: &Client) -> bool {
    let listed = client.admin().list_keyspaces(rangedb_proto::v1::ListKeyspacesRequest {}).await;
    let all = listed.map(|it| it.into_inner().keyspaces).unwrap_or_default();
    all.into_iter().filter_map(|it| it.keyspace).any(|it| it.history_ms > 0)
}

/// Catches what ends a command, a signal or its session, so that the partial file and the hold are removed.
fn stop_request(options: &Options) -> Result<LocalBoxFuture<'_, ()>, Failure> {
    if let Some(session) = &options.session {
        return Ok(session.cancel.cancelled().boxed_local());
    }
    let fatal = signals::fatal();
    let mut caught = vec![signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
    for kind in fatal {
        caught.push(signal(kind)?);
    }
    let received = poll_fn(move |context| {
        let has_arrived = caught.iter_mut().any(|it| it.poll_recv(context).is_ready());
        if has_arrived { Poll::Ready(()) } else { Poll::Pending }
    });
    Ok(received.boxed_local())
}

/// Reads all records while a thread writes them.
async fn copy(
    client: &Client,
    scan: &mut Scan,
    target: ExportTarget,
    bar: &ProgressBar,
    mut stopped: LocalBoxFuture<'_, ()>,
) -> Result<(), Failure> {
    let interrupted = || Err(Failure::other("the export was interrupted"));
    let (opened, partial) = tokio::select! {
        opened = try_blocking(move || target.open()) => opened?,
        () = &mut stopped => return interrupted(),
    };
    let (sender, receiver) = mpsc::channel(BATCHES_AHEAD_MAX);
    let read = async move { scan.read_all(client, &sender, bar).await };
    let mut write = pin!(try_blocking(move || opened.write_all(receiver)).fuse());
    tokio::select! {
        (read, written) = futures::future::join(read, &mut write) => read.and(written)?,
        () = stopped => {
            // The writer marks the output as incomplete, unless the pipe is not read.
            let _ = tokio::time::timeout(LAST_WRITE_TIMEOUT, write).await;
            return interrupted();
        }
    }
    if let Some(partial) = partial {
        try_blocking(move || partial.publish()).await?;
    }
    Ok(())
}

fn scan_of(arguments: ExportArguments) -> Result<Scan, Failure> {
    let bytes = |text: Option<OsString>| arguments.encoding.bytes(text.unwrap_or_default());
    let (start, end) = match arguments.prefix {
        Some(prefix) => {
            let start = bytes(Some(prefix))?;
            let end = rangedb_types::key::prefix_end(&start).into();
            (start, end)
        }
        None => (bytes(arguments.start)?, bytes(arguments.end)?),
    };
    let (version, drop_ttl) = (Version::ZERO, arguments.drop_ttl);
    Ok(Scan { start, end, version, drop_ttl, records: 0, bytes: 0 })
}
