//! Injects the faults of a schedule into a cluster of processes.

use super::fault::{Counts, Fault};
use super::ranges::change;
use super::schedule::{Direction, Event, FaultTarget, Schedule, Sizes};
use crate::network::{Link, Network};
use crate::processes::{Process, ServerProcess};
use crate::{ProcessCluster, admin, wait};
use anyhow::{Context as _, Result, ensure};
use rangedb_client::{Client, Error, Isolation, TransactionOptions};
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Every gateway serves every range again this soon after the last fault, on a busy machine.
pub const RECOVERY_LIMIT: Duration = Duration::from_secs(20);

/// Timeout of one call in the check of the recovery.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);

/// Injects all kinds of faults for a time, then waits until the cluster has recovered. It must have been started by
/// [`ProcessCluster::start_with_faults`]. Ranges are split at `keys`, and those that contain them are changed.
///
/// Fails if a process exits by itself or does not restart, if a kind of fault occurs too rarely, or if the cluster does
/// not recover.
pub async fn inject(
    cluster: &mut ProcessCluster,
    seed: u64,
    length: Duration,
    keys: &[String],
) -> Result<()> {
    let sizes = Sizes {
        placement: cluster.placement.len(),
        nodes: cluster.nodes.len(),
        gateways: cluster.gateways.len(),
    };
    let schedule = Schedule::new(seed, length, sizes);
    print(&schedule, length);
    let (network, mut clients) = (cluster.network()?, Vec::new());
    for number in 0..cluster.gateways.len() {
        clients.push(cluster.client_of(number).await?);
    }
    let [nodes, placement, gateways, ranges] = &schedule.groups[..] else {
        unreachable!("there are four groups")
    };
    let run = Run { started: Instant::now(), length, network };
    let (of_nodes, of_placement, of_gateways, of_ranges) = tokio::try_join!(
        run.processes(&mut cluster.nodes, nodes),
        run.processes(&mut cluster.placement, placement),
        run.processes(&mut cluster.gateways, gateways),
        run.ranges(&clients, ranges, keys),
    )?;
    let healed = Instant::now();
    let counts = of_nodes.join(&of_placement).join(&of_gateways).join(&of_ranges);
    println!("in {:.0} s of faults there were:", run.started.elapsed().as_secs_f64());
    for kind in Fault::GROUPS.into_iter().flatten() {
        println!("{:6} {kind:?}", counts.of(*kind));
    }
    wait_until_recovered(cluster).await?;
    println!("recovered {:?} after the last fault", healed.elapsed());
    // Includes nodes that lead no range.
    cluster.wait_until_ready().await?;
    let rare = counts.too_few(length);
    ensure!(rare.is_empty(), "these faults occurred too rarely: {rare:?}");
    Ok(())
}

fn print(schedule: &Schedule, length: Duration) {
    eprintln!("RANGEDB_TEST_SECONDS={}, and these faults:", length.as_secs());
    let mut events: Vec<&Event> = schedule.groups.iter().flatten().collect();
    events.sort_by_key(|event| event.at);
    for event in events {
        eprintln!("{event}");
    }
}

/// Waits until every gateway commits a transaction that locks a key in every range and writes none. Fails after
/// [`RECOVERY_LIMIT`].
pub async fn wait_until_recovered(cluster: &ProcessCluster) -> Result<()> {
    // At the same time, so that the limit is that of one transaction whatever the number of gateways.
    let waits = cluster.gateways.iter().enumerate().map(|(number, gateway)| async move {
        let what = format!("{} serves every range again", gateway.name());
        wait::until(&what, RECOVERY_LIMIT, async || {
            let locked = lock_one_key_each(cluster, number).await;
            // The last attempt may be cancelled, which hides its error.
            locked.inspect_err(|error| eprintln!("waiting: {what}: {error:#}"))
        })
        .await
    });
    futures::future::try_join_all(waits).await.map(drop)
}

async fn lock_one_key_each(cluster: &ProcessCluster, gateway: usize) -> Result<()> {
    let client = cluster.client_of(gateway).await.context("no connection")?;
    let client = client.with_timeout(ATTEMPT_TIMEOUT);
    let ranges = timeout(ATTEMPT_TIMEOUT, admin::ranges(&client)).await;
    let ranges = ranges.context("the ranges are not listed")??;
    // Neither a workload nor another gateway uses these keys.
    let suffix = [0, u8::try_from(gateway)?];
    let keys: Vec<_> = ranges.iter().map(|range| [&range.start[..], &suffix].concat()).collect();
    let options =
        TransactionOptions { isolation: Isolation::Snapshot, ..TransactionOptions::default() };
    let committed = client.transact(options, |txn| {
        keys.iter().for_each(|key| txn.check(key.clone()));
        async { Ok::<_, Error>(()) }
    });
    committed.await.with_context(|| format!("no transaction over {} ranges", keys.len()))
}

struct Run {
    started: Instant,
    length: Duration,
    network: Network,
}

impl Run {
    /// Waits until an event is due, and logs when it really begins.
    async fn begin(&self, event: &Event) {
        wait::let_run(event.at.saturating_sub(self.started.elapsed())).await;
        eprintln!("now {:6.1} s, {event}", self.started.elapsed().as_secs_f64());
    }

    /// False for a fault that is late: after the end of the run only kinds that have not occurred yet are injected.
    fn has_time(&self, event: &Event, counts: &Counts) -> bool {
        self.started.elapsed() < self.length || counts.of(event.fault) == 0
    }

    /// Faults of one kind of processes and of their links.
    async fn processes(&self, servers: &mut [ServerProcess], events: &[Event]) -> Result<Counts> {
        let mut counts = Counts::default();
        for event in events {
            if !self.has_time(event, &counts) {
                continue;
            }
            self.begin(event).await;
            match &event.target {
                FaultTarget::Processes(targets) => inject_into(servers, event, targets).await?,
                FaultTarget::Links { of, with, direction } => {
                    let _cut = self.network.cut(links(*of, with, *direction));
                    wait::let_run(event.length).await;
                }
                FaultTarget::Key(_) => unreachable!("ranges have a group of their own"),
            }
            counts.add(event.fault);
        }
        Ok(counts)
    }

    async fn ranges(
        &self,
        clients: &[Client],
        events: &[Event],
        keys: &[String],
    ) -> Result<Counts> {
        let mut counts = Counts::default();
        for event in events {
            if !self.has_time(event, &counts) {
                continue;
            }
            self.begin(event).await;
            let FaultTarget::Key(number) = event.target else {
                unreachable!("processes have groups of their own")
            };
            match change(clients, event.fault, number, keys).await {
                Ok(()) => counts.add(event.fault),
                Err(refused) => eprintln!("{:?} was not possible: {refused:#}", event.fault),
            }
        }
        Ok(counts)
    }
}

fn links(of: Process, with: &[Process], direction: Direction) -> Vec<Link> {
    let mut links = Vec::new();
    for other in with {
        if direction != Direction::In {
            links.push((of, *other));
        }
        if direction != Direction::Out {
            links.push((*other, of));
        }
    }
    links
}

async fn inject_into(
    servers: &mut [ServerProcess],
    event: &Event,
    targets: &[Process],
) -> Result<()> {
    let mut affected: Vec<&mut ServerProcess> =
        servers.iter_mut().filter(|server| targets.contains(&server.process())).collect();
    ensure!(affected.len() == targets.len(), "there is no {targets:?}");
    let (begins, ends) = match event.fault {
        Fault::SlowDisk => ("-USR1", "-USR2"),
        Fault::KillNode | Fault::KillPlacement | Fault::KillGateway => {
            for server in &mut affected {
                server.child()?.is_running()?;
                server.kill()?;
            }
            wait::let_run(event.length).await;
            for server in affected {
                server.start()?;
                // It needs placement and other nodes, whose faults go on meanwhile.
                if server.wait_until_ready().await.is_err() {
                    server.wait_until_ready().await.with_context(|| event.to_string())?;
                }
            }
            return Ok(());
        }
        _ => ("-STOP", "-CONT"),
    };
    for server in &mut affected {
        server.child()?.is_running()?;
        server.child()?.signal(begins)?;
    }
    wait::let_run(event.length).await;
    for server in affected {
        server.child()?.signal(ends)?;
    }
    Ok(())
}
