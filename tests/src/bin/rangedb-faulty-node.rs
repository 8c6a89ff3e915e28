//! `rangedb-storage-node` with fault injection: SIGUSR1 delays every sync of the Raft log by [`DELAY`], SIGUSR2
//! ends the delay.
//!
//! Owns: the handling of the two signals. Must not know: the rest of the node, which is unchanged.

use anyhow::Result;
use rangedb_raft_log::fault::{FaultFileSystem, SyncBehaviour};
use rangedb_raft_log::{EngineLog, FatalHook};
use rangedb_service::{process, server};
use rangedb_storage_node::{OpenLog, Server, Settings, StartError, start_with};
use rangedb_tests::flags;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// The delay of each sync while the disk is slow.
const DELAY: Duration = Duration::from_millis(200);

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    server::main(Ok(flags::settings(&arguments)?), start)
}

async fn start(settings: Settings) -> Result<Server, StartError> {
    let disk = FaultFileSystem::new();
    let slow = signal(SignalKind::user_defined1()).expect("SIGUSR1 may be handled");
    let normal = signal(SignalKind::user_defined2()).expect("SIGUSR2 may be handled");
    let _handler = tokio::spawn(handle_signals(disk.clone(), slow, normal));
    let open: OpenLog = Box::new(move |path, settings| {
        let fatal: FatalHook = Arc::new(|reason| process::fatal(reason));
        Ok(Arc::new(EngineLog::open_with(path, settings, Arc::new(disk), fatal)?))
    });
    start_with(settings, open).await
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
