//! A process started by a test: its log and its exit.

use crate::wait;
use anyhow::{Context as _, Result, bail, ensure};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

/// Limit for a program that should refuse to start.
pub const REFUSAL_LIMIT: Duration = Duration::from_secs(30);

/// Returns the path of a program of this workspace, from the build of the test. An absolute path names
/// a program elsewhere. Fails if the program was not built.
pub fn program(name: &str) -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let build = test.ancestors().find(|it| it.ends_with("build"));
    let path = build.context("a test lies below `build`")?.with_file_name(name);
    ensure!(
        path.is_file(),
        "{} is missing: build every target first, as `make test` does (cargo build --workspace)",
        path.display()
    );
    Ok(path)
}

/// Log filter of the started processes, such as `info,rangedb_gateway=debug`, for debugging a test.
const LOG_FILTER: &str = "RANGEDB_TEST_LOG";

/// A running process. Dropping this kills it.
pub struct Child {
    process: std::process::Child,
    name: String,
}

impl Child {
    /// Starts a program; its output is appended to `log`.
    pub fn spawn(program_name: &str, arguments: &[String], log: &Path) -> Result<Self> {
        Self::spawn_in(program_name, arguments, &[], None, log)
    }

    /// As [`Self::spawn`], with RangeDB environment variables (those of the test are never inherited) and a limit
    /// on open files that the process cannot raise.
    pub fn spawn_in(
        program_name: &str,
        arguments: &[String],
        environment: &[(String, String)],
        open_files_max: Option<u32>,
        log: &Path,
    ) -> Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        // An ignored signal stays ignored after exec: a write beyond the limit of `limit_file_size` fails as on a
        // full disk, and does not end the process.
        let limit = open_files_max.map_or(String::new(), |files| format!("ulimit -n {files};"));
        let mut command = clean_command("sh");
        if let Some(filter) = std::env::var_os(LOG_FILTER) {
            command.env("RANGEDB_LOG__FILTER", filter);
        }
        command.envs(environment.iter().map(|(name, value)| (name, value)));
        let process = command
            .args(["-c", &format!("trap '' XFSZ; {limit} exec \"$0\" \"$@\"")])
            .arg(program(program_name)?)
            .args(arguments)
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| program_name.to_owned())?;
        Ok(Self { process, name: program_name.to_owned() })
    }

    /// Starts a prepared command.
    pub fn start(command: &mut Command, name: &str) -> Result<Self> {
        let process = command.spawn().with_context(|| name.to_owned())?;
        Ok(Self { process, name: name.to_owned() })
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) -> Result<()> {
        self.process.kill()?;
        self.process.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        self.signal("-TERM")?;
        self.wait_for_exit(limit).await
    }

    /// Sends a signal to this process only.
    pub fn signal(&self, signal: &str) -> Result<()> {
        let id = self.process.id().to_string();
        let sent = Command::new("kill").args([signal, &id]).status()?;
        ensure!(sent.success(), "kill {signal} {id} failed");
        Ok(())
    }

    /// Simulates a full disk: writes beyond this file size fail. `None` removes the limit.
    pub fn limit_file_size(&self, size_bytes_max: Option<u64>) -> Result<()> {
        let size = size_bytes_max.map_or("unlimited".to_owned(), |size| size.to_string());
        let id = self.process.id().to_string();
        let arguments = ["--pid", &id, &format!("--fsize={size}:unlimited")];
        let set = Command::new("prlimit").args(arguments).status()?;
        ensure!(set.success(), "prlimit {arguments:?} failed");
        Ok(())
    }

    /// Waits for the exit.
    pub async fn wait_for_exit(&mut self, limit: Duration) -> Result<ExitStatus> {
        let what = format!("{} exits", self.name);
        let process = &mut self.process;
        wait::until(&what, limit, async || process.try_wait()?.context("it still runs")).await
    }

    /// Fails if the process has exited.
    pub fn is_running(&mut self) -> Result<()> {
        match self.process.try_wait()? {
            None => Ok(()),
            Some(status) => bail!("{} exited: {status}", self.name),
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // It may have exited by itself.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A command for a program of this workspace, without the RangeDB environment variables of the test.
pub fn command(program_name: &str, arguments: &[String]) -> Result<Command> {
    let mut command = clean_command(program(program_name)?);
    command.args(arguments);
    Ok(command)
}

pub(crate) fn clean_command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    // The environment of the caller must not change the settings of a test.
    for (name, _) in std::env::vars_os().filter(|(name, _)| is_setting(name)) {
        command.env_remove(name);
    }
    command
}

fn is_setting(name: &std::ffi::OsStr) -> bool {
    name.to_str().is_some_and(|name| name.starts_with("RANGEDB_") || name.starts_with("OTEL_"))
}

/// The result of a program that has exited.
#[derive(Debug)]
pub struct Output {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

/// Runs a program until it exits.
pub async fn run(program_name: &str, arguments: &[String], limit: Duration) -> Result<Output> {
    run_command(command(program_name, arguments)?, program_name, limit).await
}

/// As [`run`], with a folder for the state that the program keeps between calls.
pub async fn run_with_state(
    program_name: &str,
    arguments: &[String],
    state: &Path,
    limit: Duration,
) -> Result<Output> {
    let mut command = command(program_name, arguments)?;
    command.env("XDG_STATE_HOME", state);
    run_command(command, program_name, limit).await
}

/// As [`run`], with these bytes in a pipe as stdin.
pub async fn run_with_input(
    program_name: &str,
    arguments: &[String],
    input: &[u8],
    limit: Duration,
) -> Result<Output> {
    let (reader, mut writer) = std::io::pipe()?;
    let mut command = command(program_name, arguments)?;
    command.stdin(reader);
    let input = input.to_vec();
    // The program may exit before it has read everything. The write then fails, and the thread ends.
    std::thread::spawn(move || std::io::Write::write_all(&mut writer, &input));
    run_command(command, program_name, limit).await
}

/// As [`run_with_state`], in a shell session of its own.
pub async fn run_in_new_session(
    program_name: &str,
    arguments: &[String],
    state: &Path,
    limit: Duration,
) -> Result<Output> {
    let mut command = clean_command("setsid");
    command.arg("--wait").arg(program(program_name)?).args(arguments);
    command.env("XDG_STATE_HOME", state);
    run_command(command, program_name, limit).await
}

/// Runs a program of the system, such as `curl`, until it exits. `None` if it is not installed.
pub async fn run_installed(
    name: &str,
    arguments: &[&str],
    limit: Duration,
) -> Result<Option<Output>> {
    let mut command = clean_command(name);
    if command.arg("--version").stdout(Stdio::null()).status().is_err() {
        return Ok(None);
    }
    let mut command = clean_command(name);
    command.args(arguments);
    run_command(command, name, limit).await.map(Some)
}

async fn run_command(mut command: Command, name: &str, limit: Duration) -> Result<Output> {
    let folder = tempfile::tempdir()?;
    let (out, err) = (folder.path().join("out"), folder.path().join("err"));
    command.stdout(File::create(&out)?).stderr(File::create(&err)?);
    let mut child = Child::start(&mut command, name)?;
    let status = child.wait_for_exit(limit).await;
    let stderr = std::fs::read_to_string(err)?;
    let code = status.with_context(|| format!("{command:?} printed: {stderr}"))?.code();
    Ok(Output { code, stdout: std::fs::read_to_string(out)?, stderr })
}

/// Runs a server that must refuse to start: it exits with a non-zero code, does not panic, and its last line on
/// stderr has the program's name and the problem. Returns that line.
pub async fn expect_refusal(program_name: &str, arguments: &[String]) -> Result<String> {
    let output = run(program_name, arguments, REFUSAL_LIMIT).await?;
    refusal(program_name, &output)
}

/// As [`expect_refusal`], but bound by the permissions of files, which root may ignore.
pub async fn expect_refusal_without_root(
    program_name: &str,
    arguments: &[String],
) -> Result<String> {
    use std::os::unix::fs::MetadataExt as _;
    if std::fs::metadata("/proc/self")?.uid() != 0 {
        return expect_refusal(program_name, arguments).await;
    }
    // Not as another user: the program and its libraries may be in the home folder of root.
    let mut command = clean_command("setpriv");
    command.args(["--bounding-set=-dac_override", "--inh-caps=-dac_override"]);
    command.arg(program(program_name)?).args(arguments);
    refusal(program_name, &run_command(command, program_name, REFUSAL_LIMIT).await?)
}

fn refusal(program_name: &str, output: &Output) -> Result<String> {
    ensure!(output.code.is_some_and(|code| code != 0), "it should have refused: {output:?}");
    ensure!(!output.stderr.contains("panicked"), "it panicked: {}", output.stderr);
    ensure!(output.stdout.is_empty(), "output on stdout: {}", output.stdout);
    let prefix = format!("{program_name}: ");
    let mut lines = output.stderr.lines().filter(|line| line.starts_with(&prefix));
    let line = lines.next_back().with_context(|| format!("no error line: {}", output.stderr))?;
    Ok(line.to_owned())
}
