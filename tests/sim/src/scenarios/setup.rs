//! The cluster of a scenario, its links, and the measuring of a call.

use crate::cluster::{Cluster, admin};
use crate::plan::{Overrides, Plan, Shape, Workload};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use rangedb_client::Client;
use rangedb_client::proto::{SetConfigRequest, SplitRangeRequest, split_range_request::At};
use rangedb_sim_world::{Machine, network, now};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

/// How often [`median_duration`] repeats a call.
pub const SAMPLES: usize = 15;
/// A pause between two calls, in which the work that follows the first answer ends.
pub const SETTLING_TIME: Duration = Duration::from_millis(400);
const WAIT_LIMIT: Duration = Duration::from_secs(120);

thread_local! {
    /// Whether the scenario's cluster has the setting of that name.
    pub static LEASE_READS: Cell<bool> = const { Cell::new(false) };
}

/// Three members, three nodes and a gateway with an etcd port, at the newest feature level.
pub fn plan() -> Plan {
    let overrides =
        Overrides { work: vec![Workload::Etcd], no_administrator: true, ..Overrides::default() };
    let mut plan = Plan::choose(&overrides);
    plan.shape = Shape { members: 3, nodes: 3, gateways: 1, replicas: 3 };
    plan.regions = 0;
    plan.lease_reads = LEASE_READS.get();
    plan.limits.raft_retain_entries = 10_000;
    plan.limits.page_bytes = 1 << 20;
    plan
}

/// Starts a cluster whose ranges change only on request.
pub async fn start(plan: &Plan) -> Result<Cluster> {
    let cluster = Cluster::start_all(plan).await?.remove(0);
    let client = cluster.client();
    set(&client, "range_merge_size", "0B").await?;
    set(&client, "range_split_size", "256MiB").await?;
    set(&client, "range_split_requests_per_second", "0").await?;
    Ok(cluster)
}

pub async fn set(client: &Client, name: &'static str, value: &str) -> Result<()> {
    let request = SetConfigRequest { name: name.into(), value: value.into(), expected_version: 0 };
    client.admin().set_config(request).await.context(name).map(drop)
}

pub async fn split(client: &Client, key: impl Into<Bytes>) -> Result<()> {
    let key = key.into();
    until("a split", async || {
        let request = SplitRangeRequest { at: Some(At::AtKey(key.clone())), ..Default::default() };
        let answer = client.admin().split_range(request).await;
        ensure!(admin::ranges(client).await?.iter().any(|it| it.start == key), "{answer:?}");
        Ok(())
    })
    .await
}

/// Repeats an attempt until it succeeds.
pub async fn until<T>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let deadline = now() + WAIT_LIMIT;
    loop {
        match attempt().await {
            Err(_) if now() < deadline => sleep(Duration::from_millis(250)).await,
            result => return result.with_context(|| format!("not in time: {what}")),
        }
    }
}

/// Sets the delay of every link, in each direction.
pub fn delay_links(delay: impl Fn(Machine, Machine) -> Duration) {
    for from in Machine::all() {
        for to in Machine::all().filter(|to| *to != from) {
            network::set_delay(from, to, delay(from, to));
        }
    }
}

/// The duration of a call that succeeds.
pub async fn timed<T, E: Into<anyhow::Error>>(
    call: impl Future<Output = Result<T, E>>,
) -> Result<Duration> {
    let began = now();
    call.await.map(|_| now().saturating_sub(began)).map_err(Into::into)
}

/// The calls follow each other at once. Each gets its number.
pub async fn median_duration(mut call: impl AsyncFnMut(usize) -> Result<()>) -> Result<Duration> {
    let mut durations = Vec::new();
    for number in 0..SAMPLES {
        durations.push(timed(call(number)).await?);
    }
    durations.sort();
    Ok(durations[SAMPLES / 2])
}
