//! Faults that last. The core of a cluster is healthy and connected, and must serve while the other servers stay broken.
//!
//! Invariant: the core has a majority of placement and of every range, wherever placement moves the replicas. So it lacks
//! fewer nodes than half of the replication factor.

use super::victims::{names, wait_for_operation};
use crate::cluster::{Claim, Cluster, Role, Server, admin};
use crate::context::HEALING_LIMIT;
use crate::excuses::Cause;
use crate::journal::{self, announce};
use crate::leaders::{self, Group};
use anyhow::{Context as _, Result, bail};
use futures::future::try_join_all;
use rangedb_client::{Client, WriteId};
use rangedb_sim_world::network::{self, Barrier};
use rangedb_sim_world::{Machine, now, random};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The faults last at least this long.
const LENGTH: Duration = Duration::from_secs(30);
/// For one write to every range. The core may still be recovering from the earlier faults, or be restarted for an upgrade.
const ROUND_LIMIT: Duration = Duration::from_secs(30);
const ROUND_INTERVAL: Duration = Duration::from_secs(3);
const ATTEMPT_LIMIT: Duration = Duration::from_secs(6);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Undoes a fault.
type Repair = Box<dyn FnOnce()>;

/// Begins when the other faults have just been undone. The servers that were `faulty` until then are preferred, so that
/// these get no time to recover. Returns when all is healed.
pub async fn run(cluster: &Cluster, faulty: &[Rc<Server>]) -> Result<()> {
    let membership = timeout(HEALING_LIMIT, cluster.membership.lock()).await;
    let _membership = membership.context("a change of the servers does not end")?;
    let outsiders = choose_outsiders(cluster, faulty);
    let mut claims = Vec::new();
    for server in &outsiders {
        claims.push(server.claim().await.expect("no server leaves while the membership is locked"));
    }
    wait_for_operation().await;
    let _active = Cause::Fault.begin();
    let repairs: Vec<_> = claims.into_iter().map(|server| inject(cluster, server)).collect();
    let mut gateways = cluster.servers_of(Role::Gateway);
    gateways.retain(|gateway| outsiders.iter().all(|it| it.machine != gateway.machine));
    let (client, end) = (Cluster::client_in_order(&gateways), now() + LENGTH);
    let mut longest = write_to_every_range(&client).await?;
    while now() < end {
        sleep(ROUND_INTERVAL).await;
        longest = longest.max(write_to_every_range(&client).await?);
    }
    announce(format_args!("end of the lasting faults: writes have waited up to {longest:.1?}"));
    repairs.into_iter().for_each(|repair| repair());
    Ok(())
}

/// At least one server.
fn choose_outsiders(cluster: &Cluster, faulty: &[Rc<Server>]) -> Vec<Rc<Server>> {
    let last_elected = leaders::since(Duration::ZERO).into_iter().map(|it| it.leader);
    let mut preferred: Vec<_> = last_elected.rev().take(3).collect();
    preferred.extend(leaders::latest(Group::Placement));
    preferred.extend(faulty.iter().map(|server| server.machine));
    let mut outsiders = Vec::new();
    for role in [Role::Member, Role::Gateway, Role::Node] {
        let mut servers = cluster.servers_of(role);
        let most = match role {
            Role::Member => (servers.len() - 1) / 2,
            Role::Gateway => usize::from(random::one_in(3) || cluster.replicas < 3),
            _ => {
                usize::from(outsiders.is_empty() || !random::one_in(4)) * (cluster.replicas - 1) / 2
            }
        };
        for _ in 0..most {
            let first = servers.iter().position(|server| preferred.contains(&server.machine));
            let first = first.filter(|_| !random::one_in(4));
            outsiders.push(servers.remove(first.unwrap_or_else(|| random::below(servers.len()))));
        }
    }
    if outsiders[0].role == Role::Whole {
        // It counts for every role.
        outsiders.truncate(1);
    }
    outsiders
}

fn inject(cluster: &Cluster, server: Claim) -> Repair {
    let (machine, disk) = (server.machine, server.disk());
    let kinds = if server.role == Role::Gateway { 8 } else { 12 };
    let (name, repair): (_, Repair) = match random::below(kinds) {
        0 => {
            server.kill();
            ("crash", Box::new(move || server.start()))
        }
        1 => {
            server.power_off();
            ("power-cut", Box::new(move || server.start()))
        }
        2 => {
            machine.pause();
            ("pause", Box::new(move || server.machine.resume()))
        }
        3..8 => return break_links(cluster, machine),
        8 | 9 => {
            disk.set_sync_time(Some(random::millis(100..=4000)));
            ("slow-disk", Box::new(move || server.disk().set_sync_time(None)))
        }
        _ => {
            disk.set_hung(true);
            ("hung-disk", Box::new(move || server.disk().set_hung(false)))
        }
    };
    report(name, machine.name());
    repair
}

/// Breaks the links to all servers, to those of one role, to a single one, or to some.
fn break_links(cluster: &Cluster, outsider: Machine) -> Repair {
    let mut peers = cluster.servers();
    peers.retain(|server| server.machine != outsider);
    let one = Rc::clone(random::pick(&peers));
    match random::below(4) {
        0 => {}
        1 => peers.retain(|server| server.role == one.role),
        2 => peers = vec![one],
        _ => peers.retain(|server| server.machine == one.machine || random::one_in(2)),
    }
    let peers: Vec<_> = peers.iter().map(|server| server.machine).collect();
    let (sign, outwards, inwards) =
        *random::pick(&[("|", true, true), ("->", true, false), ("<-", false, true)]);
    let mut links = Vec::new();
    links.extend(peers.iter().filter(|_| outwards).map(|peer| (outsider, *peer)));
    links.extend(peers.iter().filter(|_| inwards).map(|peer| (*peer, outsider)));
    let (name, barrier) = *random::pick(&[
        ("cut", None),
        ("dropped-calls", Some(Barrier::Drop)),
        ("rejected-calls", Some(Barrier::Reject)),
        ("silent-calls", Some(Barrier::Silent)),
    ]);
    report(name, &format!("{outsider} {sign} {}", names(peers)));
    let set = move |is_broken: bool| {
        for (from, to) in links.iter().copied() {
            match barrier {
                Some(_) => network::set_barrier(from, to, barrier.filter(|_| is_broken)),
                None if is_broken => network::cut(from, to),
                None => network::repair(from, to),
            }
        }
    };
    set(true);
    Box::new(move || set(false))
}

fn report(name: &str, victims: &str) {
    journal::count(journal::FAULTS, 1);
    journal::reached(&format!("lasting fault: {name}"));
    announce(format_args!("lasting {name}: {victims}"));
}

/// Returns how long that took. The keys of most ranges belong to a workload, whose checker would notice a put. So each range
/// fences a write that was never sent, which also needs a timestamp and an entry in its Raft log.
async fn write_to_every_range(client: &Client) -> Result<Duration> {
    let (began, deadline) = (now(), now() + ROUND_LIMIT);
    let put = async || Ok(client.put("progress", "value").await?);
    let seen = repeat("a put", deadline, put).await?;
    let ranges =
        repeat("the list of ranges", deadline, async || admin::ranges(client).await).await?;
    try_join_all(ranges.iter().map(async |range| {
        let key = [&range.start[..], b"\0"].concat();
        let fence = async || Ok(client.commit_status(key.clone(), WriteId::new(seen)).await?);
        repeat(&format!("a write to range {}", range.range_id), deadline, fence).await
    }))
    .await?;
    Ok(now().saturating_sub(began))
}

async fn repeat<T>(
    what: &str,
    deadline: Duration,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    loop {
        match timeout(ATTEMPT_LIMIT, attempt()).await.context("no answer").flatten() {
            Ok(value) => return Ok(value),
            Err(_) if now() < deadline => sleep(RETRY_INTERVAL).await,
            Err(error) => bail!("a connected majority does not serve {what}: {error:#}"),
        }
    }
}
