//! Runs the command that prints the master keys.
//!
//! Invariants: its time and output are limited; a command that exceeds either is killed with all its children; what it
//! has printed counts only if it has succeeded.

#![expect(clippy::disallowed_methods, reason = "it waits in real time for another program")]

use super::settings::printable;
use crate::settings::Period;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use std::io::{self, Read};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// Of the last line of its errors, which the message quotes.
const QUOTED_CHARS_MAX: usize = 200;
/// How long the errors may follow the exit. A daemon that the command has started may keep the pipe open.
const ERRORS_TIMEOUT: Duration = Duration::from_secs(1);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the output. The error continues "the key command …".
pub(super) fn run(command: &str, timeout: Period) -> Result<Vec<u8>, String> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|error| {
            format!("cannot be started: {error}; without /bin/sh, use --encryption-key-file")
        })?;
    let errors = child.stderr.take().map(|pipe| read_in_thread(pipe, true));
    match finish(&mut child, timeout) {
        Ok((status, output)) if status.success() => Ok(output),
        Ok((status, _)) => {
            let errors = errors.and_then(|it| it.recv_timeout(ERRORS_TIMEOUT).ok());
            Err(format!("failed ({status}){}", last_line(&errors.unwrap_or_default())))
        }
        Err(why) => {
            // The child has not been waited for, so its id still names its group. The errors say that it has ended.
            let _ = killpg(Pid::from_raw(child.id().cast_signed()), Signal::SIGKILL);
            let _ = child.wait();
            Err(why)
        }
    }
}

fn finish(child: &mut Child, timeout: Period) -> Result<(ExitStatus, Vec<u8>), String> {
    let begun = Instant::now();
    let late = || format!("did not end within {timeout} (encryption.key_command_timeout)");
    let output = read_in_thread(child.stdout.take().expect("it is piped"), false);
    let output = output.recv_timeout(timeout.get()).map_err(|_| late())?;
    if output.len() > OUTPUT_BYTES_MAX {
        return Err(format!("printed more than {} KiB", OUTPUT_BYTES_MAX >> 10));
    }
    while begun.elapsed() < timeout.get() {
        match child.try_wait() {
            Ok(Some(status)) => return Ok((status, output)),
            Ok(None) => std::thread::sleep(EXIT_POLL_INTERVAL),
            Err(error) => return Err(format!("cannot be waited for: {error}")),
        }
    }
    Err(late())
}

/// Sends the content, of at most one byte more than the limit. With `drains`, the rest is read and dropped, so that
/// the command does not block. The thread ends with the pipe.
fn read_in_thread(mut pipe: impl Read + Send + 'static, drains: bool) -> Receiver<Vec<u8>> {
    let (sender, receiver) = channel();
    // If the thread does not start or the read fails, the receiver gets nothing, which is a failure of the command.
    let _ = rangedb_host::spawn_thread("key-command", move || {
        let mut content = Vec::new();
        if pipe.by_ref().take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut content).is_ok() {
            let _ = sender.send(content);
        }
        if drains {
            let _ = io::copy(&mut pipe, &mut io::sink());
        }
    });
    receiver
}

fn last_line(errors: &[u8]) -> String {
    let errors = String::from_utf8_lossy(errors);
    let line = errors.lines().map(str::trim).rfind(|line| !line.is_empty());
    line.map_or_else(String::new, |line| {
        format!(": {}", printable(line).chars().take(QUOTED_CHARS_MAX).collect::<String>())
    })
}
