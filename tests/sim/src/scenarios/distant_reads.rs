//! Gets and watches over long links, while a write is on its way.
//!
//! The gateway and the nodes are distant from each other, and placement is near all of them. So a write reaches its leader
//! after one delay and is committed after three, and its notification reaches the gateway after four.

use super::{conclude, setup};
use crate::cluster::Role;
use crate::faults::points;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join;
use futures::{Stream, TryStreamExt as _};
use rangedb_client::{Change, Client, Error, TransactionOptions, WatchQuery};
use rangedb_sim_world::network;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const DELAY: Duration = Duration::from_millis(50);
/// Enough for the gateway to measure the links.
const MEASURING_TIME: Duration = Duration::from_secs(12);
/// Enough for a feed to catch up.
const PAUSE: Duration = Duration::from_secs(1);
const SECOND_RANGE: &str = "z";

pub async fn run() -> Result<()> {
    let cluster = setup::start(&setup::plan()).await?;
    let client = cluster.client();
    setup::split(&client, SECOND_RANGE).await?;
    let mut servers = cluster.servers_of(Role::Node);
    servers.extend(cluster.servers_of(Role::Gateway));
    for from in &servers {
        for to in servers.iter().filter(|to| to.machine != from.machine) {
            network::set_delay(from.machine, to.machine, DELAY);
        }
    }
    sleep(MEASURING_TIME).await;
    client.batch(puts(["first", SECOND_RANGE])).await?;
    sleep(PAUSE).await;
    get_during_write(&client).await.context("a get during a write")?;
    join_during_notification(&client).await.context("a new watch during a notification")?;
    change_behind_intent(&client).await.context("a change behind an intent")?;
    conclude(&[], "no write was missed".to_owned())
}

async fn get_during_write(client: &Client) -> Result<()> {
    let read = async {
        sleep(DELAY * 3 / 2).await;
        let txn = client.begin(TransactionOptions::default()).await?;
        Ok::<_, Error>((txn.id(), txn.get_many(["get/a", "get/b"]).await?))
    };
    let (version, (snapshot, values)) = try_join(client.put("get/b", ""), read).await?;
    ensure!(version < snapshot, "the write came too late");
    ensure!(values[1].is_some(), "a write below the snapshot is missing");
    Ok(())
}

/// The change of the second watch is committed, and the notification for only the first one is on its way.
async fn join_during_notification(client: &Client) -> Result<()> {
    let first = client.watch(WatchQuery::key("join/a")).await?;
    sleep(PAUSE).await;
    let query = WatchQuery::key("join/b").after(client.put("join/a", "").await?);
    sleep(PAUSE).await;
    let join = async {
        sleep(DELAY * 7 / 2).await;
        client.watch(query).await
    };
    let (_, second) = try_join(client.batch(puts(["join/a", "join/b"])), join).await?;
    expect_changes(first, &["join/a", "join/a"]).await?;
    expect_changes(second, &["join/b"]).await
}

async fn change_behind_intent(client: &Client) -> Result<()> {
    let changes = client.watch(WatchQuery::prefix("intent/")).await?;
    sleep(PAUSE).await;
    let _held = points::stall_next("before intents are resolved", PAUSE);
    client.batch(puts(["intent/a", SECOND_RANGE])).await?;
    client.put("intent/b", "").await?;
    expect_changes(changes, &["intent/a", "intent/b"]).await
}

fn puts(keys: [&'static str; 2]) -> [(Bytes, Option<Bytes>); 2] {
    keys.map(|key| (Bytes::from(key), Some(Bytes::new())))
}

async fn expect_changes(
    mut changes: impl Stream<Item = Result<Change, Error>> + Unpin,
    keys: &[&str],
) -> Result<()> {
    for key in keys {
        let next = timeout(5 * PAUSE, changes.try_next()).await.unwrap_or(Ok(None))?;
        let next = next.map(|change| change.key);
        ensure!(next.as_deref() == Some(key.as_bytes()), "the watch has {next:?} instead of {key}");
    }
    Ok(())
}
