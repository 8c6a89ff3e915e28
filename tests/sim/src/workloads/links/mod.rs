//! Replicates a prefix between the two clusters. Every run begins with a standby. The seed then chooses between a source
//! that goes back in time, switches, and two ways.

mod applications;
mod back_in_time;
mod one_way;
mod side;
mod two_way;

use super::chain::Chain;
use crate::context::RunContext;
use crate::journal;
use anyhow::Result;
use one_way::OneWay;
use rangedb_sim_world::random;
use side::{PREFIX, Side};

pub async fn run(context: &'static RunContext) -> Result<()> {
    let chain = Chain::new(PREFIX, &context.clusters);
    let [shared, own] = [0, 1].map(|index| Side::new(context, &context.clusters[index]));
    if let Err(error) = replicate(&chain, &shared, &own).await {
        journal::fail("links", &[PREFIX.as_bytes()], format_args!("{error:#}"));
    }
    let sides = [&shared, &own];
    context.call_calmly(async || random::pick(&sides).call_once().await).await?;
    tokio::try_join!(shared.remove_link(), own.remove_link())?;
    tokio::try_join!(shared.remove_export(), own.remove_export()).map(drop)
}

/// No other workload runs on the cluster `own`, so only that one may lose writes.
async fn replicate(chain: &Chain, shared: &Side, own: &Side) -> Result<()> {
    if random::one_in(2) {
        return back_in_time::run(&OneWay { chain, source: own, standby: shared }).await;
    }
    let (source, standby) = *random::pick(&[(shared, own), (own, shared)]);
    let mut link = OneWay { chain, source, standby };
    link.start().await?;
    if random::one_in(2) { link.operate().await } else { two_way::run(source, standby).await }
}
