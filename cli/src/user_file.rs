//! Files that the user names. Owns: the forms of their names, and the folder for the state of commands. Must not know:
//! their content.

use crate::exit::Failure;
use crate::formats::{ReadError, printable};
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// True for `-`, which means stdin or stdout.
#[must_use]
pub fn is_standard_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Expands `~/`, which shells leave as it is in quotes and after `=`.
#[must_use]
pub fn expand(path: &Path) -> PathBuf {
    match (path.strip_prefix("~"), variable("HOME")) {
        (Ok(rest), Some(home)) if !Path::new("~").exists() => home.join(rest),
        _ => path.to_owned(),
    }
}

/// A path for a message.
#[must_use]
pub fn shown(path: &Path) -> String {
    printable(path.as_os_str().as_bytes())
}

/// Opens a file, a pipe or stdin. It blocks until a named pipe has a writer.
///
/// # Errors
/// `Usage` if it cannot be read.
pub fn open(path: &Path) -> Result<Box<dyn Read + Send>, Failure> {
    if is_standard_stream(path) {
        return Ok(Box::new(std::io::stdin()));
    }
    let refused = |why: &str| Failure::usage(format!("cannot read {}: {why}", shown(path)));
    let file = File::open(expand(path)).map_err(|error| refused(&error.to_string()))?;
    if file.metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Err(refused("it is a directory"));
    }
    Ok(Box::new(file))
}

/// True for names like `/dev/stdin` and `/dev/fd/3`, which mean another file in each process.
#[must_use]
pub fn is_descriptor(path: &Path) -> bool {
    let folders = ["/dev/fd", "/proc", "/dev/stdin", "/dev/stdout", "/dev/stderr"];
    is_standard_stream(path) || folders.iter().any(|folder| path.starts_with(folder))
}

/// The folder in which commands keep state between runs; `None` if the user has none.
#[must_use]
pub fn state_folder() -> Option<PathBuf> {
    let all = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    Some(all?.join("rangedb"))
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Runs work on files outside the threads of the runtime.
///
/// # Errors
/// Those of `work`.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::other(error.to_string()))?
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Form(_) | ReadError::Bad { .. } => Self::usage(error.to_string()),
            ReadError::Io { .. } => Self::other(error.to_string()),
        }
    }
}
