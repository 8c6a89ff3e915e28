//! `admin`: commands for administrators. `admin SUBJECT` is the module of that name; `doctor` and `debug` are in
//! `diagnosis`, and `rewind` is in `backup`.
//!
//! A new command is a variant of `Command` in the module of its subject. A new subject is a module here, a variant of
//! [`Subject`] and an arm in [`run`]; `holds` is a small example.

mod backup;
mod cluster;
mod config;
mod diagnosis;
mod etcd;
mod holds;
mod indexes;
mod keys;
mod keyspaces;
mod meta;
mod nodes;
mod placement;
mod ranges;
mod reclaim;
mod recover;
mod replication;
mod servers;
mod shared;
pub mod tools;
mod top;
mod upgrade;

pub use diagnosis::{Collector, Scope, require_gateway};

use crate::support::connect::{self, TimedChannel, read, written};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::output::OutputFormat;
use rangedb_client::Client;
use rangedb_proto::v1::admin_client::AdminClient;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Request;

#[derive(Debug, clap::Subcommand)]
pub enum Subject {
    /// Overview of the cluster
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Say what is wrong with the cluster and what to do; the exit code is 1 if something needs attention
    Doctor,
    /// Show the callers and prefixes that have cost most in the last minute
    Top,
    /// Material for bug reports
    #[command(subcommand)]
    Debug(diagnosis::bundle::Command),
    /// Servers: the placement member, storage node and gateway of one process
    #[command(subcommand)]
    Servers(servers::Command),
    /// Storage nodes
    #[command(subcommand)]
    Nodes(nodes::Command),
    /// Ranges and their replicas
    #[command(subcommand)]
    Ranges(ranges::Command),
    /// Recovery after a majority of storage nodes or placement members is lost for good
    #[command(subcommand)]
    Recover(recover::Command),
    /// Runtime settings of the cluster
    #[command(subcommand)]
    Config(config::Command),
    /// Version holds, which keep old versions readable
    #[command(subcommand)]
    Holds(holds::Command),
    /// Keys of encryption at rest (API keys are under `auth api-key`)
    #[command(subcommand)]
    Keys(keys::Command),
    /// Key spaces: byte limits, eviction and times to live for all keys with a prefix
    #[command(subcommand)]
    Keyspaces(keyspaces::Command),
    /// Secondary indexes, which make queries of fields of JSON values fast
    #[command(subcommand)]
    Indexes(indexes::Command),
    /// Stores of the etcd API, and moving the keys of a running etcd into one
    #[command(subcommand)]
    Etcd(etcd::Command),
    /// Remove old versions of keys with a prefix immediately, to free space on full disks
    Reclaim(reclaim::Arguments),
    /// Backups, their schedule, and restores
    #[command(subcommand)]
    Backup(backup::Command),
    /// Give all keys with a prefix the values of an earlier moment that the cluster still keeps
    Rewind(backup::RewindArguments),
    /// Replication to and from another cluster: a standby, switching to it, and two ways
    #[command(subcommand)]
    Replication(replication::Command),
    /// Metadata of the system (keys that start with `_/`)
    #[command(subcommand)]
    Meta(meta::Command),
    /// Members of the placement group
    #[command(subcommand)]
    Placement(placement::Command),
    /// Releases of all processes, and finalising an upgrade
    #[command(subcommand)]
    Upgrade(upgrade::Command),
}

/// Runs an administration command.
pub async fn run(subject: Subject, options: &Options) -> Result<(), Failure> {
    let chooses_gateways = matches!(
        subject,
        Subject::Doctor
            | Subject::Debug(_)
            | Subject::Keys(_)
            | Subject::Recover(_)
            | Subject::Upgrade(upgrade::Command::Check(_))
    );
    // A survey asks all gateways anyway, and a recovery may need none.
    let options = &if chooses_gateways {
        options.clone()
    } else {
        connect::prefer_connected_gateway(options).await
    };
    // Some commands connect by themselves, because they must work while gateways are down or frozen.
    let admin = || Admin::new(options);
    match subject {
        Subject::Doctor => diagnosis::doctor::run(options).await,
        Subject::Servers(command) => servers::run(command, options).await,
        Subject::Keys(keys::Command::Status) => keys::status(options).await,
        Subject::Debug(command) => diagnosis::bundle::run(&command, options).await,
        Subject::Upgrade(upgrade::Command::Check(check)) => upgrade::check(&check, options).await,
        Subject::Recover(command) => recover::run(command, options).await,
        Subject::Cluster(command) => cluster::run(command, admin()?).await,
        Subject::Top => top::run(admin()?).await,
        Subject::Nodes(command) => nodes::run(command, admin()?).await,
        Subject::Ranges(command) => ranges::run(command, admin()?).await,
        Subject::Config(command) => config::run(command, admin()?).await,
        Subject::Holds(command) => holds::run(command, admin()?).await,
        Subject::Keyspaces(command) => keyspaces::run(command, admin()?).await,
        Subject::Indexes(command) => indexes::run(command, admin()?).await,
        Subject::Etcd(command) => etcd::run(command, admin()?).await,
        Subject::Reclaim(arguments) => reclaim::run(arguments, admin()?).await,
        Subject::Backup(command) => backup::run(command, options).await,
        Subject::Rewind(arguments) => backup::rewind(arguments, options).await,
        Subject::Replication(command) => replication::run(command, options).await,
        Subject::Meta(command) => meta::run(command, admin()?).await,
        Subject::Placement(command) => placement::run(command, admin()?).await,
        Subject::Upgrade(command) => upgrade::run(command, admin()?).await,
    }
}

/// An open connection and the options for its calls.
struct Admin {
    client: AdminClient<TimedChannel>,
    /// The same connection, for keys.
    database: Client,
    /// `--timeout` also limits `--wait`.
    options: Options,
    output: OutputFormat,
}

impl Admin {
    fn new(options: &Options) -> Result<Self, Failure> {
        let database = connect::lazy(options)?;
        Ok(Self {
            client: connect::admin(&database),
            database,
            options: options.clone(),
            output: options.output,
        })
    }

    /// For a call that takes longer than most.
    fn slow_request<T>(&self, message: T, timeout_min: Duration) -> Request<T> {
        connect::request(message, self.options.timeout().max(timeout_min))
    }

    /// The deadline for waiting that starts now.
    fn wait_until(&self, default_limit: Duration) -> Instant {
        Instant::now() + self.options.timeout.unwrap_or(default_limit)
    }
}
