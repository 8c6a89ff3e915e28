//! Placement's leader is far from its quorum, and then cut off with one gateway. It must serve without a round trip, and its
//! successor must wait for as long as it goes on serving: an election may be forced at any moment, so the time that
//! this one takes does not count.

use super::conclude;
use super::setup::{self, timed};
use crate::cluster::Role;
use crate::leaders::{self, Group};
use crate::plan::Shape;
use anyhow::{Context as _, Result, ensure};
use futures::future::join;
use rangedb_client::{Client, TransactionOptions};
use rangedb_sim_world::network::{self, Barrier};
use rangedb_sim_world::now;
use rangedb_types::distance::ROUND_TRIP_MAX;
use std::time::Duration;
use tokio::time::sleep;

/// The clocks of the successors are beyond the oracle's window, so that they wait only for the lease.
const CLOCK_LEAD_MS: i64 = 4_000;
const PHASE: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(20);

pub async fn run() -> Result<()> {
    let mut plan = setup::plan();
    plan.shape = Shape { members: 3, nodes: 1, gateways: 2, replicas: 1 };
    plan.workloads.clear();
    let cluster = setup::start(&plan).await?;
    let leader = leaders::latest(Group::Placement).context("placement has no leader")?;
    let members = cluster.servers_of(Role::Member);
    let followers = || members.iter().map(|it| it.machine).filter(|it| *it != leader);
    for follower in followers() {
        follower.set_wall_offset_ms(CLOCK_LEAD_MS);
        // Only answers are delayed, so all rounds that begin before the cut succeed.
        network::set_delay(follower, leader, ROUND_TRIP_MAX);
    }
    let [stays, leaves] = [0, 1].map(|gateway| cluster.client_of(gateway));
    served_at(&stays).await;
    let longest = served_at(&stays).await.windows(2).map(|it| it[1].saturating_sub(it[0])).max();
    ensure!(
        longest.is_some_and(|it| it < ROUND_TRIP_MAX / 4),
        "timestamps are up to {longest:?} apart"
    );

    let (gateways, cut_at) = (cluster.servers_of(Role::Gateway), now());
    network::set_barrier(gateways[1].machine, leader, Some(Barrier::Reject));
    for follower in followers() {
        network::cut(leader, follower);
        network::set_barrier(gateways[0].machine, follower, Some(Barrier::Reject));
    }
    let (old, new) = join(served_at(&stays), served_at(&leaves)).await;
    let election = leaders::since(cut_at).into_iter().find(|it| it.group == Group::Placement);
    let elected_at = election.context("no successor")?.at;
    let lease = old.last().context("no timestamp under the lease")?.saturating_sub(cut_at);
    let wait = new.first().context("no timestamp of the successor")?.saturating_sub(elected_at);
    let summary = format!("the leader serves for {lease:.0?}, and its successor waits {wait:.0?}");
    ensure!(lease < wait, summary);
    conclude(&[], summary)
}

/// Asks for timestamps for one [`PHASE`]. Returns the times of the answers.
async fn served_at(client: &Client) -> Vec<Duration> {
    let (end, mut times) = (now() + PHASE, Vec::new());
    while now() < end {
        if timed(client.begin(TransactionOptions::default())).await.is_ok() {
            times.push(now());
        }
        sleep(PAUSE).await;
    }
    times
}
