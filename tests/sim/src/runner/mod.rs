//! The commands of the program. Each seed runs in a `child` process, which its `parent` starts and cleans up after.

#![allow(clippy::disallowed_methods, reason = "the parent runs on the real machine")]

mod batch;
mod child;
mod links;
mod parent;
mod search;

use anyhow::{Context as _, Result};
use child::RunOptions;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, CommandFactory as _, FromArgMatches as _, Parser};
use parent::{Launch, Outcome};
use std::process::ExitCode;

/// Runs whole clusters on simulated time, network and disks. A seed decides all that happens.
#[derive(Parser)]
enum Command {
    /// Runs one seed, and prints what happens
    Run {
        seed: u64,
        #[command(flatten)]
        options: RunOptions,
    },
    /// Runs consecutive seeds, and counts the rare paths that they reach
    Batch {
        #[command(flatten)]
        batch: batch::Batch,
        #[command(flatten)]
        options: RunOptions,
    },
    /// Runs the scenario `links` for many cases, and prints a line for each
    Links(links::Links),
    /// Checks that the planted bugs are found
    Planted(search::Search),
    /// Runs one seed in this process, as a debugger needs it. The current directory must be empty
    Child(child::Child),
}

pub fn main() -> ExitCode {
    match execute(&Command::command().get_matches()) {
        Ok(true) => return ExitCode::SUCCESS,
        Ok(false) => {}
        Err(error) => eprintln!("rangedb-sim: {error:#}"),
    }
    ExitCode::FAILURE
}

/// True if all runs have ended as they should.
fn execute(matches: &ArgMatches) -> Result<bool> {
    match Command::from_arg_matches(matches)? {
        Command::Run { seed, .. } => until_signal(run(Launch::new(seed, &run_flags(matches)))),
        Command::Batch { batch, .. } => until_signal(batch.run(&run_flags(matches))),
        Command::Links(links) => until_signal(links.run()),
        Command::Planted(search) => until_signal(search.run()),
        Command::Child(child) => match child.run()? {},
    }
}

async fn run(launch: Launch) -> Result<bool> {
    let launch = Launch { shows_output: true, ..launch };
    let has_passed = matches!(launch.run().await?, Outcome::Passed(_));
    if !has_passed {
        println!("repeat with: {launch}");
    }
    Ok(has_passed)
}

/// A signal drops the command, which ends its children and removes their folders.
fn until_signal(command: impl Future<Output = Result<bool>>) -> Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let signal = rangedb_service::shutdown::signals();
        signal.run_until_cancelled(command).await.context("interrupted")?
    })
}

/// The [`RunOptions`] that were given, as arguments for a child.
fn run_flags(matches: &ArgMatches) -> Vec<String> {
    let (_, given) = matches.subcommand().expect("a command is required");
    let as_flag = |option: &clap::Arg| {
        let (id, name) = (option.get_id().as_str(), option.get_long()?);
        given.value_source(id).filter(|source| *source == ValueSource::CommandLine)?;
        if !option.get_action().takes_values() {
            return Some(format!("--{name}"));
        }
        let values: Vec<_> = given.get_raw(id)?.map(|value| value.to_string_lossy()).collect();
        Some(format!("--{name}={}", values.join(",")))
    };
    let options = RunOptions::augment_args(clap::Command::new("run"));
    options.get_arguments().filter_map(as_flag).collect()
}
