//! `admin servers`: commands that treat the placement member, the storage node and the gateway of a process as one.

mod list;

use crate::exit::Failure;
use crate::options::Options;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the servers, one line each, with their state, placement member and storage node
    List,
}

pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    match command {
        Command::List => list::run(options).await,
    }
}
