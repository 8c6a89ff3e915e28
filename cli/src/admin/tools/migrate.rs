//! `migrate`: raises a stopped data folder to the lowest feature level of this release.

use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::output;
use crate::support::progress::Progress;
use rangedb_cli_formats::MapToVec as _;
use rangedb_migrate::MigrateError;
use serde::Serialize;
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Stop all processes of the cluster first, and migrate every folder. If the command is interrupted, \
                  run it again. Older releases cannot run the cluster afterwards."
)]
pub struct MigrateArguments {
    /// The --data-dir of `server` or `dev`, of a storage node or of a placement member
    folder: PathBuf,
}

#[derive(Debug, Serialize)]
struct MigratedJson {
    /// The data folders that were changed; none if there was nothing to do.
    migrated: Vec<String>,
}

/// Blocks on the disk.
pub fn run(arguments: &MigrateArguments, options: &Options) -> Result<(), Failure> {
    let folder = &arguments.folder;
    let progress = Progress::spinner(&format!("migrating {}", folder.display()));
    let migrated = rangedb_migrate::migrate(folder).map_err(|error| match error {
        MigrateError::NotADataFolder { .. } => Failure::usage(error.to_string()),
        _ => Failure::other(error.to_string()),
    })?;
    drop(progress);
    let migrated = migrated.iter().map_to_vec(|path| path.display().to_string());
    output::print(options.output, &MigratedJson { migrated }, |json| {
        if json.migrated.is_empty() {
            return format!("nothing to do: {} needs no migration", folder.display());
        }
        let lines = json.migrated.iter().map_to_vec(|path| format!("migrated {path}"));
        lines.join("\n")
    })
}
