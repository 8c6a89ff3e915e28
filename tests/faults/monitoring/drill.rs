//! Checks alerts against a cluster under light load. Invariant: a drill passes only if each of its alerts was first
//! quiet and then fired.

use super::LIMIT;
use super::prometheus::{Prometheus, list};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::{ProcessCluster, ServerProcess, wait};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio_util::task::AbortOnDropHandle;

/// The names of all alerts begin with this; tests leave it out.
pub const PREFIX: &str = "RangeDB";
/// The key that the load writes and reads.
pub const BUSY_KEY: &str = "m/busy";
/// Shorter than the windows of the rules, so that each window has finished calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Drill {
    pub prometheus: Prometheus,
    pub client: Client,
    quiet: BTreeSet<&'static str>,
    fired: BTreeSet<&'static str>,
    began: Instant,
    /// The HTTP addresses of placement.
    members: Vec<String>,
    _load: AbortOnDropHandle<()>,
}

impl Drill {
    pub async fn start(cluster: &ProcessCluster) -> Result<Self> {
        let (began, prometheus) = (Instant::now(), Prometheus::start(cluster)?);
        cluster.wait_until_replicated().await?;
        let client = cluster.client().await?.with_timeout(LIMIT);
        let _load = load(&client);
        prometheus.wait_until_scraped().await?;
        let (quiet, fired) = Default::default();
        let members = cluster.placement.iter().map(|member| member.http.clone()).collect();
        Ok(Self { prometheus, client, quiet, fired, began, members, _load })
    }

    /// Waits until none of these alerts is pending or firing.
    pub async fn expect_quiet(&mut self, names: &[&'static str]) -> Result<()> {
        wait::until(&format!("{names:?} are quiet"), LIMIT, async || {
            let mut active = self.active().await?;
            active.retain(|alert| names.contains(&name_of(alert)));
            ensure!(active.is_empty(), "{}", Value::from(active));
            Ok(())
        })
        .await?;
        self.quiet.extend(names);
        Ok(())
    }

    /// Waits until an alert fires, for this process if one is given.
    pub async fn expect_firing(
        &mut self,
        name: &'static str,
        process: Option<&ServerProcess>,
    ) -> Result<()> {
        ensure!(self.quiet.remove(name), "{name} was not checked to be quiet before its fault");
        let is_wanted = |alert: &&Value| {
            name_of(alert) == name
                && alert["state"] == "firing"
                && process.is_none_or(|process| alert["labels"]["instance"] == process.http)
        };
        let alert = wait::until(&format!("{name} fires"), LIMIT, async || {
            let active = self.active().await?;
            active.iter().find(is_wanted).cloned().with_context(|| Value::from(active).to_string())
        })
        .await?;
        let summary = alert["annotations"]["summary"].as_str().context("no summary")?;
        eprintln!("{:.1?} {name}: {summary}", self.began.elapsed());
        ensure!(!summary.contains('<'), "the template of the summary is wrong: {alert}");
        ensure!(alert["labels"]["cluster"] == "main", "it does not name its cluster: {alert}");
        self.fired.insert(name);
        Ok(())
    }

    /// Checks that exactly these alerts were seen firing.
    pub async fn finish(self, names: &[&str]) -> Result<()> {
        ensure!(self.fired == names.iter().copied().collect(), "{:?} fired", self.fired);
        wait::until("the rules work", LIMIT, async || self.prometheus.check_rules().await).await
    }

    async fn active(&self) -> Result<Vec<Value>> {
        let mut alerts = list(&self.prometheus.get("alerts").await?["alerts"]).to_vec();
        // Placement reports the whole disk of the machine, which the test does not control.
        alerts.retain(|it| {
            let is_member = self.members.iter().any(|member| it["labels"]["instance"] == *member);
            !(name_of(it).starts_with("Disk") && is_member)
        });
        Ok(alerts)
    }
}

fn name_of(alert: &Value) -> &str {
    alert["labels"]["alertname"].as_str().unwrap_or_default().trim_start_matches(PREFIX)
}

/// One application that writes and reads until the result is dropped.
pub fn load(client: &Client) -> AbortOnDropHandle<()> {
    let client = client.with_timeout(CALL_TIMEOUT);
    AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            // Faults make calls fail.
            let _failed = tokio::join!(client.put(BUSY_KEY, "v"), client.get(BUSY_KEY));
            wait::pause().await;
        }
    }))
}
