//! The real programs as a release with the next feature level, for tests of upgrades. The first argument names the
//! program.
//!
//! SIGUSR1 simulates a faulty release, which writes with its newest level before that is active.

use anyhow::{Context as _, Result, bail};
use rangedb_host::SystemClock;
use rangedb_raft_log::EngineLog;
use rangedb_service::server;
use rangedb_tests::flags;
use rangedb_types::{ClusterLevels, FeatureGate, FeatureLevel, SupportedLevels};
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

/// The next release reads the formats of this one, and can write formats that this one cannot read.
const NEXT: FeatureLevel = SupportedLevels::THIS_RELEASE.max.next();
const SUPPORTED: SupportedLevels = SupportedLevels { max: NEXT, ..SupportedLevels::THIS_RELEASE };

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let program = arguments.next().context("the first argument names the program")?;
    let arguments: Vec<String> = arguments.collect();
    match program.as_str() {
        "rangedb-placement" => server::main(Ok(flags::settings(&arguments)?), placement),
        "rangedb-storage-node" => server::main(Ok(flags::settings(&arguments)?), storage_node),
        "rangedb-gateway" => server::main(Ok(flags::settings(&arguments)?), gateway),
        other => bail!("unknown program {other}"),
    }
}

fn write_too_early_on_signal(levels: FeatureGate) {
    let mut signals = signal(SignalKind::user_defined1()).expect("SIGUSR1 may be handled");
    tokio::spawn(async move {
        while signals.recv().await.is_some() {
            levels.raise(ClusterLevels { target: NEXT, active: NEXT });
        }
    });
}

async fn placement(
    settings: rangedb_placement::Settings,
) -> Result<rangedb_placement::Server, rangedb_placement::StartError> {
    let wall = Arc::new(SystemClock::new());
    let started = rangedb_placement::start_at(settings, wall, SUPPORTED).await;
    started.inspect(|server| write_too_early_on_signal(server.levels()))
}

async fn storage_node(
    settings: rangedb_storage_node::Settings,
) -> Result<rangedb_storage_node::Server, rangedb_storage_node::StartError> {
    let open_log: rangedb_storage_node::OpenLog = Box::new(EngineLog::open_shared);
    let started = rangedb_storage_node::start_at(settings, SUPPORTED, open_log).await;
    started.inspect(|server| write_too_early_on_signal(server.levels()))
}

async fn gateway(
    settings: rangedb_gateway::Settings,
) -> Result<rangedb_gateway::Server, rangedb_gateway::StartError> {
    rangedb_gateway::start_at(settings, SUPPORTED).await
}
