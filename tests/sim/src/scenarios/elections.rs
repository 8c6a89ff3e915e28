//! Placement's leader is killed, and the disk of one survivor stalls during the election. A run sweeps the moment of the
//! stall, for each survivor. Before that it aims some stalls at the survivor that campaigns first.

use super::{conclude, setup};
use crate::cluster::{Cluster, Role};
use crate::leaders::{self, Group};
use crate::plan::Shape;
use crate::triggers;
use anyhow::{Context as _, Result};
use rangedb_client::{Client, TransactionOptions};
use rangedb_sim_world::now;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// After the kill. Members campaign after 1 to 1.5 s without a leader.
const MOMENTS_MS: std::ops::RangeInclusive<u64> = 250..=1750;
/// Between the write by which a member measures its disk and its campaign, which then takes the disk for fast.
const AIMED_MOMENT: Duration = Duration::from_millis(800);
const AIMED_STALLS: usize = 8;
const USUAL_SYNC: Duration = Duration::from_millis(440);
/// From the end of the stall until placement hands out a timestamp.
const LIMIT: Duration = Duration::from_secs(5);
/// Members take a disk for slow for up to 10 s.
const REST: Duration = Duration::from_secs(11);

#[derive(Clone, Copy, clap::Args)]
pub struct Sweep {
    /// For elections: for how long the syncs of the survivor are slow
    #[arg(long, default_value = "2000", requires = "scenario")]
    stall_ms: u64,
    /// For elections: the distance between two moments at which a stall begins
    #[arg(long, default_value = "100", requires = "scenario")]
    step_ms: std::num::NonZeroUsize,
}

#[derive(Clone, Copy, Debug)]
struct Stall {
    /// `None`: the first candidate.
    survivor: Option<usize>,
    moment: Duration,
    length: Duration,
    sync_time: Duration,
}

pub async fn run(sweep: Sweep, sync_time: Option<Duration>) -> Result<()> {
    let mut plan = setup::plan();
    plan.shape = Shape { members: 3, nodes: 1, gateways: 1, replicas: 1 };
    plan.workloads.clear();
    let cluster = setup::start(&plan).await?;
    let client = cluster.client().with_timeout(Duration::from_millis(500));
    let (length, sync_time) =
        (Duration::from_millis(sweep.stall_ms), sync_time.unwrap_or(USUAL_SYNC));
    let (mut count, mut longest) = (0, Duration::ZERO);
    let moments = MOMENTS_MS.step_by(sweep.step_ms.get()).map(Duration::from_millis);
    let swept = moments.flat_map(|moment| [(Some(0), moment), (Some(1), moment)]);
    for (survivor, moment) in [(None, AIMED_MOMENT); AIMED_STALLS].into_iter().chain(swept) {
        let stall = Stall { survivor, moment, length, sync_time };
        let time =
            fail_over(&cluster, &client, stall).await.with_context(|| format!("{stall:?}"))?;
        (count, longest) = (count + 1, longest.max(time));
    }
    conclude(&[], format!("{count} elections; a leader at most {longest:.1?} after the stall"))
}

/// Returns the time from the end of the stall until placement serves.
async fn fail_over(cluster: &Cluster, client: &Client, stall: Stall) -> Result<Duration> {
    let mut members = cluster.servers_of(Role::Member);
    let leader =
        members.iter().position(|it| Some(it.machine) == leaders::latest(Group::Placement));
    let leader = members.remove(leader.context("placement has no leader")?);
    leader.kill();
    sleep(stall.moment).await;
    let stalled = stall.survivor.map_or(&members[..], |at| &members[at..=at]);
    stalled.iter().for_each(|member| member.disk().set_sync_time(Some(stall.sync_time)));
    let end = sleep(stall.length);
    if stall.survivor.is_none()
        && let Ok(candidate) =
            timeout(stall.length, triggers::next_line("starting an election")).await
    {
        let others = members.iter().filter(|member| Some(member.machine) != candidate);
        others.for_each(|member| member.disk().set_sync_time(None));
    }
    end.await;
    members.iter().for_each(|member| member.disk().set_sync_time(None));
    let ended = now();
    let begin = async || Ok(client.begin(TransactionOptions::default()).await.map(drop)?);
    timeout(LIMIT, setup::until("a timestamp", begin)).await.context("no leader in time")??;
    let time = now().saturating_sub(ended);
    leader.start();
    sleep(REST).await;
    Ok(time)
}
