//! Starts the process of a seed. It gets an empty folder and no environment, so that only the seed decides what it does.

use super::child::{EXIT_CODE_SKIPPED, REPORT_FILE, Report};
use crate::plan::Workload;
use anyhow::{Context as _, Result};
use std::fmt;
use std::io::{PipeWriter, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::unix::pipe;
use tokio::time::timeout;

/// Far more than an unoptimised build needs on a busy machine.
const REAL_TIME_LIMIT: Duration = Duration::from_secs(900);
const FOLDER_PREFIX: &str = "rangedb-sim-";
/// A run has one thread and is short, so `malloc` may keep what is freed, in one heap of huge pages.
const ALLOCATOR_SETTINGS: &str = "glibc.malloc.tcache_count=4096:glibc.malloc.mxfast=0:glibc.malloc.arena_max=1:\
    glibc.malloc.hugetlb=1:glibc.malloc.top_pad=67108864:glibc.malloc.mmap_threshold=33554432";

pub enum Outcome {
    Passed(Report),
    /// The plan lacks [`Launch::only_with`].
    Skipped,
    /// With a line that begins with `FAILED` and the name of the checker.
    Failed(String),
}

/// One run of a seed. It is displayed as the command that repeats it.
pub struct Launch {
    pub seed: u64,
    pub flags: Vec<String>,
    pub only_with: Option<Workload>,
    pub shows_output: bool,
}

impl Launch {
    pub fn new(seed: u64, flags: &[String]) -> Self {
        Self { seed, flags: flags.to_vec(), only_with: None, shows_output: false }
    }

    pub async fn run(&self) -> Result<Outcome> {
        let folder = TempDir::with_prefix_in(FOLDER_PREFIX, "/dev/shm")
            .or_else(|_| TempDir::with_prefix(FOLDER_PREFIX))?;
        let (reader, writer) = std::io::pipe()?;
        let mut child = self.spawn(folder.path(), writer).context("cannot start a child")?;
        let reading = self.read_output(pipe::Receiver::from_owned_fd(reader.into())?);
        let Ok(violation) = timeout(REAL_TIME_LIMIT, reading).await else {
            return Ok(self.failure(format!("FAILED hang after {REAL_TIME_LIMIT:?} of real time")));
        };
        let (violation, status) = (violation?, child.0.wait()?);
        Ok(if status.success() {
            let json = std::fs::read(folder.path().join(REPORT_FILE))?;
            Outcome::Passed(serde_json::from_slice(&json)?)
        } else if status.code() == Some(EXIT_CODE_SKIPPED.into()) {
            Outcome::Skipped
        } else if is_failure(&violation) {
            Outcome::Failed(violation)
        } else {
            self.failure(format!("FAILED process with {status}, after: {violation}"))
        })
    }

    fn spawn(&self, folder: &Path, output: PipeWriter) -> std::io::Result<KilledOnDrop> {
        // This path stays the same program if a build replaces the file during a batch.
        Command::new("/proc/self/exe")
            .args(["child", &self.seed.to_string()])
            .args(&self.flags)
            .args(self.only_with.map(|kind| format!("--only-with={}", <&str>::from(kind))))
            .current_dir(folder)
            .env_clear()
            .envs(std::env::vars_os().filter(|(name, _)| name == "RUST_BACKTRACE"))
            // Backtraces are for panics. Errors are too frequent.
            .env("RUST_LIB_BACKTRACE", "0")
            .env("GLIBC_TUNABLES", ALLOCATOR_SETTINGS)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .map(KilledOnDrop)
    }

    /// Returns the line with the failure, or else the last one.
    async fn read_output(&self, output: pipe::Receiver) -> Result<String> {
        let (mut lines, mut violation) = (BufReader::new(output).lines(), String::new());
        while let Some(line) = lines.next_line().await? {
            if self.shows_output {
                writeln!(std::io::stdout(), "{line}")?;
            }
            if !is_failure(&violation) {
                violation = line;
            }
        }
        Ok(violation)
    }

    /// A failure that the child could not print.
    fn failure(&self, violation: String) -> Outcome {
        if self.shows_output {
            println!("{violation}");
        }
        Outcome::Failed(violation)
    }
}

fn is_failure(line: &str) -> bool {
    line.starts_with("FAILED ")
}

impl fmt::Display for Launch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "make sim SEED={}", self.seed)?;
        if !self.flags.is_empty() {
            write!(formatter, " ARGS=\"{}\"", self.flags.join(" "))?;
        }
        Ok(())
    }
}

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ended = self.0.kill().and_then(|()| self.0.wait());
    }
}
