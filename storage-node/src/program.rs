//! The command line of `rangedb-storage-node`.

use clap::Parser;
use rangedb_service::encryption::EncryptionArgs;
use rangedb_service::{CommonArgs, SecurityArgs, server, settings};
use serde::Serialize;
use std::path::PathBuf;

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

    /// A cold node holds data that is rarely used, and compresses it more [default: hot]
    #[arg(long, value_name = "TIER", value_parser = ["hot", "cold"])]
    tier: Option<String>,

    /// Storage engine: rocksdb, btree or memory [default: rocksdb]
    #[arg(long, value_name = "ENGINE")]
    engine: Option<String>,

    #[command(flatten)]
    encryption: EncryptionArgs,

    #[command(flatten)]
    #[serde(flatten)]
    sync: crate::SyncArgs,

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
    server::main(settings::load(args.common.config.as_deref(), &args), crate::start)
}
