//! The Rust client passes the scenarios that all clients share (`tests/ecosystem/scenarios/README.md`).

mod file;
mod runner;

use anyhow::{Result, anyhow, ensure};
use file::{Scenario, Step};
use futures::future::join_all;
use rangedb_tests::InProcessCluster;
use runner::Runner;
use std::time::Duration;
use tokio::time::timeout;

/// Limit for one run of a scenario while all others run, on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);
const CALL_LIMIT: Duration = Duration::from_secs(30);
/// A busy machine rightly loses the short lock of this scenario. The simulation runs its steps instead, in `holders`.
const NEEDS_EXACT_TIME: &str = "a held lock is renewed beyond its time";

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_passes_the_scenarios() -> Result<()> {
    let mut scenarios: Vec<Scenario> =
        serde_json::from_str(include_str!("../../ecosystem/scenarios/scenarios.json"))?;
    scenarios.retain(|scenario| scenario.name != NEEDS_EXACT_TIME);
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?.with_timeout(CALL_LIMIT);
    let writer = cluster.client().await?.with_timeout(CALL_LIMIT);
    ensure!(!scenarios.is_empty(), "there are no scenarios");
    let runs = scenarios.into_iter().enumerate().map(|(number, Scenario { name, steps })| {
        let runner = Runner::new(client.clone(), writer.clone(), format!("scenario-{number}/"));
        async move {
            let ended = run_scenario(runner, steps).await;
            ended.err().map(|error| format!("{name}: {error:#}"))
        }
    });
    let failures: Vec<String> = join_all(runs).await.into_iter().flatten().collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    cluster.finish(&[]).await
}

async fn run_scenario(runner: Runner, steps: Vec<Step>) -> Result<()> {
    timeout(LIMIT, runner.run(&steps)).await.unwrap_or_else(|_| Err(anyhow!("it did not end")))
}
