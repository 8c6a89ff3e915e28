//! `admin recover accept-outdated`. Lets an outdated copy of a data folder start once, also where there is no shell.

use crate::support::confirm::{self, Confirmation};
use crate::support::exit::Failure;
use crate::support::options::Options;
use rangedb_cli_server::server::{NODE_DIR, PLACEMENT_DIR};
use rangedb_placement::process::recovery::OVERRIDE_FILE;
use rangedb_service::data_dir::{DataDirError, IDENTITY_FILE, LOCK_FILE};
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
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
    let folders: Vec<_> = paths.iter().filter(|it| it.join(IDENTITY_FILE).exists()).collect();
    // Held until the end.
    let mut locks = Vec::new();
    for folder in &folders {
        locks.push(lock(folder)?);
    }
    if folders.is_empty() {
        return Err(Failure::not_met(format!(
            "{} is not the data folder of a server, a storage node or a placement member",
            data_dir.display()
        )));
    }
    if confirmation.is_needed() {
        confirm::ask(options, "Give up all writes that only newer copies of this folder have?")
            .await?;
    }
    for folder in &folders {
        File::create(folder.join(OVERRIDE_FILE))?;
    }
    eprintln!(
        "the next start accepts this folder; run `rangedb-cli admin ranges verify --all` afterwards"
    );
    Ok(())
}

/// Refuses a folder that is in use: its permission would be left for some later start.
/// Writes nothing, because the server could not read a file that root has replaced. A copy may lack the lock file.
fn lock(path: &Path) -> Result<Option<File>, Failure> {
    let file = match File::options().write(true).open(path.join(LOCK_FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(TryLockError::Error),
    };
    let error = match file.and_then(|file| file.try_lock().map(|()| file)) {
        Ok(file) => return Ok(Some(file)),
        Err(TryLockError::WouldBlock) => DataDirError::InUse { path: path.to_owned() },
        Err(TryLockError::Error(source)) => DataDirError::Io { path: path.to_owned(), source },
    };
    Err(Failure::not_met(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_service::data_dir::DataDir;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn the_lock_replaces_no_file_of_the_server() {
        let folder = tempfile::tempdir().unwrap();
        let running = DataDir::open(folder.path(), "placement").unwrap();
        let inode = || folder.path().join(IDENTITY_FILE).metadata().unwrap().ino();
        let before = inode();
        assert!(lock(folder.path()).is_err());
        drop(running);
        assert!(lock(folder.path()).is_ok());
        assert_eq!(inode(), before);
    }
}
