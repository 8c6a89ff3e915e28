//! The command-line client, for administrators and scripts.
//!
//! Owns: arguments, output, exit codes, certificates, and the composition of a complete database in one process
//! (`server`, `dev`). Must not know: the internals of servers; only these two and `migrate` are no clients.
//! Invariants: stdout contains only data, all messages go to stderr; exit codes are those of [`exit::Exit`].

mod admin;
mod arguments;
mod auth;
mod batch;
mod bench;
mod cert;
mod clock;
mod connect;
mod data;
mod dev;
pub mod exit;
mod export;
mod files;
pub mod formats;
mod health;
mod help;
mod import;
mod login;
mod migrate;
mod output;
mod password;
mod server;
mod txn;
mod user_file;
mod watch;

pub use arguments::Arguments;
pub use help::parse;

use arguments::Command;
use exit::Failure;

/// Runs one command.
///
/// # Errors
/// The error message and the exit code.
pub fn run(arguments: Arguments) -> Result<(), Failure> {
    // Servers have a runtime of their own.
    match &arguments.command {
        Command::Server(server) => return server::run(server, &arguments.options),
        Command::Dev(dev) => return dev::run(dev, &arguments.options),
        _ => {}
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        // Otherwise tasks that overflow a thread's queue starve while `bench` keeps starting new ones.
        .global_queue_interval(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::other(format!("cannot start threads: {error}")))?;
    let result = runtime.block_on(dispatch(arguments));
    // A blocked read from stdin must not keep the process running.
    runtime.shutdown_background();
    result
}

async fn dispatch(Arguments { options, command }: Arguments) -> Result<(), Failure> {
    let options = &options;
    match command {
        Command::Server(_) | Command::Dev(_) => unreachable!("`run` starts servers itself"),
        Command::Put(arguments) => data::put(arguments, options).await,
        Command::Get(arguments) => data::get(arguments, options).await,
        Command::Delete(arguments) => data::delete(arguments, options).await,
        Command::Range(arguments) => data::range(arguments, options).await,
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
        Command::Cert(arguments) => cert::run(arguments, options),
        Command::Health(arguments) => health::run(arguments, options).await,
        Command::Migrate(arguments) => migrate::run(&arguments, options),
    }
}
