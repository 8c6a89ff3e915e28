//! Many writers on a cluster that becomes slow: nodes lower their credit, and the gateway refuses calls only while
//! they pile up.

use super::setup::{self, delay_links};
use crate::counters;
use anyhow::{Result, ensure};
use futures::future::{try_join_all, try_join3};
use rangedb_client::{Client, Error};
use rangedb_sim_world::now;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

const WRITERS: usize = 600;
/// However late their answers become, a gateway refuses none of so many calls (`docs/internals/overload.md`).
const NEVER_REFUSED_WRITERS: usize = 512;
/// A gateway runs so many late writes at a time, and fewer only while that makes them faster.
const OPEN_WRITES_MIN: f64 = 256.0;
/// Of the rate of that many writers. Refused callers pause, and the last ones finish alone.
const SERVED_SHARE_MIN: f64 = 0.75;
const REFUSED: &str = "rangedb_gateway_refused_total";

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let client = cluster.client();
    delay_links(|_, _| Duration::from_millis(4));
    write(&client, "before", 16, 20).await?;
    delay_links(|_, _| Duration::from_millis(45));
    let overloaded = write(&client, "slow", NEVER_REFUSED_WRITERS, 5).await?;
    let reductions = counters::metric("rangedb_node_credit_reductions_total");
    ensure!(reductions > 0, "the delay was not noticed");
    // The links stay slow, as those to a distant region.
    write(&client, "few", 16, 8).await?;
    sleep(Duration::from_secs(3)).await;
    let unlimited = write(&client, "distant", WRITERS, 4).await?;
    ensure!(counters::metric(REFUSED) == 0, "calls are refused without a queue");
    let promised = unlimited * OPEN_WRITES_MIN / WRITERS as f64 * SERVED_SHARE_MIN;
    println!("puts a second: {overloaded:.0} under overload, {unlimited:.0} without a limit");
    ensure!(overloaded >= promised, "fewer than {promised:.0} puts a second were served");
    stall(&client).await
}

/// Further writers arrive when the first ones have had no answer for over half a second.
async fn stall(client: &Client) -> Result<()> {
    delay_links(|_, _| Duration::from_millis(4));
    write(client, "near", 16, 20).await?;
    delay_links(|_, _| Duration::from_millis(200));
    let further = async {
        sleep(Duration::from_millis(600)).await;
        write(client, "further", 100, 1).await
    };
    let mend = async {
        sleep(Duration::from_millis(900)).await;
        delay_links(|_, _| Duration::from_millis(4));
        anyhow::Ok(())
    };
    try_join3(write(client, "stalled", WRITERS, 1), further, mend).await?;
    let refused = counters::metric(REFUSED);
    ensure!(refused > 0, "the stall was not noticed");
    sleep(Duration::from_secs(3)).await;
    write(client, "after", WRITERS, 1).await?;
    ensure!(counters::metric(REFUSED) == refused, "calls are refused after the stall");
    Ok(())
}

/// Each put must be served, or be refused without an effect. Returns the puts that were served in a second.
async fn write(client: &Client, prefix: &str, writers: usize, puts: usize) -> Result<f64> {
    let (began, served) = (now(), Cell::new(0.0));
    let writers = (0..writers).map(async |writer| {
        for number in 0..puts {
            let key = format!("{prefix}/{writer}/{number}");
            match client.put(key.clone(), "value").await {
                Ok(_) => served.update(|count| count + 1.0),
                Err(Error::Overloaded { .. }) => ensure!(client.get(key).await?.is_none()),
                Err(error) => return Err(error.into()),
            }
        }
        anyhow::Ok(())
    });
    try_join_all(writers).await?;
    Ok(served.get() / now().saturating_sub(began).as_secs_f64())
}
