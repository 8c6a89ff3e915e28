//! The Rust client passes the scenarios that all clients share (`tests/ecosystem/scenarios/README.md`).

mod file;
mod proxy;
mod runner;

use anyhow::{Result, anyhow, ensure};
use file::{Scenario, Step};
use futures::future::join_all;
use proxy::Proxy;
use rangedb_client::Client;
use rangedb_tests::InProcessCluster;
use runner::Runner;
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::timeout;

/// Limit for one run of a scenario while all others run, on a busy machine.
const LIMIT: Duration = Duration::from_secs(90);
const CALL_LIMIT: Duration = Duration::from_secs(30);
/// Of a scenario whose calls did not happen to share a request.
const RUNS_MAX: usize = 30;
/// Read when the test runs, so that a new scenario needs no build.
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/ecosystem/scenarios/scenarios.json");

#[tokio::test(flavor = "multi_thread")]
async fn the_rust_client_passes_the_scenarios() -> Result<()> {
    let mut scenarios: Vec<Scenario> = serde_json::from_slice(&std::fs::read(FILE)?)?;
    scenarios.retain(|scenario| !scenario.except.contains_key("rust"));
    let (lossy, plain): (Vec<_>, Vec<_>) = scenarios.into_iter().partition(|it| it.lossy);
    ensure!(!lossy.is_empty() && !plain.is_empty(), "there are no scenarios");
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?.with_timeout(CALL_LIMIT);
    let writer = cluster.client().await?.with_timeout(CALL_LIMIT);
    let runs = plain.iter().enumerate().map(|(number, scenario)| {
        let prefix = format!("scenario-{number}/");
        run_scenario(Runner::new(client.clone(), writer.clone(), prefix, None), &scenario.steps)
    });
    let mut outcomes = join_all(runs).await;
    let proxy = RefCell::new(Proxy::start(&cluster.endpoints()[0])?);
    for (number, scenario) in lossy.iter().enumerate() {
        outcomes.push(run_with_losses(&proxy, number, &scenario.steps).await);
    }
    drop(proxy);
    let failures = plain.iter().chain(&lossy).zip(outcomes);
    let failures = failures.filter_map(|(it, end)| Some(format!("{}: {:#}", it.name, end.err()?)));
    let failures: Vec<String> = failures.collect();
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    cluster.finish(&[]).await
}

async fn run_with_losses(proxy: &RefCell<Proxy>, number: usize, steps: &[Step]) -> Result<()> {
    let address = proxy.borrow().address.clone();
    let connect = async || anyhow::Ok(Client::connect([&address]).await?.with_timeout(CALL_LIMIT));
    let mut run = 1;
    loop {
        let prefix = format!("lossy-{number}-{run}/");
        let runner = Runner::new(connect().await?, connect().await?, prefix, Some(proxy));
        match run_scenario(runner, steps).await {
            Err(error) if run < RUNS_MAX && error.to_string().contains("not shared:") => run += 1,
            ended => return ended,
        }
    }
}

async fn run_scenario(runner: Runner<'_>, steps: &[Step]) -> Result<()> {
    timeout(LIMIT, runner.run(steps)).await.unwrap_or_else(|_| Err(anyhow!("it did not end")))
}
