//! The command line of `rangedb-placement`.

use crate::process::founding::start_unless_lost;
use clap::Parser;
use rangedb_service::encryption::EncryptionArgs;
use rangedb_service::{CommonArgs, SecurityArgs, server, settings};
use serde::Serialize;
use std::path::PathBuf;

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

    /// Engine of the database; a data folder keeps its first one [default: rocksdb]
    #[arg(long, value_name = "ENGINE")]
    engine: Option<crate::Engine>,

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

    /// Region of this member, for the cluster setting leader_region
    #[arg(long, value_name = "NAME")]
    region: Option<String>,

    #[command(flatten)]
    encryption: EncryptionArgs,

    #[command(flatten)]
    #[serde(flatten)]
    common: CommonArgs,

    #[command(flatten)]
    #[serde(flatten)]
    security: SecurityArgs,
}

/// Runs the server with the arguments of this process, and exits.
pub fn run_program() -> ! {
    let args = Args::parse();
    server::main(settings::load(args.common.config.as_deref(), &args), start_unless_lost)
}
