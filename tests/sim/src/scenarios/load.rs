//! Placement by load, from the measurement on the nodes to its effect, on three servers with default settings.

use super::conclude;
use super::setup::{self, until};
use crate::cluster::{Cluster, Server, admin};
use crate::health::doctor;
use crate::leaders::{self, Group};
use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rangedb_client::Client;
use rangedb_client::proto::TransferLeaderRequest;
use rangedb_sim_world::{now, random};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const RANGES: usize = 50;
const LIGHT_PERCENT: u8 = 10;
const PACKED_WITHIN: Duration = Duration::from_secs(60);
const MERGED_WITHIN: Duration = Duration::from_secs(120);
/// Elections take a random time, so several failovers are added up.
const FAILOVERS: usize = 3;
/// Of the failovers with packed leaders to those with spread ones.
const TIME_RATIO_MAX: f64 = 1.25;

/// The leaders of written ranges follow placement's leader, and their loss with it lengthens no failover.
pub async fn packing() -> Result<()> {
    let cluster = start().await?;
    let client = cluster.client();
    setup::set(&client, "range_merge_size", "0B").await?;
    try_join_all((1..RANGES).map(|range| setup::split(&client, key(range)))).await?;
    write_all(&client).await?;
    await_packing(&cluster, now()).await?;
    let (mut packed, mut spread) = (Vec::new(), Vec::new());
    for _ in 0..FAILOVERS {
        let began = now();
        packed.push(fail_over(&cluster).await?);
        await_packing(&cluster, began).await?;
    }
    for _ in 0..FAILOVERS {
        until("the leaders are spread", async || spread_leaders(&client).await).await?;
        spread.push(fail_over(&cluster).await?);
    }
    let ratio = packed.iter().sum::<Duration>().div_duration_f64(spread.iter().sum());
    let summary =
        format!("all ranges take writes after {packed:.2?}, with spread leaders {spread:.2?}");
    ensure!(ratio <= TIME_RATIO_MAX, "{summary}");
    conclude(&[], summary)
}

/// Doctor tells a hot key from a lack of servers.
pub async fn saturation() -> Result<()> {
    let cluster = start().await?;
    let client = cluster.client();
    setup::set(&client, "range_split_requests_per_second", "0").await?;
    cluster.servers().iter().for_each(|server| server.machine.set_busy_percent(95));
    sleep(Duration::from_secs(30)).await;
    for (keys, is_hot) in [(1, true), (RANGES, false)] {
        for _ in 0..if is_hot { 24 } else { 32 } {
            let puts = (0..RANGES).map(|number| client.put(key(number % keys), "v"));
            tokio::join!(try_join_all(puts), sleep(Duration::from_millis(500))).0?;
        }
        let checked = doctor::check(&cluster, &client, doctor::ask_placement(&client).await?).await;
        let found = checked.err().context("doctor finds nothing")?.to_string();
        ensure!(found.contains("one key is the limit") == is_hot, "{keys} keys: {found}");
        ensure!(found.contains("more servers would help") != is_hot, "{keys} keys: {found}");
    }
    conclude(&[], "doctor names the limit".to_owned())
}

/// Saturating gets show where their keys are, get a range on each server, and leave one range when they end.
pub async fn spreading() -> Result<()> {
    let cluster = start().await?;
    let (client, servers) = (cluster.client(), cluster.servers());
    servers.iter().for_each(|server| server.machine.set_busy_percent(95));
    let mut has_shown_keys = false;
    until("each server leads a range", async || {
        try_join_all((0..RANGES).map(|number| client.get(key(number)))).await?;
        let ranges = admin::ranges(&client).await?;
        if let [only] = &ranges[..] {
            has_shown_keys |= only.load_quantiles.iter().any(|it| it.key.starts_with(b"key/"));
        }
        let leaders: BTreeSet<_> = ranges.iter().map(|it| it.leader_node_id).collect();
        ensure!(ranges.len() == 3 && leaders.len() == 3 && !leaders.contains(&0), "{leaders:?}");
        Ok(())
    })
    .await?;
    ensure!(has_shown_keys, "the only range has shown no busy keys");
    servers.iter().for_each(|server| server.machine.set_busy_percent(LIGHT_PERCENT));
    let ended = now();
    until("the ranges merge", async || {
        let count = admin::ranges(&client).await?.len();
        ensure!(count == 1, "{count} ranges");
        Ok(())
    })
    .await?;
    let time = now().saturating_sub(ended);
    ensure!(time <= MERGED_WITHIN, "the ranges merge only after {time:.1?}");
    conclude(&[], format!("one range is left {time:.1?} after the load"))
}

async fn start() -> Result<Cluster> {
    let mut plan = setup::plan();
    (plan.has_whole_servers, plan.has_default_settings) = (true, true);
    plan.workloads.clear();
    let cluster = Cluster::start_all(&plan).await?.remove(0);
    cluster.servers().iter().for_each(|server| server.machine.set_busy_percent(LIGHT_PERCENT));
    Ok(cluster)
}

fn key(range: usize) -> String {
    format!("key/{range:02}")
}

async fn write_all(client: &Client) -> Result<()> {
    try_join_all((0..RANGES).map(|range| client.put(key(range), "v"))).await?;
    Ok(())
}

fn placements_leader(cluster: &Cluster) -> Result<Rc<Server>> {
    let leader = leaders::latest(Group::Placement);
    cluster.servers().into_iter().find(|it| Some(it.machine) == leader).context("no leader")
}

async fn await_packing(cluster: &Cluster, since: Duration) -> Result<()> {
    let ranges = admin::ranges(&cluster.client()).await?;
    until("the leaders are beside placement's", async || {
        let beside = leaders::latest(Group::Placement);
        let packed =
            ranges.iter().filter(|it| leaders::latest(Group::Range(it.range_id)) == beside);
        let count = packed.count();
        ensure!(count == RANGES, "{count} of {} are", ranges.len());
        Ok(())
    })
    .await?;
    let time = now().saturating_sub(since);
    println!("packed after {time:.1?}");
    ensure!(time <= PACKED_WITHIN, "the leaders are packed only after {time:.1?}");
    Ok(())
}

/// Takes one step, and fails unless each node leads every third range.
async fn spread_leaders(client: &Client) -> Result<()> {
    let (nodes, mut moving) = (admin::nodes(client).await?, 0);
    for (range, node) in admin::ranges(client).await?.iter().zip(nodes.iter().cycle()) {
        let (range_id, to_node_id) = (range.range_id, node.node_id);
        if range.leader_node_id != to_node_id {
            let request = TransferLeaderRequest { range_id, to_node_id, dry_run: false };
            client.admin().transfer_leader(request).await?;
            moving += 1;
        }
    }
    ensure!(moving == 0, "{moving} leaders move");
    Ok(())
}

/// Kills the server of placement's leader and restarts it. Returns the time until each range has taken a write.
async fn fail_over(cluster: &Cluster) -> Result<Duration> {
    let (victim, mut others) = (placements_leader(cluster)?, cluster.servers());
    others.retain(|server| server.machine != victim.machine);
    let client = Cluster::client_in_order(&others);
    write_all(&client).await?;
    sleep(random::millis(1_000..=2_000)).await;
    victim.kill();
    let began = now();
    let time = setup::timed(write_all(&client)).await?;
    let [placement, ranges] = [true, false].map(|is_placement| {
        let mut elections = leaders::since(began).into_iter();
        let last = elections.rfind(|it| (it.group == Group::Placement) == is_placement);
        last.map(|it| it.at.saturating_sub(began)).unwrap_or_default()
    });
    println!("placement elects after {placement:.2?}, ranges {ranges:.2?}; writes {time:.2?}");
    victim.start();
    until("all servers are ready", async || cluster.check_ready()).await?;
    Ok(time)
}
