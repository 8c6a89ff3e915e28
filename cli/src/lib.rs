//! The command-line client, for administrators and scripts.
//!
//! Invariants: stdout contains only data, all messages go to stderr; exit codes are those of [`exit::Exit`], or that
//! of the command that `lock` runs.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

mod admin;
mod arguments;
mod bench;
mod command;
mod data;
mod shell;
mod support;
mod transfer;

pub use arguments::{Arguments, parse};
pub use support::exit;

use arguments::TopCommand;
use clap::CommandFactory as _;
use rangedb_cli_server::{dev, server};
use support::calls::Call;
use support::completions;
use support::exit::Failure;

/// Runs one command.
pub fn run(Arguments { options, command }: Arguments) -> Result<(), Failure> {
    match command {
        // Servers have a runtime of their own.
        TopCommand::Server(server) => Ok(server::run(&server, options.certs_dir())?),
        TopCommand::Dev(dev) => Ok(dev::run(&dev, options.certs_dir())?),
        TopCommand::Completions(shell) => completions::print(&shell, Arguments::command()),
        TopCommand::ManPages(pages) => completions::write_man_pages(&pages, Arguments::command()),
        TopCommand::Shell(arguments) => block_on(Box::pin(shell::run(arguments, &options))),
        TopCommand::Lock(arguments) => block_on(Box::pin(data::lock::run(arguments, &options))),
        TopCommand::Client(command) => block_on(Box::pin(command::run(*command, &options))),
    }
}

fn block_on(work: Call<'_>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .global_queue_interval(rangedb_service::process::GLOBAL_QUEUE_INTERVAL)
        .enable_all()
        .build()
        .map_err(|error| Failure::other(format!("cannot start threads: {error}")))?;
    let result = runtime.block_on(work);
    // A blocked read from stdin must not keep the process running.
    runtime.shutdown_background();
    result
}
