//! `migrate`: converts a data folder of the release before feature levels.

use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::output;
use crate::support::progress::Progress;
use serde::Serialize;
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Stop the process first. If the command is interrupted, run it again. The old release cannot use \
                  the folder afterwards."
)]
pub struct MigrateArguments {
    /// The --data-dir of `dev`, of a storage node or of a placement member
    #[arg(value_name = "FOLDER")]
    folder: PathBuf,
}

#[derive(Debug, Serialize)]
struct MigratedJson {
    /// The data folders that were converted; none if there was nothing to do.
    migrated: Vec<String>,
}

/// Blocks on the disk.
pub fn run(arguments: &MigrateArguments, options: &Options) -> Result<(), Failure> {
    let folder = &arguments.folder;
    let progress = Progress::spinner(&format!("migrating {}", folder.display()));
    let migrated = convert(folder)?;
    drop(progress);
    let migrated = migrated.iter().map(|path| path.display().to_string()).collect();
    output::print(options.output, &MigratedJson { migrated }, |json| {
        if json.migrated.is_empty() {
            return format!("nothing to do: {} needs no migration", folder.display());
        }
        let lines: Vec<_> = json.migrated.iter().map(|path| format!("migrated {path}")).collect();
        lines.join("\n")
    })
}

#[cfg(feature = "rocksdb")]
fn convert(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    rangedb_migrate::migrate(folder).map_err(|error| match error {
        rangedb_migrate::MigrateError::NotADataFolder { .. } => Failure::usage(error.to_string()),
        _ => Failure::other(error.to_string()),
    })
}

#[cfg(not(feature = "rocksdb"))]
fn convert(_folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    Err(Failure::usage(
        "this program was built without RocksDB, which old data folders use; build it with the feature `rocksdb`",
    ))
}
