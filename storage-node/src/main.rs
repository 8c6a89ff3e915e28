//! `rangedb-storage-node`: stores replicas of ranges and executes requests on them.

use clap::Parser;
use rangedb_service::{CommonArgs, SecurityArgs, logging, process, settings, shutdown};
use rangedb_storage_node::{Settings, start};
use serde::Serialize;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;

rangedb_service::use_jemalloc!();

/// A storage node of RangeDB: stores replicas of ranges on disk and serves them. Every setting can also be given in
/// --config or in a variable RANGEDB_<NAME>. Flags take precedence over variables, and variables over the file.
#[derive(Parser, Serialize)]
#[command(name = "rangedb-storage-node", version)]
struct Args {
    /// Folder for data and the Raft log [default: data/storage-node]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// gRPC address [default: 127.0.0.1:8181]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,

    /// Address of metrics and health [default: 127.0.0.1:8180]
    #[arg(long, value_name = "HOST:PORT")]
    http_listen: Option<String>,

    /// Address at which others reach this node, if it differs from --listen
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,

    /// Members of placement [default: 127.0.0.1:8281]
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    placement: Vec<String>,

    /// Location of the node, so that replicas are spread
    #[arg(long, value_name = "region=R,zone=Z,rack=K")]
    locality: Option<String>,

    /// Storage engine: rocksdb, btree or memory [default: rocksdb]
    #[arg(long, value_name = "ENGINE")]
    engine: Option<String>,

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
    let settings: Settings = match settings::load(args.common.config.as_deref(), &args) {
        Ok(settings) => settings,
        Err(error) => return process::report_failure(&error),
    };
    let runtime = match process::runtime(settings.async_threads) {
        Ok(runtime) => runtime,
        Err(error) => return process::report_failure(&error),
    };
    let code = runtime.block_on(run(settings));
    // A thread that blocks in a system call must not keep the process alive.
    runtime.shutdown_background();
    code
}

async fn run(settings: Settings) -> u8 {
    let logging = match logging::init_from(&settings.log) {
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
    let needs_restart = server.needs_restart();
    let stopped = server.shutdown().await;
    if needs_restart && !signals.is_cancelled() {
        tracing::info!("the node restarts to repair damaged data");
        drop(logging);
        let error = replace_process();
        process::fatal(&format!(
            "the node could not restart to repair damaged data ({error}): start it again"
        ));
    }
    match (reason.filter(|_| !needs_restart), stopped) {
        (Some(reason), _) => process::fatal(&reason),
        (None, Ok(())) => process::EXIT_CODE_DONE,
        (None, Err(error)) => process::report_failure(&error),
    }
}

/// Starts the program again under the same process id, so that no supervisor is needed. Returns only if that fails.
fn replace_process() -> std::io::Error {
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}
