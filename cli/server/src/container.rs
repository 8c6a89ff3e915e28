//! What `rangedb-cli` does only in the container image (`docs/start/docker.md`).
//!
//! The image has no shell, so its entry point is a link to `rangedb-cli`. Invariant: a first argument that names a
//! program runs that program, as it does in an image without an entry point.

use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

/// As in `deploy/image-files.sh`.
const ENTRY_POINT: &str = "/usr/bin/rangedb-entrypoint";
/// As in the README.
const ADVICE: &str = "this serves a database without TLS and logins to the host and its containers: \
    docker run -d --name rangedb -v rangedb:/data -p 127.0.0.1:8080-8081:8080-8081 rangedb:local \
    dev --insecure --listen 0.0.0.0:8081 --http-listen 0.0.0.0:8080";

/// If this process is the entry point, replaces it with the program that the arguments name, or else with
/// `rangedb-cli`. The first word is this program.
pub fn run_entry_point(words: &[OsString]) -> Result<(), String> {
    let Some((_, arguments)) = words.split_first().filter(|(own, _)| *own == ENTRY_POINT) else {
        return Ok(());
    };
    let (program, arguments) = match arguments {
        [] => return Err(format!("name a command, or --help; {ADVICE}")),
        [first, rest @ ..] if is_program(first) => (first.as_os_str(), rest),
        all => (OsStr::new("rangedb-cli"), all),
    };
    let error = Command::new(program).args(arguments).exec();
    Err(format!("cannot run {}: {error}", program.display()))
}

/// If this process was started under the name of a server, runs that server and exits. `rangedb-cli` contains the
/// servers, so the image has links in their place, which halves its size.
pub fn run_linked_server(words: &[OsString]) {
    match words.first().and_then(|own| Path::new(own).file_name()?.to_str()) {
        Some("rangedb-gateway") => rangedb_gateway::run_program(),
        Some("rangedb-placement") => rangedb_placement::run_program(),
        Some("rangedb-storage-node") => rangedb_storage_node::run_program(),
        _ => {}
    }
}

fn is_program(word: &OsStr) -> bool {
    if word.as_encoded_bytes().contains(&b'/') {
        return Path::new(word).is_file();
    }
    let folders = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&folders).any(|folder| folder.join(word).is_file())
}

/// Only warns, because the host's network and the other containers of a pod do reach such an address.
pub(crate) fn warn_of_loopback(address: &str) {
    let is_loopback = address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|it| it.ip().is_loopback());
    if is_loopback && Path::new(ENTRY_POINT).exists() {
        tracing::warn!(address, "a published port does not reach this address; {}", ADVICE);
    }
}
