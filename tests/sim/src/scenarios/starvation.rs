//! A leader that runs for a fiftieth of the time gives its leadership away, unless the others run no more than it does.

use super::conclude;
use super::setup::{self, until};
use crate::cluster::admin;
use crate::journal::announce;
use crate::leaders::{self, Group};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use rangedb_sim_world::{Machine, now, random};
use std::time::Duration;
use tokio::time::sleep;

/// It is shorter than an election timeout.
const PAUSE: Duration = Duration::from_millis(400);
const RUNNING_TIME: Duration = Duration::from_millis(2);
/// About twice the time after which a starved leader of placement hands over.
const OBSERVED_TIME: Duration = Duration::from_secs(20);

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let client = cluster.client();
    let range_id = admin::ranges(&client).await?.first().context("no range")?.range_id;
    let groups = [Group::Placement, Group::Range(range_id)];
    let mut first = Vec::new();
    for group in groups {
        first.push(leaders::latest(group).with_context(|| format!("{group} has no leader"))?);
    }

    announce("the leaders pause once, and then all machines are starved alike");
    let began = now();
    first.iter().for_each(|machine| machine.pause());
    sleep(PAUSE).await;
    first.iter().for_each(|machine| machine.resume());
    sleep(OBSERVED_TIME / 2).await;
    let all: Vec<_> = cluster.servers().iter().map(|server| server.machine).collect();
    starve_during(&all, sleep(OBSERVED_TIME)).await;
    sleep(OBSERVED_TIME / 2).await;
    let elections = leaders::since(began);
    ensure!(elections.is_empty(), "leaders have changed without a gain: {elections:?}");

    announce("only the leaders are starved");
    let began = now();
    let have_moved = async || {
        for (group, machine) in groups.into_iter().zip(&first) {
            ensure!(leaders::latest(group) != Some(*machine), "{machine} still leads {group}");
        }
        Ok(())
    };
    let observe = async {
        until("others lead", have_moved).await?;
        client.put(Bytes::from("key"), Bytes::from("value")).await?;
        sleep(OBSERVED_TIME / 2).await;
        anyhow::Ok(())
    };
    starve_during(&first, observe).await?;
    let elections = leaders::since(began);
    let returns = elections.iter().filter(|it| first.contains(&it.leader));
    let findings: Vec<_> = returns.map(|it| format!("{} leads again", it.leader)).collect();
    let times: Vec<_> =
        elections.iter().map(|it| (it.group, it.at.saturating_sub(began))).collect();
    conclude(&findings, format!("new leaders after {times:.1?}"))
}

/// Stops and continues each machine in a cycle of its own while `work` runs.
async fn starve_during<T>(machines: &[Machine], work: impl Future<Output = T>) -> T {
    let cycles = join_all(machines.iter().copied().map(starve));
    let result = tokio::select! {
        result = work => result,
        _ = cycles => unreachable!("the cycles do not end"),
    };
    machines.iter().for_each(|machine| machine.resume());
    result
}

/// Never returns.
async fn starve(machine: Machine) {
    loop {
        machine.pause();
        sleep(random::millis(88..=108)).await;
        machine.resume();
        sleep(RUNNING_TIME).await;
    }
}
