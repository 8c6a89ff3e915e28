//! Three regions with a member, a node and a gateway each: how often a write crosses regions with and without
//! `leader_region`, and the return of the leaders after an outage.

use super::setup::{self, delay_links, median_duration, until};
use crate::cluster::{Cluster, Role, Server, admin};
use crate::plan::Plan;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_client::Client;
use rangedb_sim_world::{Machine, now};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const REGIONS: u64 = 3;
/// The first keys of the ranges after the first one.
const RANGES: [&str; 6] = ["a/", "b/", "c/", "d/", "e/", "f/"];
/// Round trips between regions.
const NEAR: Duration = Duration::from_millis(30);
const FAR: Duration = Duration::from_millis(80);
/// The delay of a link within a region.
const LOCAL_DELAY: Duration = Duration::from_micros(250);
/// Longer than the oracle's lease and window last without requests.
const PAUSE: Duration = Duration::from_secs(4);
const PUT_INTERVAL: Duration = Duration::from_millis(13);

/// The region of the client. Placement's first leader is in another one.
struct Home {
    cluster: Cluster,
    /// That of each of its servers.
    number: u64,
    client: Client,
}

pub async fn run() -> Result<()> {
    let mut plan = Plan { regions: REGIONS, ..setup::plan() };
    plan.shape.gateways = REGIONS;
    let cluster = setup::start(&plan).await?;
    let number = placement_leader(&cluster.client()).await? % REGIONS + 1;
    let home = Home { client: cluster.client_of(number as usize - 1), cluster, number };
    for start in RANGES {
        setup::split(&home.client, start).await?;
    }
    home.check_overlapping_fetches().await?;
    home.measure_writes("no preference").await?;

    let region = plan.region_of(number).context("the plan has regions")?;
    setup::set(&home.client, "leader_region", &region).await?;
    home.wait_for_leaders().await?;
    for round_trip in [NEAR, FAR] {
        home.check_one_crossing(round_trip).await?;
    }

    home.servers().for_each(|server| server.power_off());
    let elsewhere = home.cluster.client_of(number as usize);
    for key in RANGES {
        until("a write during the outage", async || Ok(elsewhere.put(key, "value").await?)).await?;
    }
    home.servers().for_each(|server| server.start());
    home.wait_for_leaders().await?;
    home.check_one_crossing(FAR).await
}

async fn placement_leader(client: &Client) -> Result<u64> {
    let members = admin::members(client).await?;
    Ok(members.iter().find(|it| it.role == "leader").context("placement has no leader")?.id)
}

fn percentile(durations: &[Duration], percent: usize) -> Duration {
    let mut sorted = durations.to_vec();
    sorted.sort();
    sorted[sorted.len() * percent / 100]
}

impl Home {
    fn servers(&self) -> impl Iterator<Item = Rc<Server>> {
        self.cluster.servers().into_iter().filter(|server| server.number == self.number)
    }

    fn set_distance(&self, round_trip: Duration) {
        let servers = self.cluster.servers();
        let region = |machine: Machine| {
            servers.iter().find(|it| it.machine == machine).map_or(self.number, |it| it.number)
        };
        delay_links(
            |from, to| if region(from) == region(to) { LOCAL_DELAY } else { round_trip / 2 },
        );
    }

    /// Those of [`RANGES`] that the region leads.
    async fn led_ranges(&self) -> Result<Vec<&'static str>> {
        let node = self.servers().find(|it| it.role == Role::Node).context("it has no node")?;
        let node_id = admin::node_id(&self.client, &node).await?;
        let mut led = admin::ranges(&self.client).await?;
        led.retain(|range| range.leader_node_id == node_id);
        Ok(RANGES.into_iter().filter(|start| led.iter().any(|it| it.start == *start)).collect())
    }

    async fn check_leaders(&self) -> Result<()> {
        let (member, ranges) = (placement_leader(&self.client).await?, self.led_ranges().await?);
        ensure!(member == self.number, "member {member} leads placement");
        ensure!(ranges == RANGES, "the region leads only {ranges:?}");
        Ok(())
    }

    async fn wait_for_leaders(&self) -> Result<()> {
        let began = now();
        until("the leaders are in the region", async || self.check_leaders().await).await?;
        println!("the leaders are in the region after {:.0?}", now().saturating_sub(began));
        Ok(())
    }

    /// The durations of puts that begin at a fixed rate, and so at every phase of fetches and leases.
    async fn overlapping_puts(&self, range: &str, count: u32) -> Result<Vec<Duration>> {
        try_join_all((0..count).map(async |number| {
            sleep(PUT_INTERVAL * number).await;
            let began = now();
            self.client.put(format!("{range}put-{number}"), "value").await?;
            Ok(now().saturating_sub(began))
        }))
        .await
    }

    /// With a distant oracle, a put waits for one fetch and for its replication, and not for an earlier fetch.
    async fn check_overlapping_fetches(&self) -> Result<()> {
        let led = async || self.led_ranges().await?.pop().context("it leads no range");
        let range = until("leaders are balanced", led).await?;
        self.overlapping_puts(range, 10).await?;
        self.set_distance(FAR);
        let durations = self.overlapping_puts(range, 200).await?;
        // The node needs several round trips to find that the oracle is distant.
        let [one, several] = [&durations[25..50], &durations[150..]].map(|it| percentile(it, 50));
        println!(
            "distant oracle: put {one:.0?} with one fetch in flight, {several:.0?} with several"
        );
        ensure!(several < FAR.mul_f64(2.3), "a put waits for an earlier fetch");
        Ok(())
    }

    /// Returns the longer one of the medians of puts and of batches over three ranges.
    async fn measure_writes(&self, title: &str) -> Result<Duration> {
        let key =
            |range: usize, number| Bytes::from(format!("{}{number}", RANGES[range % RANGES.len()]));
        let put =
            async |number| Ok(self.client.put(key(number, number), "value").await.map(drop)?);
        let put = median_duration(put).await?;
        let batch = median_duration(async |number| {
            let writes = (0..3).map(|it| (key(number + it, number), Some(Bytes::from("value"))));
            Ok(self.client.batch(writes).await.map(drop)?)
        });
        let batch = batch.await?;
        println!("{title}: put {put:.0?}, batch over three ranges {batch:.0?}");
        Ok(put.max(batch))
    }

    async fn check_one_crossing(&self, round_trip: Duration) -> Result<()> {
        self.set_distance(round_trip);
        let median = self.measure_writes(&format!("preferred, {round_trip:?} apart")).await?;
        sleep(PAUSE).await;
        let durations = self.overlapping_puts(RANGES[0], 50).await?;
        let (first, most) = (durations[0], percentile(&durations, 90));
        println!("  the first put after a pause {first:.0?}, nine of ten within {most:.0?}");
        let once = round_trip..2 * round_trip;
        ensure!([median, first, most].iter().all(|it| once.contains(it)), "not one crossing");
        self.check_leaders().await
    }
}
