//! `dev`: a complete database in one process, for development.
//!
//! Owns: starting and stopping, and the line that reports that the database is ready. Must not know: the internals of
//! components. Invariants: only one process at a time uses the data folder; after a restart the cluster has the same
//! identity and addresses.

mod cluster;
mod data_folder;
mod memory_shares;
mod settings;

use crate::exit::{Exit, Failure};
use cluster::Cluster;
use data_folder::DataFolder;
use rangedb_service::{CommonArgs, logging, shutdown};
use serde::Serialize;
use settings::Settings;
use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum duration of the shutdown. Components that still run are then aborted, which loses no acknowledged data.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(9);

#[derive(Debug, clap::Args, Serialize)]
#[command(
    after_help = "SIGTERM or Ctrl-C stops the database within 10 s, a second signal immediately. All settings \
                        of the components can be set in the --config file, under `placement`, `storage_node` and \
                        `gateway`, or in environment variables such as RANGEDB_GATEWAY__REQUEST_TIMEOUT."
)]
pub struct DevArguments {
    #[command(flatten)]
    #[serde(flatten)]
    common: CommonArgs,

    /// Data folder [default: data]
    #[arg(long, value_name = "FOLDER")]
    data_dir: Option<PathBuf>,

    /// Number of storage nodes [default: as many as the data folder has, initially 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=9))]
    nodes: Option<u32>,

    /// Address for gRPC [default: 127.0.0.1:8081]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,

    /// HTTP address for REST, metrics and health [default: 127.0.0.1:8080]
    #[arg(long, value_name = "HOST:PORT")]
    http_listen: Option<String>,

    /// Permit addresses that other machines can reach, although the database has no TLS and no users
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    insecure: bool,
}

/// Serves until a signal arrives.
///
/// # Errors
/// Why the database could not start or had to stop.
pub async fn run(arguments: DevArguments) -> Result<(), Failure> {
    let settings: Settings =
        rangedb_service::settings::load(arguments.common.config.as_deref(), &arguments)
            .map_err(|error| Failure::usage(error.to_string()))?;
    let _logging =
        logging::init_from(&settings.log).map_err(|error| Failure::usage(error.to_string()))?;
    rangedb_service::settings::log_unknown_variables::<Settings>();
    rangedb_service::open_files::raise_limit();
    let signals = shutdown::signals();
    crate::migrate::check_not_needed(&settings.data_dir)?;
    // Locked until the end. Two processes with one folder would overwrite each other's addresses.
    let mut folder = DataFolder::open(&settings.data_dir)?;
    let addresses = folder.addresses(settings.nodes)?;
    let cluster = Cluster::start(&settings, &addresses).await?;
    let result = tokio::select! {
        () = signals.cancelled() => Ok(()),
        reason = cluster.failed() => Err(Failure::new(Exit::Other, reason)),
        result = serve(&cluster) => result,
    };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, cluster.shutdown()).await.is_err() {
        tracing::warn!("aborting components that did not stop in time; acknowledged data is safe");
    }
    result
}

/// Reports when the database is ready. Never returns after that.
async fn serve(cluster: &Cluster) -> Result<(), Failure> {
    cluster.wait_until_ready().await;
    let line = format!("ready grpc={} http={}\n", cluster.grpc_address(), cluster.http_address());
    // The write may block for ever, so it holds neither this task nor the lock of stdout, which the exit needs.
    let mut stdout = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let written = tokio::task::spawn_blocking(move || stdout.write_all(line.as_bytes())).await;
    written.map_err(|error| Failure::other(error.to_string()))??;
    std::future::pending().await
}
