//! `admin recover accept-outdated`. Lets an outdated copy of a data folder start once, also where there is no shell.

use crate::support::confirm::{self, Confirmation};
use crate::support::exit::Failure;
use crate::support::options::Options;
use rangedb_cli_server::server::{NODE_DIR, PLACEMENT_DIR};
use rangedb_placement::process::recovery::OVERRIDE_FILE;
use rangedb_service::data_dir::{DataDir, DataDirError, FORMAT_VERSION, IDENTITY_FILE};
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The data folder of a stopped server, storage node or placement member
    #[arg(long, value_name = "FOLDER")]
    data_dir: PathBuf,
    #[command(flatten)]
    confirmation: Confirmation,
}

pub async fn run(arguments: &Arguments, options: &Options) -> Result<(), Failure> {
    let Arguments { data_dir, confirmation } = arguments;
    let paths = [data_dir.clone(), data_dir.join(NODE_DIR), data_dir.join(PLACEMENT_DIR)];
    let folders = paths.iter().filter(|it| it.join(IDENTITY_FILE).exists()).map(|it| lock(it));
    let folders: Vec<_> = folders.collect::<Result<_, _>>()?;
    if folders.is_empty() {
        return Err(Failure::not_met(format!(
            "{} is not the data folder of a server, a storage node or a placement member",
            data_dir.display()
        )));
    }
    if confirmation.is_needed(options) {
        confirm::ask(options, "Give up all writes that only newer copies of this folder have?")
            .await?;
    }
    for folder in &folders {
        std::fs::File::create(folder.path().join(OVERRIDE_FILE))?;
    }
    eprintln!(
        "the next start accepts this folder; run `rangedb-cli admin ranges verify --all` afterwards"
    );
    Ok(())
}

/// Refuses a folder that is in use: its permission would be left for some later start.
fn lock(path: &Path) -> Result<DataDir, Failure> {
    match DataDir::open(path, "storage-node", FORMAT_VERSION) {
        Err(DataDirError::OtherKind { .. }) => DataDir::open(path, "placement", FORMAT_VERSION),
        opened => opened,
    }
    .map_err(|error| Failure::not_met(error.to_string()))
}
