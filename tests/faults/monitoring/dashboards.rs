//! Checks the dashboards and the rules against the metrics of a running cluster.

use super::LIMIT;
use super::drill::{BUSY_KEY, Drill};
use super::prometheus::{Prometheus, RULES, list};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::{ProcessCluster, admin, wait};
use serde_json::Value;
use std::collections::BTreeSet;

const DASHBOARDS: [&str; 3] = [
    include_str!("../../../deploy/monitoring/dashboards/overview.json"),
    include_str!("../../../deploy/monitoring/dashboards/storage.json"),
    include_str!("../../../deploy/monitoring/dashboards/cluster.json"),
];
const FAMILIES_MIN: usize = 15;

pub async fn check(drill: &Drill, cluster: &mut ProcessCluster) -> Result<()> {
    check_names(&drill.prometheus).await?;
    check_panels(&drill.prometheus, &[]).await?;
    for server in cluster.servers() {
        let page = wait::until("metrics are served", LIMIT, async || {
            server.http_client.send(&server.http, "GET /metrics", &[], b"").await
        });
        let families = String::from_utf8(page.await?.body)?.matches("# TYPE rangedb_").count();
        eprintln!("{}: {families} families of metrics", server.name());
        ensure!(families >= FAMILIES_MIN, "{} has {families} families", server.name());
    }
    check_hot_range(drill).await
}

/// A query may have a result although one of its metrics is missing.
async fn check_names(prometheus: &Prometheus) -> Result<()> {
    let texts = DASHBOARDS.into_iter().chain([RULES]);
    let words = texts.flat_map(|text| text.split(|it: char| !it.is_alphanumeric() && it != '_'));
    let mut missing: BTreeSet<_> = words.filter(|word| word.starts_with("rangedb_")).collect();
    wait::until("every metric exists", LIMIT, async || {
        let names = prometheus.get("label/__name__/values").await?;
        missing.retain(|name| !list(&names).iter().any(|known| known == name));
        ensure!(missing.is_empty(), "{missing:?}");
        Ok(())
    })
    .await
}

/// Checks all panels, except those with metrics whose names begin with one of `absent`.
pub async fn check_panels(prometheus: &Prometheus, absent: &[&str]) -> Result<()> {
    for dashboard in DASHBOARDS {
        let dashboard: Value = serde_json::from_str(dashboard)?;
        ensure!(!list(&dashboard["panels"]).is_empty(), "{dashboard}");
        for panel in list(&dashboard["panels"]) {
            if !absent.iter().any(|name| panel["targets"].to_string().contains(name)) {
                check_panel(prometheus, panel).await.context(panel["title"].to_string())?;
            }
        }
    }
    Ok(())
}

/// Each query must have a result, with the labels that its legend shows.
async fn check_panel(prometheus: &Prometheus, panel: &Value) -> Result<()> {
    ensure!(list(&panel["panels"]).is_empty(), "the panels of a collapsed row are not checked");
    ensure!(panel["type"] == "row" || !list(&panel["targets"]).is_empty(), "it has no query");
    for target in list(&panel["targets"]) {
        let query = target["expr"].as_str().context("no expression")?;
        let query = query.replace("$cluster", "main").replace("$__rate_interval", "1m");
        let series = prometheus.wait_for(&query).await?;
        let legend = target["legendFormat"].as_str().unwrap_or_default();
        for (label, _) in legend.split("{{").filter_map(|part| part.split_once("}}")) {
            ensure!(series[0]["metric"][label].is_string(), "{query} has no label {label}");
        }
    }
    Ok(())
}

async fn check_hot_range(drill: &Drill) -> Result<()> {
    wait::until("the busy range has the first rank on its leader's node", LIMIT, async || {
        let ranges = admin::ranges(&drill.client).await?;
        let busy = ranges.iter().rfind(|range| range.start <= BUSY_KEY).context("no range")?;
        let query = format!(
            "rangedb_node_hot_range_id{{rank='1'}} == {} and rangedb_node_hot_range_write_rate > 0 \
             and on (instance) rangedb_node_id == {}",
            busy.range_id, busy.leader_node_id
        );
        ensure!(!drill.prometheus.query(&query).await?.is_empty(), "{query}");
        Ok(())
    })
    .await
}
