//! The life of a server's process: runtime, logs, signals, start, stop, and the exit code.
//!
//! Invariants: a signal also ends a start that waits; a failure is reported after the server has stopped; a stop that
//! was asked for is no failure, even if it had to abort something, because acknowledged data is on disk; after a
//! signal the process has one deadline, however many servers it runs.

use crate::logging::{self, LogSettings, LoggingError};
use crate::settings::{self, SettingsError};
use crate::{process, process_metrics, shutdown};
use futures::future::LocalBoxFuture;
use rangedb_host::boxed;
use serde::Serialize;
use std::error::Error;
use std::os::unix::process::CommandExt as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The settings that every process has.
pub trait ProcessSettings: Default + Serialize {
    fn log(&self) -> &LogSettings;
    /// As for [`process::runtime`].
    fn async_threads(&self) -> usize;
}

/// A server that has started.
pub trait Running {
    /// Resolves with the reason when the server must stop.
    fn failure(&self) -> impl Future<Output = String>;

    /// True if starting the program again removes the failure.
    fn needs_restart(&self) -> bool {
        false
    }

    /// True if the failure is that the server was removed from its cluster, so that every start would fail too.
    fn is_removed(&self) -> bool {
        false
    }

    /// How long the server still accepts calls when it stops.
    fn drain_delay(&self) -> Duration {
        Duration::ZERO
    }

    /// Stops the server within [`shutdown::STOP_LIMIT`] after its drain delay. The error says what had to be aborted.
    fn stop(self) -> impl Future<Output = Result<(), impl Error>>;
}

/// Why a process ends with an error.
#[derive(Debug, thiserror::Error)]
pub enum RunError<E> {
    #[error(transparent)]
    Logging(LoggingError),
    #[error("cannot start threads: {0}")]
    Runtime(std::io::Error),
    #[error(transparent)]
    Start(E),
    #[error("{0}")]
    Failed(String),
    #[error("{0}")]
    Removed(String),
}

/// The `main` of a program that is one server.
pub fn main<S: ProcessSettings, R: Running, E: Error>(
    settings: Result<S, SettingsError>,
    start: impl AsyncFnOnce(S) -> Result<R, E>,
) -> ! {
    process::exit(match settings.map(|settings| run(settings, start)) {
        Ok(Ok(())) => process::EXIT_CODE_DONE,
        Ok(Err(error)) => {
            let code = process::report_failure(&error);
            if matches!(error, RunError::Removed(_)) { process::EXIT_CODE_REMOVED } else { code }
        }
        Err(error) => process::report_failure(&error),
    })
}

/// Starts a server, and stops it after a signal or a failure. Call it once, outside any runtime.
pub fn run<S: ProcessSettings, R: Running, E>(
    settings: S,
    start: impl AsyncFnOnce(S) -> Result<R, E>,
) -> Result<(), RunError<E>> {
    let mut result = Ok(());
    let async_threads = settings.async_threads();
    block_on(async_threads, Box::pin(async { result = serve(settings, start).await }))
        .map_err(RunError::Runtime)?;
    result
}

/// Not generic, so that the runtime is compiled once for all servers.
fn block_on(async_threads: usize, work: LocalBoxFuture<'_, ()>) -> std::io::Result<()> {
    let runtime = process::runtime(async_threads)?;
    rangedb_host::load::start_measuring(process_metrics::set_use)?;
    runtime.block_on(work);
    // A thread that blocks in a system call must not keep the process alive.
    runtime.shutdown_background();
    Ok(())
}

async fn serve<S: ProcessSettings, R: Running, E>(
    settings: S,
    start: impl AsyncFnOnce(S) -> Result<R, E>,
) -> Result<(), RunError<E>> {
    let logging = logging::init_from(settings.log()).map_err(RunError::Logging)?;
    settings::log_unknown_variables::<S>();
    let signals = shutdown::signals();
    let drain_delay = Arc::new(OnceLock::new());
    let (signalled, delay) = (signals.clone(), Arc::clone(&drain_delay));
    tokio::spawn(boxed(async move {
        signalled.cancelled().await;
        shutdown::exit_in_time(delay.get().copied().unwrap_or_default());
    }));
    let Some(started) = signals.run_until_cancelled(start(settings)).await else { return Ok(()) };
    let server = started.map_err(RunError::Start)?;
    if process::IS_SLOW_BUILD {
        tracing::info!("{}", process::SLOW_BUILD_NOTICE);
    }
    drain_delay.get_or_init(|| server.drain_delay());
    let failure = signals.run_until_cancelled(server.failure()).await;
    let (needs_restart, is_removed) = (server.needs_restart(), server.is_removed());
    if let Err(error) = server.stop().await {
        tracing::warn!(%error, "unclean shutdown");
    }
    let Some(mut reason) = failure else { return Ok(()) };
    if needs_restart {
        if signals.is_cancelled() {
            return Ok(());
        }
        tracing::info!(reason, "the process restarts");
        drop(logging);
        reason = format!("{reason} (the restart failed: {})", replace_process());
    }
    if is_removed {
        tracing::info!(reason, "removed from the cluster, exiting");
        return Err(RunError::Removed(reason));
    }
    tracing::error!(reason, "fatal error, exiting");
    Err(RunError::Failed(reason))
}

/// Starts the program again under the same process id, so that no supervisor is needed. Returns only if that fails.
fn replace_process() -> std::io::Error {
    let mut words = std::env::args_os();
    // In the container image the name selects the server, and `current_exe` is `rangedb-cli`.
    let name = words.next().unwrap_or_default();
    match std::env::current_exe() {
        Ok(program) => std::process::Command::new(program).arg0(name).args(words).exec(),
        Err(error) => error,
    }
}
