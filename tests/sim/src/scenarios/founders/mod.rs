//! Servers with one command line found a cluster, by the code of `rangedb-cli server`. The seed chooses the order of their
//! starts, partitions, power cuts and lost folders. They never have two clusters, or two folders for one member.

mod growth;
pub mod restarts;
mod servers;

use super::setup::until;
use crate::cluster::admin;
use crate::journal::{self, announce};
use crate::triggers;
use anyhow::{Result, ensure};
use rangedb_client::proto::RemoveServerRequest;
use rangedb_client::proto::admin_client::AdminClient;
use rangedb_sim_world::{Machine, network, random};
use servers::{FOUNDERS, ServerSet};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The steps of a founding are milliseconds apart, so faults are aimed at the lines that they log.
const STEPS: [&str; 5] = [
    "placement member started",
    "joining as a placement member",
    "joined a cluster",
    "forming the quorum",
    "serving as placement's leader",
];
/// Long enough for connected founders to form a cluster, also after the first has listened for a former one.
const FOUNDING_TIME: Duration = Duration::from_secs(12);

pub async fn run() -> Result<()> {
    let set = ServerSet::new("majority", FOUNDERS);
    set.supervise(lose_first_majority(&set)).await?;
    let set = ServerSet::new("losses", FOUNDERS);
    set.supervise(lose_at_any_moment(&set)).await;
    let set = ServerSet::new("new", FOUNDERS + random::below(2));
    set.supervise(found_and_replace(&set)).await?;
    let set = ServerSet::with_founders("grown", FOUNDERS, 1);
    set.supervise(growth::grow_and_lose_one(&set)).await
}

/// One founder is cut off just as the quorum is formed. The other two serve without it, and then lose their folders.
async fn lose_first_majority(set: &ServerSet) -> Result<()> {
    set.start_all();
    timeout(FOUNDING_TIME, triggers::next_line("forming the quorum")).await?;
    let absent = random::pick(&set.servers[1..]);
    absent.power_off();
    timeout(2 * FOUNDING_TIME, triggers::next_line("serving as placement's leader")).await?;
    sleep(random::millis(0..=2000)).await;
    set.servers.iter().filter(|it| it.name != absent.name).for_each(|it| set.lose_folder(it));
    set.start_all();
    sleep(FOUNDING_TIME).await;
    Ok(())
}

async fn lose_at_any_moment(set: &ServerSet) {
    disturb(set, &[random::below(FOUNDERS), random::below(FOUNDERS)]).await;
    sleep(FOUNDING_TIME).await;
}

/// New founders form a cluster once the faults end. One of them then loses its folder, and returns under new ids.
async fn found_and_replace(set: &ServerSet) -> Result<()> {
    disturb(set, &[]).await;
    until("the founding", async || set.check_ready()).await?;
    let client = set.client();
    until("a replicated write", async || {
        admin::check_voters(&client, FOUNDERS).await?;
        Ok(client.put("key", "kept").await?)
    })
    .await?;
    let at = random::below(FOUNDERS);
    let lost = &set.servers[at];
    sleep(Duration::from_secs(2)).await;
    set.lose_folder(lost);
    if random::one_in(2) {
        set.servers.iter().for_each(|server| server.power_off());
    }
    disturb(set, &[at]).await;
    ensure!(!lost.is_ready(), "{} serves before its removal", lost.name);
    let removal = RemoveServerRequest { address: lost.address(), lost: true, dry_run: false };
    until("the replacement", async || {
        // Unlike `Client::admin`, the channel leaves a server that refuses it.
        let mut any_server = AdminClient::new(client.channel());
        let plan = any_server.remove_server(removal.clone()).await?.into_inner();
        ensure!(plan.is_done, "{plan:?}");
        let members = admin::members(&client).await?;
        let voters = members.iter().filter(|it| it.role != "learner" && it.id != at as u64 + 1);
        ensure!(voters.count() == FOUNDERS, "{members:?}");
        ensure!(client.get("key").await?.is_some(), "the key is lost");
        set.check_ready()
    })
    .await
}

/// Starts the servers in any order between faults, in which the `losers` lose their folders. Leaves all running and connected.
async fn disturb(set: &ServerSet, losers: &[usize]) {
    let mut cuts: Vec<(Machine, Machine)> = Vec::new();
    for _ in 0..random::number(3..=12) {
        set.servers.iter().filter(|_| !random::one_in(3)).for_each(|server| server.start());
        let step = triggers::next_line(STEPS[random::below(STEPS.len())]);
        if timeout(random::millis(0..=3000), step).await.is_ok() && random::one_in(2) {
            sleep(random::millis(0..=20)).await;
        }
        let server = random::pick(&set.servers);
        match random::below(6) {
            0 => {
                announce(format_args!("{} loses power", server.name));
                server.power_off();
            }
            1 => {
                let own = server.machine.get();
                let others = set.servers.iter().map(|it| it.machine.get()).filter(|it| *it != own);
                let links = others.flat_map(|other| [(own, other), (other, own)]);
                for (from, to) in links.filter(|_| random::one_in(2)) {
                    announce(format_args!("the link from {from} to {to} is cut"));
                    network::cut(from, to);
                    cuts.push((from, to));
                }
            }
            2 | 3 if !losers.is_empty() => {
                let now = losers.iter().filter(|_| !random::one_in(3));
                now.for_each(|at| set.lose_folder(&set.servers[*at]));
            }
            _ => {
                cuts.drain(..).for_each(|(from, to)| network::repair(from, to));
                continue;
            }
        }
        journal::count(journal::FAULTS, 1);
    }
    cuts.into_iter().for_each(|(from, to)| network::repair(from, to));
    announce("all faults have ended");
    set.start_all();
}
