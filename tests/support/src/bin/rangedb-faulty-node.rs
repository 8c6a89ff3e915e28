//! `rangedb-storage-node` with fault injection: SIGUSR1 delays every sync of the Raft log by [`DELAY`], SIGUSR2
//! ends the delay, and SIGPWR ends the process and undoes the unsynced writes of the Raft log.
//!
//! [`SLICE_BYTES_VARIABLE`] scales its slices. The rest of the node is unchanged.

use anyhow::Result;
use rangedb_raft_log::fault::{FaultFileSystem, SyncBehaviour, Unsynced};
use rangedb_raft_log::{EngineLog, FatalHook};
use rangedb_service::{process, server};
use rangedb_storage_node::{OpenLog, Server, Settings, StartError, start_with};
use rangedb_tests::flags;
use rangedb_tests::processes::SLICE_BYTES_VARIABLE;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

rangedb_service::use_jemalloc!();

/// The delay of each sync while the disk is slow.
const DELAY: Duration = Duration::from_millis(200);

/// Linux's number of the signal.
const SIGPWR: i32 = 30;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut settings: Settings = flags::settings(&arguments)?;
    if let Ok(bytes) = std::env::var(SLICE_BYTES_VARIABLE) {
        settings.slice_bytes = bytes.parse()?;
    }
    server::main(Ok(settings), start)
}

async fn start(settings: Settings) -> Result<Server, StartError> {
    let disk = FaultFileSystem::new();
    let slow = signal(SignalKind::user_defined1()).expect("SIGUSR1 may be handled");
    let normal = signal(SignalKind::user_defined2()).expect("SIGUSR2 may be handled");
    let _handler = tokio::spawn(handle_signals(disk.clone(), slow, normal));
    let power = signal(SignalKind::from_raw(SIGPWR)).expect("SIGPWR may be handled");
    let _power_handler = tokio::spawn(lose_power(disk.clone(), power));
    let open: OpenLog = Box::new(move |path, settings, marks| {
        let fatal: FatalHook = Arc::new(|reason| process::fatal(reason));
        Ok(Arc::new(EngineLog::open_with(path, settings, Some(marks), Arc::new(disk), fatal)?))
    });
    start_with(settings, open).await
}

async fn lose_power(disk: FaultFileSystem, mut power: tokio::signal::unix::Signal) {
    power.recv().await;
    disk.freeze_without(Unsynced::Lost).expect("the files can be changed");
    process::exit(1);
}

async fn handle_signals(
    disk: FaultFileSystem,
    mut slow: tokio::signal::unix::Signal,
    mut normal: tokio::signal::unix::Signal,
) {
    loop {
        let behaviour = tokio::select! {
            _ = slow.recv() => SyncBehaviour::Slow(DELAY),
            _ = normal.recv() => SyncBehaviour::Normal,
        };
        disk.set_sync(behaviour);
    }
}
