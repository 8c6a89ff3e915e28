//! The signals that end a command.
//!
//! Invariant: a signal that is ignored, as under `nohup`, or that has another handler, stays so.

use nix::fcntl::OFlag;
use nix::sys::termios::{SetArg, Termios, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};
use procfs_core::FromRead as _;
use procfs_core::process::Status;
use rangedb_host::boxed;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use tokio::signal::unix::{SignalKind, signal};

const ENDING: [SignalKind; 4] =
    [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()];
/// Turns bracketed paste off, which the line editor turns on, and ends the line of the prompt.
const RESET: &[u8] = b"\x1b[?2004l\n";

/// The signals that would end this process at once. Without `/proc`, none is known to.
pub fn fatal() -> Vec<SignalKind> {
    let status = Status::from_file("/proc/self/status");
    let taken = status.map_or(u64::MAX, |it| it.sigign | it.sigcgt);
    let mut fatal = ENDING.to_vec();
    fatal.retain(|kind| taken & (1 << (kind.as_raw_value() - 1)) == 0);
    fatal
}

/// From now on, a fatal signal first gives the terminal of stdin its present mode again. Call it before a library
/// changes that mode.
pub fn restore_terminal_at_end() -> io::Result<()> {
    let mode = tcgetattr(io::stdin())?;
    for kind in fatal() {
        let (mut signals, mode) = (signal(kind)?, mode.clone());
        // The task has no owner: a handler cannot be removed, so the signal would be lost after the task had ended.
        tokio::spawn(boxed(async move {
            if signals.recv().await.is_some() {
                // The terminal may be gone.
                let _ = restore(&mode);
                // The parent sees the signal as the cause. This fails only for an unknown signal.
                let _ = signal_hook::low_level::emulate_default_handler(kind.as_raw_value());
            }
        }));
    }
    Ok(())
}

fn restore(mode: &Termios) -> io::Result<()> {
    let terminal = &io::stdin();
    // After Ctrl-Z the terminal belongs to another program, and a change would stop this one.
    let is_in_background = tcgetpgrp(terminal).is_ok_and(|foreground| foreground != getpgrp());
    if is_in_background || tcgetattr(terminal)?.local_flags == mode.local_flags {
        return Ok(());
    }
    tcsetattr(terminal, SetArg::TCSANOW, mode)?;
    // A terminal that takes no output must not keep the process alive.
    let flags = (OFlag::O_NONBLOCK | OFlag::O_NOCTTY).bits();
    File::options().write(true).custom_flags(flags).open("/dev/tty")?.write_all(RESET)
}
