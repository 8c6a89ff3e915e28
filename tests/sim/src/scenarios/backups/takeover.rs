//! A gateway is cut off just before the end of a backup. Its successor finds the location full and discards that backup,
//! while the first gateway goes on writing. The moments after the discarded backup can still be restored.

use super::{HeldWrite, KEY, ObservedStore, location, restore, status};
use crate::plan::{Plan, Shape};
use crate::scenarios::conclude;
use crate::scenarios::setup::{self, until};
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use object_store::ObjectStore;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use rangedb_client::proto::ScheduleBackupsRequest;
use rangedb_client::proto::backups_client::BackupsClient;
use rangedb_sim_world::{Machine, network};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

const FULL_INTERVAL_MS: u64 = 10_000;
/// For each file. A gateway can finish a backup between the deletion of its plan and that of its data.
const DELETE_TIME: Duration = Duration::from_secs(1);
const ATTEMPT_LIMIT: Duration = Duration::from_secs(60);

pub async fn run() -> Result<()> {
    let shape = Shape { members: 1, nodes: 1, gateways: 2, replicas: 1 };
    let cluster = setup::start(&Plan { shape, has_whole_servers: false, ..setup::plan() }).await?;
    let (held_writes, mut writes) = mpsc::unbounded_channel();
    let store = ObservedStore { held_writes: Some(held_writes), ..ObservedStore::default() };
    let slow = ThrottleConfig { wait_delete_per_call: DELETE_TIME, ..ThrottleConfig::default() };
    let store: Arc<dyn ObjectStore> = Arc::new(ThrottledStore::new(store, slow));
    rangedb_sim_disk::supply(Arc::clone(&store));
    let client = cluster.client();
    client.put(KEY, "0").await?;
    let (location, full_interval_ms) = (location(), FULL_INTERVAL_MS);
    let request =
        ScheduleBackupsRequest { location, full_interval_ms, log: true, ..Default::default() };
    BackupsClient::new(client.channel()).schedule_backups(request).await?;
    drop(next(&mut writes).await?);

    let late = next(&mut writes).await?;
    let (moment, first) = (client.put(KEY, "1").await?, late.writer);
    change_links(first, network::cut);
    let successor = next(&mut writes).await?;
    ensure!(successor.writer != first, "the job has not passed to another gateway");
    let source = io::Error::from(io::ErrorKind::StorageFull).into();
    let full = object_store::Error::Generic { store: "memory", source };
    ensure!(successor.refusal.send(full).is_ok(), "the successor has not waited");
    until("the successor begins to discard the backup", async || {
        let files: Vec<_> = store.list(None).try_collect().await?;
        ensure!(files.iter().filter(|it| it.location.filename() == Some("PLAN")).count() == 1);
        Ok(())
    })
    .await?;
    ensure!(!late.refusal.is_closed(), "the first gateway has not waited");
    drop(late);

    // The next attempt follows the deletion.
    drop(next(&mut writes).await?);
    drop(writes);
    change_links(first, network::repair);
    until("the moment is in the change log", async || {
        ensure!(status(&client).await?.restorable_version >= moment.0);
        Ok(())
    })
    .await?;
    restore(&client, "restored/", 1, moment).await?;
    conclude(&[], "a moment after a discarded backup is restored".to_owned())
}

async fn next(writes: &mut mpsc::UnboundedReceiver<HeldWrite>) -> Result<HeldWrite> {
    timeout(ATTEMPT_LIMIT, writes.recv()).await.ok().flatten().context("no backup nears its end")
}

fn change_links(machine: Machine, change: fn(Machine, Machine)) {
    for other in Machine::all().filter(|other| *other != machine) {
        change(machine, other);
        change(other, machine);
    }
}
