//! `rangedb-placement`: one member of the placement quorum.

use clap::Parser;
use rangedb_placement::Settings;
use rangedb_service::{CommonArgs, SecurityArgs, logging, process, settings, shutdown};
use serde::Serialize;
use std::path::PathBuf;
use std::time::Duration;

rangedb_service::use_jemalloc!();

/// How long a clean stop may take.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A member of RangeDB's placement quorum: metadata, timestamps, and the placement of replicas
#[derive(Parser, Serialize)]
#[command(name = "rangedb-placement", version)]
struct Args {
    /// This member's id; every member has its own [default: 1]
    #[arg(long, value_name = "ID")]
    id: Option<u64>,

    /// Folder for the quorum's log and metadata [default: data/placement]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// gRPC address [default: 127.0.0.1:8281]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,

    /// Address of metrics and health [default: 127.0.0.1:8280]
    #[arg(long, value_name = "HOST:PORT")]
    http_listen: Option<String>,

    /// All members, this one included; without it, a quorum of one
    #[arg(long, value_name = "ID=HOST:PORT,…", value_delimiter = ',')]
    peers: Vec<String>,

    /// Address at which others reach this member, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,

    #[command(flatten)]
    #[serde(flatten)]
    common: CommonArgs,

    #[command(flatten)]
    #[serde(flatten)]
    security: SecurityArgs,
}

fn main() {
    process::exit(serve())
}

fn serve() -> u8 {
    let args = Args::parse();
    let loaded: Result<Settings, _> = settings::load(args.common.config.as_deref(), &args);
    let settings = match loaded {
        Ok(settings) => settings,
        Err(error) => return process::report_failure(&error),
    };
    let runtime = match process::runtime(settings.async_threads) {
        Ok(runtime) => runtime,
        Err(error) => return process::report_failure(&error),
    };
    let code = runtime.block_on(run(settings));
    // Threads that still block in system calls must not delay the end of the process.
    runtime.shutdown_background();
    code
}

async fn run(settings: Settings) -> u8 {
    let _logging = match logging::init_from(&settings.log) {
        Ok(guard) => guard,
        Err(error) => return process::report_failure(&error),
    };
    settings::log_unknown_variables::<Settings>();
    let stop = shutdown::signals();
    let started = tokio::select! {
        () = stop.cancelled() => return process::EXIT_CODE_DONE,
        started = rangedb_placement::start(settings) => started,
    };
    let server = match started {
        Ok(server) => server,
        Err(error) => return process::report_failure(&error),
    };
    let failure = tokio::select! {
        () = stop.cancelled() => None,
        failure = server.failed() => Some(failure),
    };
    match tokio::time::timeout(SHUTDOWN_TIMEOUT, server.shutdown()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(%error, "the member did not stop cleanly"),
        Err(_) => tracing::warn!("the member did not stop in time"),
    }
    match failure {
        Some(failure) => process::report_failure(&failure),
        None => process::EXIT_CODE_DONE,
    }
}
