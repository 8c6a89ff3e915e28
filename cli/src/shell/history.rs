//! The history file of the shell.
//!
//! Invariants: only its owner can read it; it gets no line that looks as if it had a secret. Lines that are no
//! statement, such as a password typed at the wrong prompt, are not offered to it.

use crate::support::files::Access;
use crate::support::{files, user_file};
use rangedb_auth::API_KEY_PREFIX;
use rangedb_cli_formats::MapToVec as _;
use rangedb_types::text::is_control;
use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The lines that are loaded. A file with twice as many is cut to them.
pub const LINES_MAX: usize = 1000;
const LINE_BYTES_MAX: usize = 4096;
/// Only the end of a larger file is read.
const READ_BYTES_MAX: u64 = (LINES_MAX * (LINE_BYTES_MAX + 1)) as u64;
const FILE_NAME: &str = "shell_history";
/// In lower case.
const SECRET_MARKS: [&str; 7] =
    [API_KEY_PREFIX, "password", "passwd", "secret", "token", "api_key", "apikey"];

/// Keeps nothing until it is opened.
#[derive(Default)]
pub struct HistoryFile {
    path: Option<PathBuf>,
}

impl HistoryFile {
    /// Returns the last lines. The shell works without the file, so an error is only a warning.
    pub fn open(&mut self) -> Vec<String> {
        self.path = user_file::state_folder().map(|folder| folder.join(FILE_NAME));
        self.using(load).unwrap_or_default()
    }

    /// Writes the line at once, so that shells can share the file, and a killed shell loses nothing.
    pub fn append(&mut self, line: &str) {
        if is_kept(line) {
            self.using(|path| open(path)?.write_all(format!("{line}\n").as_bytes()));
        }
    }

    fn using<T>(&mut self, work: impl FnOnce(&Path) -> io::Result<T>) -> Option<T> {
        let path = self.path.as_deref()?;
        let result = work(path).inspect_err(|error| {
            eprintln!("warning: the history is not saved in {}: {error}", user_file::shown(path));
        });
        if result.is_err() {
            self.path = None;
        }
        result.ok()
    }
}

fn open(path: &Path) -> io::Result<File> {
    if let Some(folder) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    }
    let file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
    // Not for a link to /dev/null, with which people turn histories off.
    let metadata = file.metadata()?;
    if metadata.is_file() && metadata.permissions().mode() & 0o077 != 0 {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

fn load(path: &Path) -> io::Result<Vec<String>> {
    let mut bytes = Vec::new();
    let mut file = open(path)?;
    let start = file.metadata()?.len().saturating_sub(READ_BYTES_MAX);
    file.seek(SeekFrom::Start(start))?;
    file.take(READ_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let whole = text.lines().skip(usize::from(start > 0));
    let all: Vec<&str> = whole.filter(|line| is_kept(line)).collect();
    let last = &all[all.len().saturating_sub(LINES_MAX)..];
    if all.len() > 2 * LINES_MAX || start > 0 {
        files::write(path, (last.join("\n") + "\n").as_bytes(), Access::Owner)
            .map_err(io::Error::other)?;
    }
    Ok(last.iter().map_to_vec(|&line| line.to_owned()))
}

fn is_kept(line: &str) -> bool {
    let has_control = line.contains(|character| character != '\t' && is_control(character));
    if line.starts_with(' ') || line.len() > LINE_BYTES_MAX || has_control {
        return false;
    }
    // As in scheme://user:password@host.
    let has_login = line.split("://").skip(1).any(|rest| {
        rest.split(' ')
            .next()
            .and_then(|url| url.split_once('@'))
            .is_some_and(|it| it.0.contains(':'))
    });
    let line = line.to_ascii_lowercase();
    !has_login && !SECRET_MARKS.iter().any(|mark| line.contains(mark))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_may_have_a_secret_are_not_kept() {
        for line in [
            " PUT k hidden",
            "PUT db/Password x",
            "PUT k rdb_0123456789abc",
            r#"PUT k {"api_key":"x"}"#,
            "PUT dsn postgres://me:x@db/app",
            "PUT k \x1b[2J",
        ] {
            assert!(!is_kept(line), "{line}");
        }
        for line in ["PUT mail a@example.com", "login --user alice", "PUT k https://a.example:1/b"]
        {
            assert!(is_kept(line), "{line}");
        }
    }

    #[test]
    fn the_file_is_private_and_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE_NAME);
        let mode = || std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        std::fs::write(&path, "GET first\n").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        assert_eq!((load(&path).unwrap(), mode()), (vec!["GET first".to_owned()], 0o600));
        let mut history = HistoryFile { path: Some(path.clone()) };
        (1..=2 * LINES_MAX).for_each(|number| history.append(&format!("GET {number}")));
        let lines = load(&path).unwrap();
        assert_eq!((lines.len(), lines[0].as_str()), (LINES_MAX, "GET 1001"));
        assert_eq!(
            (std::fs::read_to_string(&path).unwrap().lines().count(), mode()),
            (LINES_MAX, 0o600)
        );
    }
}
