//! The command line of `rangedb-gateway`.

use clap::Parser;
use rangedb_service::{CommonArgs, SecurityArgs, server, settings};
use serde::Serialize;
use std::path::PathBuf;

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

    /// Let pages from these origins use REST, for example https://app.example [default: none]
    #[arg(long, value_name = "ORIGIN,…", value_delimiter = ',')]
    cors_origins: Vec<String>,

    /// Let browsers use these host names without TLS [default: only localhost and IP addresses]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    http_hosts: Vec<String>,

    #[command(flatten)]
    #[serde(flatten)]
    etcd: crate::EtcdArgs,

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

/// Runs the server with the arguments of this process, and exits.
pub fn run_program() -> ! {
    let args = Args::parse();
    server::main(settings::load(args.common.config.as_deref(), &args), crate::start)
}
