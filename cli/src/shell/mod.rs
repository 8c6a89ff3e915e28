//! `shell`: commands from a terminal or a script, over one connection (docs/develop/shell.md).
//!
//! A line passes [`words`], [`outline`], [`arranged`] and [`grammar`], which make a statement of it, and the
//! [`interpreter`], which runs it. [`terminal`] and [`script`] supply the lines and report the outcomes.
//! They join those of a query with [`query_lines`].

mod arranged;
mod batch_line;
mod completion;
mod doubts;
mod grammar;
mod help;
mod history;
mod interpreter;
mod interrupt;
mod outline;
mod query_lines;
mod script;
mod script_lines;
mod stats;
mod terminal;
mod transactions;
mod words;

use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::user_file;
use std::io::IsTerminal as _;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct ShellArguments {
    /// Run the lines of this file [default: those of stdin]
    script: Option<PathBuf>,
    /// Continue a script after a valid command that has failed, unless later lines would miss their transaction
    #[arg(long)]
    keep_going: bool,
    /// Neither read nor write the history file
    #[arg(long)]
    no_history: bool,
}

/// Runs commands until the input ends.
pub async fn run(arguments: ShellArguments, options: &Options) -> Result<(), Failure> {
    let path = arguments.script.filter(|path| !user_file::is_standard_stream(path));
    if path.is_none() && std::io::stdin().is_terminal() {
        return terminal::run(options, !arguments.no_history).await;
    }
    script::run(path, arguments.keep_going, options).await
}
