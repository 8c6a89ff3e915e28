//! The test harness: clusters of processes that can be killed or of servers inside one process, a workload that
//! records every acknowledged write, and the checks of these records.
//!
//! It uses the interfaces of administrators and applications (programs, flags, gRPC, HTTP) and the fault injection of
//! the Raft log. Invariants: every wait has a limit; only processes started by a test are killed; a cluster that did
//! not [`finish`](ProcessCluster::finish) keeps its folder and prints unexpected log lines.

#![allow(clippy::disallowed_methods, reason = "tests use the real machine")]

pub mod admin;
pub mod bytes_codec;
pub mod certificates;
pub mod chaos;
pub mod child;
pub mod control_group;
pub mod dev;
pub mod encryption;
pub mod engine_work;
pub mod etcd;
pub mod flags;
pub mod http;
pub mod in_process;
pub mod logs;
pub mod names;
pub mod network;
pub mod ports;
pub mod processes;
pub mod pty;
pub mod queries;
pub mod secured;
pub mod server;
pub mod small_disk;
pub mod speed;
pub mod spread;
pub mod sync_delays;
pub mod usage;
pub mod wait;
pub mod workload;

pub use in_process::InProcessCluster;
pub use processes::{ProcessCluster, ServerProcess, Topology};
pub use rangedb_checkers::watch_history;
pub use workload::Workload;

use anyhow::Context as _;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

/// The number of rounds of a test, or the size of its full run: `RANGEDB_TEST_ROUNDS`, or `default`, which fits
/// continuous integration.
pub fn rounds(default: usize) -> usize {
    let given = std::env::var("RANGEDB_TEST_ROUNDS").ok();
    given.and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// The run time of a test with random faults: `RANGEDB_TEST_SECONDS`, or `default`, which fits continuous
/// integration.
pub fn seconds(default: u64) -> Duration {
    let given = std::env::var("RANGEDB_TEST_SECONDS").ok();
    Duration::from_secs(given.and_then(|text| text.parse().ok()).unwrap_or(default))
}

/// The engine of the storage nodes, unless a test chooses one: `RANGEDB_TEST_ENGINE`, or RocksDB.
pub fn engine() -> String {
    std::env::var("RANGEDB_TEST_ENGINE").unwrap_or_else(|_| "rocksdb".to_owned())
}

/// The folder with the real programs of the previous release: `RANGEDB_PREVIOUS_BIN_DIR`.
pub fn previous_programs() -> anyhow::Result<PathBuf> {
    let folder = std::env::var_os("RANGEDB_PREVIOUS_BIN_DIR")
        .context("RANGEDB_PREVIOUS_BIN_DIR is not set: run `make test-long PART=upgrade`")?;
    let folder = std::path::absolute(folder)?;
    anyhow::ensure!(folder.join("rangedb-cli").is_file(), "{} has no programs", folder.display());
    Ok(folder)
}

/// True for a full-size run.
pub fn full() -> bool {
    std::env::var_os("RANGEDB_TEST_ROUNDS").is_some()
}

/// Reports a part of a test that cannot run on this machine. The runner hides the output of a test that passes, so the
/// line is also appended to the file that `RANGEDB_TEST_SKIPPED` names.
/// With `CI=true` it fails, because everything must run there.
pub fn skip(why: &str) -> anyhow::Result<()> {
    let line = format!("SKIPPED in {}: {why}\n", std::thread::current().name().unwrap_or("a test"));
    anyhow::ensure!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "with CI=true: {line}");
    eprint!("{line}");
    if let Some(path) = std::env::var_os("RANGEDB_TEST_SKIPPED") {
        std::fs::File::options()
            .create(true)
            .append(true)
            .open(path)?
            .write_all(line.as_bytes())?;
    }
    Ok(())
}

/// Returns a seed and prints it, so that a failure can be replayed with `RANGEDB_TEST_SEED`.
pub fn seed() -> u64 {
    let given = std::env::var("RANGEDB_TEST_SEED").ok().and_then(|text| text.parse().ok());
    let seed = given.unwrap_or_else(rand::random);
    eprintln!("seed: RANGEDB_TEST_SEED={seed}");
    seed
}

/// A path in the manual whose commands the tests run: today's, or the released one in `RANGEDB_TEST_MANUAL`.
pub fn in_manual(path: &str) -> std::path::PathBuf {
    let today = || concat!(env!("CARGO_MANIFEST_DIR"), "/..").into();
    std::path::Path::new(&std::env::var_os("RANGEDB_TEST_MANUAL").unwrap_or_else(today)).join(path)
}
