//! `rangedb-gateway`: the stateless front of RangeDB.

use clap::Parser;
use rangedb_gateway::{Settings, start};
use rangedb_service::{CommonArgs, SecurityArgs, logging, process, settings, shutdown};
use serde::Serialize;
use std::path::PathBuf;

rangedb_service::use_jemalloc!();

/// The stateless front of RangeDB: serves applications over gRPC and HTTP. Every setting can also be given in the --config
/// file or in a variable RANGEDB_<NAME>; flags override variables, and variables override the file.
#[derive(Parser, Serialize)]
#[command(name = "rangedb-gateway", version)]
struct Args {
    #[command(flatten)]
    #[serde(flatten)]
    common: CommonArgs,

    #[command(flatten)]
    #[serde(flatten)]
    security: SecurityArgs,

    /// Address of the gRPC server [default: 127.0.0.1:8081]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,

    /// Address of the HTTP server for REST, metrics and health [default: 127.0.0.1:8080]
    #[arg(long, value_name = "HOST:PORT")]
    http_listen: Option<String>,

    /// File for the audit log [default: the log of the process]
    #[arg(long, value_name = "FILE")]
    audit_log: Option<PathBuf>,

    /// Address that clients connect to, if it differs from the one listened on
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,

    /// Members of placement [default: 127.0.0.1:8281]
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    placement: Vec<String>,
}

fn main() {
    process::exit(serve())
}

fn serve() -> u8 {
    let args = Args::parse();
    let settings: Settings = match settings::load(args.common.config.as_deref(), &args) {
        Ok(settings) => settings,
        Err(error) => return process::report_failure(&error),
    };
    let runtime = match process::runtime(settings.async_threads) {
        Ok(runtime) => runtime,
        Err(error) => return process::report_failure(&error),
    };
    let code = runtime.block_on(run(settings));
    // Blocking system calls that are still running must not keep the process alive.
    runtime.shutdown_background();
    code
}

async fn run(settings: Settings) -> u8 {
    let log = settings.log.clone();
    let _logging = match logging::init_from(&log) {
        Ok(guard) => guard,
        Err(error) => return process::report_failure(&error),
    };
    settings::log_unknown_variables::<Settings>();
    let signals = shutdown::signals();
    let server = match start(settings).await {
        Ok(server) => server,
        Err(error) => return process::report_failure(&error),
    };
    let reason = tokio::select! {
        () = signals.cancelled() => None,
        reason = server.failed() => Some(reason),
    };
    if let Err(error) = server.shutdown().await {
        tracing::warn!(%error, "unclean shutdown");
    }
    match reason {
        None => process::EXIT_CODE_DONE,
        Some(reason) => process::fatal(&reason),
    }
}
