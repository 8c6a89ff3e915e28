//! Bursts of more writers than a gateway admits, on disks that are too slow for them. The other workloads and the faults
//! go on meanwhile. Every put must be applied if it was acknowledged, and never if it was refused.

use super::answers::outcome;
use super::chain::scan;
use crate::cluster::Role;
use crate::context::RunContext;
use crate::excuses::Cause;
use crate::{journal, pace};
use anyhow::{Result, ensure};
use futures::future::try_join_all;
use rangedb_checkers::watch_history::Outcome;
use rangedb_client::{Error, RangeQuery};
use rangedb_sim_world::{now, random};
use std::collections::BTreeMap;
use tokio::time::sleep;

const PREFIX: &str = "overload/";

pub async fn run(context: &'static RunContext) -> Result<()> {
    context.cluster().offer_split_key(format!("{PREFIX}2"));
    sleep(context.plan.share_of_fault_time(5..=70)).await;
    let (mut puts, client) = (burst(context).await?, context.cluster().client_of(0));
    let put = async || {
        let key = format!("{PREFIX}calm/{}", puts.len());
        let written = outcome(client.put(key.clone(), "value").await)?;
        puts.push((key, written));
        Ok(())
    };
    context.call_calmly(put).await?;
    let read = async || Ok(scan(&client, RangeQuery::prefix(PREFIX)).await?);
    let entries = context.eventually("the burst is read", read).await?;
    let stored: BTreeMap<_, _> = entries.into_iter().map(|it| (it.key, it.version.0)).collect();
    for (key, outcome) in puts {
        let found =
            stored.get(key.as_bytes()).copied().map_or(Outcome::Refused, Outcome::Committed);
        ensure!(
            [found, Outcome::Unknown].contains(&outcome),
            "{key} was {outcome:?}, but is {found:?}"
        );
        journal::checked(matches!(outcome, Outcome::Committed(_)).into());
    }
    Ok(())
}

async fn burst(context: &RunContext) -> Result<Vec<(String, Outcome)>> {
    let (_fault, nodes) = (Cause::Fault.begin(), context.cluster().servers_of(Role::Node));
    let (writers, end) = (random::number(400..=700), now() + random::millis(800..=1500));
    let client = context.cluster().client_of(0).with_timeout(pace::timeout(400..=2000));
    journal::announce(format_args!("overload: {writers} writers"));
    nodes.iter().for_each(|node| node.disk().set_slow(Some(random::millis(120..=250))));
    let write = async |writer| {
        let mut puts = Vec::new();
        while now() < end {
            sleep(random::millis(0..=100)).await;
            let key = format!("{PREFIX}{writer}/{}", puts.len());
            let written = client.put(key.clone(), "value").await;
            if let Err(Error::Overloaded { .. }) = written {
                journal::reached("overload: a put is refused");
            }
            puts.push((key, outcome(written)?));
        }
        anyhow::Ok(puts)
    };
    let puts = try_join_all((0..writers).map(&write)).await?;
    nodes.iter().for_each(|node| node.disk().set_slow(None));
    Ok(puts.concat())
}
