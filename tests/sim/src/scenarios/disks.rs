//! Slow disks make writes slow, and nothing worse. A disk that hangs costs its server the leaderships.

use super::conclude;
use super::trio::{COUNT, Layout, PAUSE_LIMIT, Trio};
use crate::cluster::Role;
use crate::leaders;
use crate::workloads::keys::plain::CheckedKeys;
use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_sim_world::now;
use std::time::Duration;
use tokio::time::sleep;

pub const SLOW_SYNC: Duration = Duration::from_millis(700);
const CLIENTS: usize = 4;
const SLOW_LENGTH: Duration = Duration::from_secs(60);
/// From this time on no leader changes.
const SETTLED_AFTER: Duration = Duration::from_secs(15);
const WRITE_LIMIT: Duration = Duration::from_secs(30);
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const HUNG_LENGTH: Duration = Duration::from_secs(30);
const TAKEOVER_LIMIT: Duration = Duration::from_secs(5);

/// What became of one put or batch.
struct Written {
    is_batch: bool,
    duration: Duration,
    has_failed: bool,
}

pub async fn slow(layout: Layout, sync_time: Duration) -> Result<()> {
    let trio = Trio::start(layout).await?;
    trio.cluster.servers().iter().for_each(|server| server.disk().set_sync_time(Some(sync_time)));
    let clients = try_join_all((0..CLIENTS).map(|number| write(&trio, number)));
    let writes: Vec<_> = trio.observe(clients).await?.into_iter().flatten().collect();
    let failed = writes.iter().filter(|write| write.has_failed).count();
    let [put, batch] = [false, true].map(|is_batch| {
        let of_kind = writes.iter().filter(|write| write.is_batch == is_batch);
        of_kind.map(|write| write.duration).max().unwrap_or_default()
    });
    let failures = [
        (failed > 0, "writes fail"),
        (put.max(batch) > WRITE_LIMIT, "writes take too long"),
        (
            trio.elections().iter().any(|it| it.at > SETTLED_AFTER),
            "the leaders do not come to rest",
        ),
    ];
    let findings: Vec<_> = failures.iter().filter(|it| it.0).map(|it| it.1.to_owned()).collect();
    let (count, leaders) = (writes.len(), trio.describe_leaders());
    let summary = format!(
        "{failed} of {count} writes failed; slowest put {put:.1?}, batch {batch:.1?}; {leaders}"
    );
    conclude(&findings, summary)
}

/// Puts and batches over two ranges in turn, on keys of this client alone. The last write is read back.
async fn write(trio: &Trio, number: usize) -> Result<Vec<Written>> {
    let client = trio.clients[number % trio.clients.len()].with_timeout(WRITE_LIMIT);
    let (mut writes, mut last) = (Vec::new(), Vec::new());
    while trio.elapsed() < SLOW_LENGTH {
        let (turn, began) = (writes.len(), now());
        let (is_batch, value) = ((number + turn) % 2 == 1, Bytes::from(turn.to_string()));
        let key =
            |range| Bytes::from(format!("{}/{number}/{turn}", CheckedKeys::name(range % COUNT)));
        let keys: Vec<_> = (turn..=turn + usize::from(is_batch)).map(key).collect();
        let answer = if is_batch {
            client.batch(keys.iter().map(|key| (key.clone(), Some(value.clone())))).await
        } else {
            client.put(keys[0].clone(), value).await
        };
        let duration = now().saturating_sub(began);
        match &answer {
            Ok(_) => last = keys,
            Err(error) => {
                println!("second {:4.1}: {keys:?}: {error}", trio.elapsed().as_secs_f64())
            }
        }
        writes.push(Written { is_batch, duration, has_failed: answer.is_err() });
        sleep(WRITE_INTERVAL).await;
    }
    if writes.iter().all(|write| !write.has_failed) {
        let values = client.batch_get(last.clone()).await?;
        ensure!(values.iter().all(Option::is_some), "the write of {last:?} is lost");
    }
    Ok(writes)
}

pub async fn hung(layout: Layout) -> Result<()> {
    hang(&Trio::start(layout).await?, HUNG_LENGTH).await
}

/// The disk of the first server hangs, or those of the first member and the first node.
pub async fn hang(trio: &Trio, length: Duration) -> Result<()> {
    let victims = [Role::Member, Role::Node].map(|role| trio.server(role, 0));
    victims.iter().for_each(|server| server.disk().set_hung(true));
    let pauses = trio.observe(trio.write_for(length)).await;
    let (elections, mut findings, mut takeovers) = (trio.elections(), Vec::new(), Vec::new());
    for (group, victim) in trio.groups.iter().zip(&victims) {
        let next = elections.iter().find(|it| it.group == *group && it.leader != victim.machine);
        takeovers.extend(next.map(|it| format!("{group} taken over at {:.1?}; ", it.at)));
        let has_returned = leaders::latest(*group) == Some(victim.machine);
        if has_returned || next.is_none_or(|it| it.at > TAKEOVER_LIMIT) {
            findings.push(format!("{victim} leads {group} for too long"));
        }
    }
    if pauses.iter().any(|pause| *pause > PAUSE_LIMIT) {
        findings.push("writes pause too long".to_owned());
    }
    let summary = format!("{}pauses {pauses:.1?}; {}", takeovers.concat(), trio.describe_leaders());
    victims.iter().for_each(|server| server.disk().set_hung(false));
    trio.check_history().await?;
    conclude(&findings, summary)
}
