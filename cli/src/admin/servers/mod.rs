//! `admin servers`: commands that treat the placement member, the storage node and the gateway of a process as one.

mod list;
mod remove;

use crate::support::exit::Failure;
use crate::support::options::Options;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the servers, one line each, with their state, placement member and storage node
    List,
    /// Move the replicas and the seat in placement of a server to others, and remove it. Can be repeated
    Remove(remove::Arguments),
}

pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    match command {
        Command::List => list::run(options).await,
        Command::Remove(arguments) => remove::run(arguments, super::Admin::new(options)?).await,
    }
}
