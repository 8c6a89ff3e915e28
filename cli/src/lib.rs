//! The command-line client, for administrators and scripts.
//!
//! Owns: arguments, output, exit codes, certificates, and the composition of a complete database in one process
//! (`server`, `dev`). Must not know: the internals of servers; only these two and `migrate` are no clients.
//! Invariants: stdout contains only data, all messages go to stderr; exit codes are those of [`exit::Exit`].

mod admin;
mod arguments;
mod bench;
mod command;
pub mod data;
mod shell;
pub mod support;
pub mod transfer;

pub use arguments::{Arguments, parse};

use arguments::TopCommand;
use clap::CommandFactory as _;
use support::exit::Failure;

/// Runs one command.
///
/// # Errors
/// The error message and the exit code.
pub fn run(Arguments { options, command }: Arguments) -> Result<(), Failure> {
    match command {
        // Servers have a runtime of their own.
        TopCommand::Server(server) => server::run(&server, &options),
        TopCommand::Dev(dev) => dev::run(&dev, &options),
        TopCommand::Completions(shell) => completions::print(&shell, Arguments::command()),
        TopCommand::ManPages(pages) => completions::write_man_pages(&pages, Arguments::command()),
        TopCommand::Shell(arguments) => block_on(shell::run(arguments, &options)),
        TopCommand::Client(command) => block_on(command::run(*command, &options)),
    }
}

fn block_on(work: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        // Otherwise tasks that overflow a thread's queue starve while `bench` keeps starting new ones.
        .global_queue_interval(2)
        .enable_all()
        .build()
        .map_err(|error| Failure::other(format!("cannot start threads: {error}")))?;
    let result = runtime.block_on(work);
    // A blocked read from stdin must not keep the process running.
    runtime.shutdown_background();
    result
}
