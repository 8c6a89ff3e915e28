//! The Rust client passes the scenarios that all clients share (`tests/scenarios/README.md`).

mod file;
mod runner;

use anyhow::{Result, anyhow, ensure};
use file::Scenario;
use futures::future::join_all;
use rangedb_tests::InProcessCluster;
use runner::Runner;
use std::time::Duration;
use tokio::time::timeout;

/// Limit for one scenario while all others run, on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);
const CALL_LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_passes_the_scenarios() -> Result<()> {
    let scenarios: Vec<Scenario> =
        serde_json::from_str(include_str!("../../scenarios/scenarios.json"))?;
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?.with_timeout(CALL_LIMIT);
    let runs = scenarios.iter().enumerate().map(|(number, scenario)| {
        let runner = Runner::new(client.clone(), format!("scenario-{number}/"));
        async move {
            let ended = timeout(LIMIT, runner.run(&scenario.steps)).await;
            let ended = ended.unwrap_or_else(|_| Err(anyhow!("it did not end")));
            ended.err().map(|error| format!("{}: {error:#}", scenario.name))
        }
    });
    let failures: Vec<String> = join_all(runs).await.into_iter().flatten().collect();
    ensure!(!scenarios.is_empty() && failures.is_empty(), "{}", failures.join("\n"));
    cluster.finish(&[]).await
}
