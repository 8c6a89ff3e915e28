//! Turns shutdown signals into a cancellation, and limits the time that a process has to stop.

use rangedb_host::boxed;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Exit code of a process that received a second signal before it had stopped.
pub const EXIT_CODE_FORCED: u8 = 130;
/// How long all servers of a process together may take to stop, after the gateway's `drain_delay`.
pub const STOP_LIMIT: Duration = Duration::from_secs(9);
/// After this time the process ends, whatever its threads wait for. The time after [`STOP_LIMIT`] is for the last log
/// lines and traces.
const EXIT_LIMIT: Duration = Duration::from_millis(9_700);

/// Returns a token that the first SIGTERM or SIGINT cancels. The second signal ends the process immediately. `main`
/// calls this once, on a tokio runtime; its task runs as long as the process.
///
/// SIGHUP and SIGUSR1, with which tools such as logrotate ask for files to be opened again, have no effect from then
/// on: servers notice replaced files by themselves.
///
/// # Panics
/// If the operating system refuses to install a signal handler.
pub fn signals() -> CancellationToken {
    let mut terminate = signal(SignalKind::terminate()).expect("SIGTERM may be handled");
    let mut interrupt = signal(SignalKind::interrupt()).expect("SIGINT may be handled");
    for kind in [SignalKind::hangup(), SignalKind::user_defined1()] {
        // tokio keeps the handler after its receiver is dropped.
        drop(signal(kind).expect("the signal may be handled"));
    }
    let token = CancellationToken::new();
    let cancelled = token.clone();
    tokio::spawn(boxed(async move {
        let mut next = async || {
            tokio::select! {
                _ = terminate.recv() => "SIGTERM",
                _ = interrupt.recv() => "SIGINT",
            }
        };
        let name = next().await;
        tracing::info!(signal = name, "shutting down; a second signal exits immediately");
        cancelled.cancel();
        let name = next().await;
        tracing::warn!(signal = name, "received a second signal, exiting immediately");
        crate::process::exit(EXIT_CODE_FORCED);
    }));
    token
}

/// Ends the process [`EXIT_LIMIT`] after `drain_delay`, from a thread of its own: a timeout of the runtime interrupts
/// neither a destructor nor a flush that waits for a hung disk.
pub(crate) fn exit_in_time(drain_delay: Duration) {
    let exit = move || {
        rangedb_host::thread::sleep(drain_delay + EXIT_LIMIT);
        signal_hook::low_level::exit(i32::from(crate::process::EXIT_CODE_DONE));
    };
    if let Err(error) = rangedb_host::spawn_thread("exit-deadline", exit) {
        tracing::warn!(%error, "the shutdown has no deadline");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_signal_cancels() {
        let token = signals();
        assert!(!token.is_cancelled());
        let me = std::process::id().to_string();
        let sent = std::process::Command::new("kill").args(["-TERM", &me]).status().unwrap();
        assert!(sent.success());
        tokio::time::timeout(Duration::from_secs(10), token.cancelled()).await.unwrap();
    }
}
