//! `bench fsync`: how often one thread can append to a file and sync it. This is the ceiling for durable writes that
//! wait for each other.

use super::keys::Values;
use super::measured::Measured;
use super::report::Results;
use super::workload::{Done, Operation};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::progress;
use crate::support::user_file::try_blocking;
use rand::rngs::SmallRng;
use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// At this size the file is emptied.
const FILE_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug, clap::Args)]
pub struct FsyncArguments {
    /// A folder on the disk to measure
    #[arg(long, value_name = "FOLDER", default_value = ".")]
    dir: PathBuf,

    /// Duration of the measurement in seconds
    #[arg(long, value_name = "S", default_value = "10", value_parser = super::seconds)]
    seconds: Duration,

    /// Size of each append, for example 256 or 4KiB
    #[arg(long, value_name = "B", default_value = "256", value_parser = super::value_size)]
    value_size: usize,
}

pub async fn run(arguments: FsyncArguments, options: &Options) -> Result<(), Failure> {
    let (seconds, stop) = (arguments.seconds, CancellationToken::new());
    // Ends the thread if the command is cancelled.
    let _stop_on_drop = stop.clone().drop_guard();
    let measuring = try_blocking(move || {
        measure(&arguments, &stop).map_err(|error| {
            Failure::other(format!("cannot write to {}: {error}", arguments.dir.display()))
        })
    });
    let message = format!("appending and syncing for {:.0} s", seconds.as_secs_f64());
    let results = Results::new(&progress::during(&message, measuring).await?, seconds);
    crate::support::output::print(options.output, &results, Results::table)
}

fn measure(arguments: &FsyncArguments, stop: &CancellationToken) -> io::Result<Measured> {
    let path = arguments.dir.join(format!("rangedb-bench-{}", std::process::id()));
    let mut file = File::create_new(&path)?;
    // An interrupted run leaves no file behind.
    std::fs::remove_file(&path)?;
    let (values, mut random) = (Values::new(arguments.value_size), rand::make_rng::<SmallRng>());
    let mut measured = Measured::default();
    measured.include(Operation::Fsync);
    let end = Instant::now() + arguments.seconds;
    while Instant::now() < end && !stop.is_cancelled() {
        if file.stream_position()? >= FILE_BYTES_MAX {
            file.set_len(0)?;
            file.rewind()?;
        }
        let began = Instant::now();
        file.write_all(&values.next(&mut random))?;
        file.sync_data()?;
        measured.record(Operation::Fsync, Ok(Done::default()), began.elapsed());
    }
    Ok(measured)
}
