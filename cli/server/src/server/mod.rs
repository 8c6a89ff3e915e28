//! `server`: a placement member, a storage node and a gateway in one process (`docs/operate/deploying.md`).

mod admission;
mod discovery;
mod folder;
mod listeners;
mod process;
mod recovered;
mod role;
mod seat;
mod settings;
mod siblings;

pub(crate) use folder::lock as lock_folder;
pub use folder::{NODE_DIR, PLACEMENT_DIR};
pub use process::ServerProcess;
pub use recovered::StoppedServer;
pub use settings::Settings;

use crate::error::ServerError;
use crate::parts::settings::{GatewayArguments, SharedEngine, share_encryption};
use rangedb_service::CommonArgs;
use rangedb_service::encryption::EncryptionArgs;
use rangedb_service::server;
use serde::Serialize;
use std::path::{Path, PathBuf};

const HELP: &str = "\
A single node:
  rangedb-cli server --cluster-init

Three servers, any one of which may fail. Start them in any order, and later with the same command lines:
  rangedb-cli server --cluster-init --peers A,B,C --peer-address A --client-address HOST:PORT
  rangedb-cli server --cluster-init --peers A,B,C --peer-address B --client-address HOST:PORT
  rangedb-cli server --cluster-init --peers A,B,C --peer-address C --client-address HOST:PORT

A, B and C are HOST:PORT. Further servers --join with an address of their own, as storage nodes and gateways.
They get a seat in placement if it has fewer than three, or when `admin servers remove` hands one over.
Addresses that other machines can reach need --certs-dir or --insecure. SIGTERM or Ctrl-C stops the server.

Every flag is also a setting of the --config file and a variable RANGEDB_<NAME>. The settings of the parts are under
`placement`, `storage_node` and `gateway`, or in variables such as RANGEDB_GATEWAY__REQUEST_TIMEOUT.";

#[derive(Debug, clap::Args, Serialize)]
#[command(after_help = HELP)]
pub struct ServerArguments {
    /// Found a cluster, unless the data folder belongs to one
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    cluster_init: bool,

    /// With --cluster-init: the peer addresses of all founding servers, in the same order everywhere; any other server joins them [default: only this one]
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    peers: Vec<String>,

    /// Join the cluster of the founding servers with these peer addresses
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    join: Vec<String>,

    /// Address at which the other servers reach this one [default: 127.0.0.1:8281]
    #[arg(long, value_name = "HOST:PORT")]
    peer_address: Option<String>,

    /// Address to listen on for other servers, if it differs from --peer-address
    #[arg(long, value_name = "HOST:PORT")]
    peer_listen: Option<String>,

    /// gRPC address for applications [default: 127.0.0.1:8081]
    #[arg(long, value_name = "HOST:PORT")]
    client_address: Option<String>,

    /// HTTP address for REST, metrics and health [default: 127.0.0.1:8080, or a free port if that is in use]
    #[arg(long, value_name = "HOST:PORT")]
    http_listen: Option<String>,

    /// Data folder [default: data/server-HOST-PORT after --peer-address, without it data/server]
    #[arg(long, value_name = "FOLDER")]
    data_dir: Option<PathBuf>,

    /// Storage engine; a data folder keeps its first one [default: rocksdb]
    #[arg(long, value_name = "ENGINE")]
    engine: Option<SharedEngine>,

    /// With --join: also run a new placement member, for `admin placement add ID PEER_ADDRESS`
    #[arg(long, value_name = "ID")]
    member_id: Option<u64>,

    /// Location of the server, so that replicas are spread
    #[arg(long, value_name = "region=R,zone=Z,rack=K")]
    locality: Option<String>,

    /// A cold server holds data that is rarely used, and compresses it more [default: hot]
    #[arg(long, value_name = "TIER", value_parser = ["hot", "cold"])]
    tier: Option<String>,

    /// Permit addresses that other machines can reach without certificates: everybody there can change all data
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    insecure: bool,

    #[command(flatten)]
    encryption: EncryptionArgs,

    #[command(flatten)]
    storage_node: rangedb_storage_node::SyncArgs,

    #[command(flatten)]
    gateway: GatewayArguments,

    #[command(flatten)]
    #[serde(flatten)]
    common: CommonArgs,
}

/// Serves until a signal arrives.
pub fn run(arguments: &ServerArguments, certs_dir: Option<&Path>) -> Result<(), ServerError> {
    let mut settings: Settings =
        rangedb_service::settings::load(arguments.common.config.as_deref(), arguments)
            .map_err(|error| ServerError::Usage(error.to_string()))?;
    // An empty variable means that there is none, as for the other commands.
    let configured = settings.certs_dir.take().filter(|it| !it.as_os_str().is_empty());
    settings.certs_dir = certs_dir.map(PathBuf::from).or(configured);
    if let Some(engine) = settings.engine {
        engine.apply(&mut settings.placement, &mut settings.storage_node);
    }
    settings.check()?;
    if !settings.cluster_init
        && settings.join.is_empty()
        && !folder::has_cluster(&settings.data_dir())
    {
        siblings::check(&settings)?;
        return Err(ServerError::Usage(format!(
            "the data folder {} belongs to no cluster; found one with --cluster-init, or join one with --join HOST:PORT,…",
            settings.data_dir().display()
        )));
    }
    let data_dir = settings.data_dir();
    let parts = [&mut settings.placement.encryption, &mut settings.storage_node.encryption];
    share_encryption(&settings.encryption, &data_dir, parts)?;
    Ok(server::run(settings, ServerProcess::start)?)
}
