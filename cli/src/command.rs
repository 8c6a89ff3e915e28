//! The commands that run on the command line and in the shell alike. The arguments of a command are beside its code.

use crate::admin::tools::{auth, cert, health, login, migrate};
use crate::data::{batch, increment, keys, query, txn, watch};
use crate::support::exit::{Exit, Failure};
use crate::support::help;
use crate::support::options::Options;
use crate::transfer::{export, import};
use crate::{admin, bench};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, FromArgMatches as _, Subcommand as _};
use std::ffi::OsString;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Write a key
    Put(keys::PutArguments),
    /// Read a key
    Get(keys::GetArguments),
    /// Delete a key, or all keys of a range or with a prefix
    #[command(visible_alias = "del")]
    Delete(keys::DeleteArguments),
    /// Add to the number in a key, and print the sum
    #[command(name = "incr", alias = "increment")]
    Increment(increment::IncrementArguments),
    /// Read the keys of a range in order
    Range(keys::RangeArguments),
    /// Filter, sort and aggregate JSON values with SQL
    Query(query::QueryArguments),
    /// Print the changes of keys as they are committed
    Watch(watch::WatchArguments),
    /// Write or delete several keys atomically
    #[command(subcommand)]
    Batch(batch::BatchCommand),
    /// Run a transaction step by step
    #[command(subcommand)]
    Txn(txn::TxnCommand),
    /// Import the records of a file, or verify that they are stored
    Import(import::ImportArguments),
    /// Write the keys of one version to a file
    Export(export::ExportArguments),
    /// Measure throughput and latency
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Inspect and administer the cluster
    #[command(subcommand)]
    Admin(admin::Subject),
    /// Log in with a password, for 12 hours
    Login(login::LoginArguments),
    /// Forget the last login
    Logout(login::LogoutArguments),
    /// Administer users, roles and API keys
    #[command(subcommand)]
    Auth(auth::Command),
    /// Create certificates for TLS
    #[command(subcommand)]
    Cert(cert::Command),
    /// Check whether a server is ready, for example in a container
    Health(health::HealthArguments),
    /// Raise a stopped data folder of an older release to feature level 5
    Migrate(migrate::MigrateArguments),
}

impl Command {
    /// False if the command surely changes nothing in the cluster.
    const fn may_write(&self) -> bool {
        !matches!(
            self,
            Self::Get(_) | Self::Range(_) | Self::Query(_) | Self::Watch(_) | Self::Health(_)
        )
    }
}

/// The root of the commands in a shell. It has only the global options.
pub fn root() -> clap::Command {
    Options::augment_args(clap::Command::new("rangedb-cli")).subcommand_required(true)
}

/// Parses a command without the name of the program. The options that it does not give are those of `base`.
pub fn parse_line(words: &[OsString], base: &Options) -> Result<(Command, Options), clap::Error> {
    let mut words = words.to_vec();
    words.insert(0, "rangedb-cli".into());
    let matches = help::matches(Command::augment_subcommands(root()), &words)?;
    Ok((Command::from_arg_matches(&matches)?, options_of(&matches, base)?))
}

/// The options of `base`, overridden by those on a line.
pub fn options_of(matches: &ArgMatches, base: &Options) -> Result<Options, clap::Error> {
    let given = Options::from_arg_matches(matches)?;
    let is_given = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    let mut options = Options { timeout: given.timeout.or(base.timeout), ..base.clone() };
    if is_given("output") {
        options.output = given.output;
    }
    if is_given("endpoints") {
        options.endpoints = given.endpoints;
    }
    if is_given("certs_dir") {
        options.certs_dir = given.certs_dir;
    }
    Ok(options)
}

/// Runs a command until it ends, or until its session cancels it.
pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    // An export watches the token itself, because it has a partial file and a hold to remove.
    let session = options.session.as_ref().filter(|_| !matches!(command, Command::Export(_)));
    let may_write = command.may_write();
    let work = Box::pin(dispatch(command, options));
    let Some(session) = session else { return work.await };
    session.cancel.run_until_cancelled(work).await.unwrap_or_else(|| {
        Err(if may_write {
            Failure::new(Exit::OutcomeUnknown, "interrupted; what was sent may still take effect")
        } else {
            Failure::other("interrupted")
        })
    })
}

async fn dispatch(command: Command, options: &Options) -> Result<(), Failure> {
    match command {
        Command::Put(arguments) => keys::put(arguments, options).await,
        Command::Get(arguments) => keys::get(arguments, options).await,
        Command::Delete(arguments) => keys::delete(arguments, options).await,
        Command::Increment(arguments) => increment::run(arguments, options).await,
        Command::Range(arguments) => keys::range(arguments, options).await,
        Command::Query(arguments) => query::run(arguments, options).await,
        Command::Watch(arguments) => watch::run(arguments, options).await,
        Command::Batch(arguments) => batch::run(arguments, options).await,
        Command::Txn(arguments) => txn::run(arguments, options).await,
        Command::Import(arguments) => import::run(arguments, options).await,
        Command::Export(arguments) => export::run(arguments, options).await,
        Command::Bench(arguments) => bench::run(arguments, options).await,
        Command::Admin(arguments) => admin::run(arguments, options).await,
        Command::Login(arguments) => login::login(arguments, options).await,
        Command::Logout(arguments) => login::logout(arguments, options).await,
        Command::Auth(arguments) => auth::run(arguments, options).await,
        Command::Cert(arguments) => cert::run(arguments, options).await,
        Command::Health(arguments) => health::run(arguments, options).await,
        Command::Migrate(arguments) => migrate::run(&arguments, options),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::output::OutputFormat;
    use std::time::Duration;

    #[test]
    fn options_on_a_line_override_those_of_the_shell() {
        let base = Options {
            endpoints: vec!["a:1".to_owned()],
            output: OutputFormat::Json,
            timeout: Some(Duration::from_secs(3)),
            ..Options::default()
        };
        let of = |line: &str| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let (_, options) = parse_line(&words, &base).unwrap();
            (options.gateways().join(","), options.output, options.timeout().as_secs())
        };
        assert_eq!(of("get k"), ("a:1".to_owned(), OutputFormat::Json, 3));
        let all = of("--timeout 7s admin nodes list --output table --endpoints b:2");
        assert_eq!(all, ("b:2".to_owned(), OutputFormat::Table, 7));
    }
}
