//! A command in a process group of its own, so that a signal also reaches its children.
//!
//! Invariant: the group does not outlive this process. A watchdog kills it if this process is killed.

use crate::support::exit::Failure;
use crate::support::signals;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream, SelectAll};
use nix::sys::signal::{SigSet, Signal, killpg};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpgrp, tcgetpgrp, tcsetpgrp};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

/// The time between SIGTERM and SIGKILL. It is short, because a lost lock may have its next holder already.
const GRACE: Duration = Duration::from_secs(2);
/// No signal reports that a group is empty, or that this process has come to the foreground.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Reads the id of the group, and then waits for the end of its input, which is the end of this process.
const WATCHDOG: &str = r#"read group || exit; read _; kill -s KILL -- "-$group""#;

/// How the first process of a job has ended.
pub enum Outcome {
    Exited(u8),
    Signaled(Signal),
}

/// Dropping it kills the group.
pub struct Job {
    /// Also the id of the first process.
    group: Pid,
    watchdog: Child,
    signals: SelectAll<BoxStream<'static, Signal>>,
}

impl Job {
    pub fn start(command: &mut Command) -> Result<Self, Failure> {
        let signals = catch_signals()?;
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", WATCHDOG]).env_clear().stdout(Stdio::null()).stderr(Stdio::null());
        let watchdog = spawn_group(shell.stdin(Stdio::piped())).map_err(|failure| {
            Failure::usage(format!("{}; run `lock` where there is a shell", failure.message))
        })?;
        let group = Pid::from_raw(spawn_group(command)?.id().cast_signed());
        let mut job = Self { group, watchdog, signals };
        let input = job.watchdog.stdin.as_mut().expect("its input is a pipe");
        writeln!(input, "{group}")
            .map_err(|error| Failure::other(format!("cannot supervise the command: {error}")))?;
        Ok(job)
    }

    /// Waits for the end of the first process. Meanwhile it passes signals on, and the terminal if the job needs it.
    pub async fn wait(&mut self) -> io::Result<Outcome> {
        let mut needs_terminal = false;
        loop {
            match waitpid(self.group, Some(WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED))? {
                WaitStatus::Exited(_, code) => {
                    return Ok(Outcome::Exited(u8::try_from(code).unwrap_or(u8::MAX)));
                }
                WaitStatus::Signaled(_, signal, _) => return Ok(Outcome::Signaled(signal)),
                WaitStatus::Stopped(_, Signal::SIGTTIN | Signal::SIGTTOU) => needs_terminal = true,
                // After Ctrl-Z the job would keep the terminal and the lock, and no shell could continue it.
                WaitStatus::Stopped(_, Signal::SIGTSTP) => self.send(Signal::SIGCONT),
                _ => {}
            }
            if needs_terminal && pass_terminal(getpgrp(), self.group).unwrap_or(false) {
                needs_terminal = false;
                self.send(Signal::SIGCONT);
            }
            let caught = tokio::select! {
                caught = self.signals.next() => caught,
                () = sleep(POLL_INTERVAL), if needs_terminal => None,
            };
            match caught {
                None | Some(Signal::SIGCHLD | Signal::SIGTSTP | Signal::SIGTTIN) => {}
                Some(signal) => self.send(signal),
            }
        }
    }

    /// Ends the processes that are left.
    pub async fn terminate(self) {
        self.send(Signal::SIGTERM);
        let deadline = Instant::now() + GRACE;
        while killpg(self.group, None).is_ok() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            // The first process stays in the group until it is reaped. This fails if it has been.
            let _ = waitpid(self.group, Some(WaitPidFlag::WNOHANG));
        }
    }

    fn send(&self, signal: Signal) {
        // A stopped process handles a signal only when it continues. The group may be empty.
        let _ = killpg(self.group, signal).and_then(|()| killpg(self.group, Signal::SIGCONT));
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.send(Signal::SIGKILL);
        // The watchdog and the terminal may be gone.
        let _ = self.watchdog.kill().and_then(|()| self.watchdog.wait());
        let _ = pass_terminal(self.group, getpgrp());
    }
}

fn spawn_group(command: &mut Command) -> Result<Child, Failure> {
    command.process_group(0).spawn().map_err(|error| {
        Failure::usage(format!("cannot run {}: {error}", command.get_program().display()))
    })
}

/// SIGTSTP and SIGTTIN are among them because they would stop the renewals of the lock, but not the job.
fn catch_signals() -> io::Result<SelectAll<BoxStream<'static, Signal>>> {
    use Signal::{SIGCHLD, SIGTSTP, SIGTTIN, SIGUSR1, SIGUSR2};
    let others = [SIGCHLD, SIGTSTP, SIGTTIN, SIGUSR1, SIGUSR2];
    let mut all = SelectAll::new();
    let mut kinds = signals::fatal();
    kinds.extend_from_slice(&others.map(|it| SignalKind::from_raw(it as i32)));
    for kind in kinds {
        let (name, mut caught) = (Signal::try_from(kind.as_raw_value())?, signal(kind)?);
        all.push(stream::poll_fn(move |task| caught.poll_recv(task)).map(move |()| name).boxed());
    }
    Ok(all)
}

/// Makes `to` the foreground group of the terminal. Returns false, and does nothing, unless `from` is.
fn pass_terminal(from: Pid, to: Pid) -> io::Result<bool> {
    let terminal = File::open("/dev/tty")?;
    if tcgetpgrp(&terminal)? != from {
        return Ok(false);
    }
    // In the background the change would stop this process.
    let mut blocked = SigSet::empty();
    blocked.add(Signal::SIGTTOU);
    blocked.thread_block()?;
    tcsetpgrp(&terminal, to)?;
    Ok(true)
}
