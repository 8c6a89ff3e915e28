//! Files that the user names.

use crate::support::exit::Failure;
use clap::builder::{OsStringValueParser, PathBufValueParser, TypedValueParser as _};
use clap::{Arg, Command};
use rangedb_cli_formats::printable;
use rangedb_host::blocking;
use std::any::TypeId;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};

/// As in Linux.
const LINKS_MAX: usize = 40;
/// Without that flag, stdin is empty whatever is piped in.
pub const STDIN_HINT: &str = "`docker` and `kubectl` pass it on only with -i";

/// True for `-`, which means stdin or stdout.
pub fn is_standard_stream(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Lets all commands take their paths in the forms of [`meant`].
pub fn with_path_parsers(command: Command) -> Command {
    let parse = |argument: Arg| {
        if argument.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
            argument.value_parser(PathBufValueParser::new().try_map(|path| meant(&path)))
        } else if argument.get_id().as_str().ends_with("certs_dir") {
            // Not a `PathBuf`, because it may be empty.
            let path = OsStringValueParser::new().try_map(|text| meant(Path::new(&text)));
            argument.value_parser(path.map(PathBuf::into_os_string))
        } else {
            argument
        }
    };
    command.mut_args(parse).mut_subcommands(with_path_parsers)
}

/// The path that the user means by `file:///PATH`, or by `~/PATH`, which stays as it is in quotes, after `=` and in our
/// own shell. `%` is no escape, because scripts write `file://$PWD`. A folder that is named `~` or `file:` is meant itself.
pub fn meant(path: &Path) -> Result<PathBuf, String> {
    let mut text = path.as_os_str().as_bytes();
    // A folder cannot be created under a name that ends with `/.`.
    while let Some(shorter) = [&b"/."[..], b"/./"].iter().find_map(|end| text.strip_suffix(*end)) {
        text = &text[..=shorter.len()];
    }
    let path_of = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
    let (first, rest) = text.split_at(text.iter().position(|it| *it == b'/').unwrap_or(text.len()));
    let is_scheme = |name: &[u8]| !name.is_empty() && name.iter().all(u8::is_ascii_alphanumeric);
    match (first.to_ascii_lowercase().as_slice(), rest.strip_prefix(b"//")) {
        _ if path_of(first).exists() => Ok(path_of(text)),
        (b"~", _) => Ok(variable("HOME").map_or_else(
            || path_of(text),
            |home| path_of(&[home.as_os_str().as_bytes(), rest].concat()),
        )),
        (b"file:", None) if !rest.is_empty() => Ok(path_of(rest)),
        (b"file:", Some(local)) => match local.strip_prefix(b"localhost").unwrap_or(local) {
            absolute @ [b'/', ..] => Ok(path_of(absolute)),
            _ if path_of(local).starts_with(".") || path_of(local).starts_with("..") => {
                Ok(path_of(local))
            }
            _ => Err("`file://` must be followed by a path that begins with / or ./".to_owned()),
        },
        ([scheme @ .., b':'], Some(_)) if is_scheme(scheme) => {
            Err("this is a URL, but a file or folder is needed".to_owned())
        }
        _ => Ok(path_of(text)),
    }
}

/// The absolute path without `..`, which leads where it does on this machine. Other symbolic links stay, and the
/// folders need not exist.
pub fn without_parents(path: &Path) -> io::Result<PathBuf> {
    let mut direct = PathBuf::new();
    for part in std::path::absolute(path)?.components() {
        if part != Component::ParentDir {
            direct.push(part);
            continue;
        }
        if direct.is_symlink() {
            direct = direct.canonicalize()?;
        }
        direct.pop();
    }
    Ok(direct)
}

/// The file that a write to this path creates or replaces: not a symbolic link, but what it names.
pub fn written_file(path: &Path) -> io::Result<PathBuf> {
    // The system refuses to follow a link that another user has put into a folder like `/tmp`.
    path.try_exists()?;
    let mut path = std::path::absolute(path)?;
    for _ in 0..LINKS_MAX {
        check_file_name(&path)?;
        let Ok(target) = path.read_link() else { return Ok(path) };
        path.pop();
        path.push(target);
    }
    Err(io::Error::other("there are too many symbolic links"))
}

/// Refuses the path of a folder.
pub fn check_file_name(path: &Path) -> io::Result<()> {
    if path.is_dir() || path.as_os_str().as_bytes().ends_with(b"/") {
        return Err(io::Error::other("this names a folder; add the name of a file"));
    }
    Ok(())
}

/// A path for a message.
pub fn shown(path: &Path) -> String {
    printable(path.as_os_str().as_bytes())
}

pub fn unreadable(path: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::usage(format!("cannot read {}: {why}", shown(path)))
}

/// Opens a file, a pipe or stdin. It blocks until a named pipe has a writer.
pub fn open(path: &Path) -> Result<Box<dyn Read + Send>, Failure> {
    if is_standard_stream(path) {
        return Ok(Box::new(StdinReader::new(io::stdin())));
    }
    let file = File::open(path).map_err(|error| unreadable(path, error))?;
    if file.metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Err(unreadable(path, "it is a directory"));
    }
    if matches!(path.to_str(), Some("/dev/stdin" | "/dev/fd/0")) {
        return Ok(Box::new(StdinReader::new(file)));
    }
    Ok(Box::new(file))
}

/// Fails if stdin is empty: it was probably not passed on, or the program before the pipe has failed.
pub struct StdinReader<R> {
    input: R,
    has_read: bool,
}

impl<R> StdinReader<R> {
    pub const fn new(input: R) -> Self {
        Self { input, has_read: false }
    }
}

impl<R: Read> Read for StdinReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.input.read(buffer)?;
        if !buffer.is_empty() && !std::mem::replace(&mut self.has_read, true) && bytes == 0 {
            return Err(io::Error::other(format!("stdin is empty; {STDIN_HINT}")));
        }
        Ok(bytes)
    }
}

/// True for the names of stdout.
pub fn is_stdout(path: &Path) -> bool {
    matches!(path.to_str(), Some("-" | "/dev/stdout" | "/dev/fd/1"))
}

/// True for names like `/dev/stdin` and `/dev/fd/3`, which mean another file in each process.
pub fn is_descriptor(path: &Path) -> bool {
    let folders = ["/dev/fd", "/proc", "/dev/stdin", "/dev/stdout", "/dev/stderr"];
    is_standard_stream(path) || folders.iter().any(|folder| path.starts_with(folder))
}

/// The folder in which commands keep state between runs; `None` if the user has none.
pub fn state_folder() -> Option<PathBuf> {
    own_folder("XDG_STATE_HOME", ".local/state")
}

/// Our folder in the one that a variable names, or else in the one below the user's home.
pub fn own_folder(name: &str, below_home: &str) -> Option<PathBuf> {
    Some(variable(name).or_else(|| Some(variable("HOME")?.join(below_home)))?.join("rangedb"))
}

fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Runs blocking work on the user's input. A panic fails only the command, so a shell keeps its open transactions.
pub async fn try_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    blocking(work).catch_panic().await.map_err(Failure::other)?
}
