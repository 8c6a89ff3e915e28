//! The examples for live data do what they promise: settings that reload themselves, and a cache beside a database.
//! The tests run the functions of the examples.

use anyhow::{Context as _, Result, bail, ensure};
use cache_beside_database::{PAGES, page};
use config_reload::Settings;
use rangedb_client::Error;
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, wait};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

#[expect(dead_code, reason = "only the program itself calls `main`")]
#[path = "../../client/rust/examples/cache_beside_database.rs"]
mod cache_beside_database;
#[expect(dead_code, reason = "only the program itself calls `main`")]
#[path = "../../client/rust/examples/config_reload.rs"]
mod config_reload;

const TWO_GATEWAYS: Topology =
    Topology { placement: 1, nodes: 1, gateways: 2, node_settings: String::new(), secure: false };
/// Limit for one change to arrive, on a busy machine.
const LIMIT: Duration = Duration::from_secs(30);

/// A function of an example that returns only after an error.
type Running = JoinHandle<Result<(), Error>>;

/// Stops it without a cleanup, as if its process was killed.
async fn stop(running: Running) -> Result<()> {
    running.abort();
    match running.await {
        Err(error) if error.is_cancelled() => Ok(()),
        ended => bail!("it has ended before: {ended:?}"),
    }
}

fn settings(expected: &[(&'static str, &'static str)]) -> Settings {
    expected.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect()
}

/// The settings after the next change.
async fn reloaded(current: &mut watch::Receiver<Settings>) -> Result<Settings> {
    timeout(LIMIT, current.changed()).await.context("the settings were not reloaded")??;
    Ok(current.borrow_and_update().clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_reloaded_also_after_a_gateway_was_killed() -> Result<()> {
    let mut cluster = ProcessCluster::start(TWO_GATEWAYS).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    client.put("config/colour", "red").await?;
    let (sender, mut current) = watch::channel(Settings::new());
    let application = cluster.client().await?;
    let follower = application.clone();
    let following = tokio::spawn(async move { config_reload::follow(&follower, &sender).await });
    ensure!(reloaded(&mut current).await? == settings(&[("config/colour", "red")]));

    // The example may not watch yet. Its watch begins after the version that it has read.
    let together = [("config/colour", "blue"), ("config/size", "2")];
    client.batch(together.map(|(key, value)| (key.into(), Some(value.into())))).await?;
    let expected = settings(&[("config/colour", "blue"), ("config/size", "2")]);
    let found = reloaded(&mut current).await?;
    ensure!(found == expected, "changes of one transaction were seen apart: {found:?}");

    let used = application.endpoint();
    let used = cluster.gateways.iter().position(|gateway| gateway.grpc == used);
    cluster.gateways[used.context("it is one of ours")?].kill()?;
    client.delete("config/size").await?;
    let found = reloaded(&mut current).await?;
    ensure!(found == settings(&[("config/colour", "blue")]), "{found:?}");
    client.delete_range("config/", "config0").await?;
    ensure!(reloaded(&mut current).await?.is_empty());
    stop(following).await?;
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cache_returns_new_pages_after_a_product_has_changed() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?;
    cache_beside_database::set_up(&client).await?;
    let old_page = format!("{PAGES}old");
    wait::until("pages have a default time to live", LIMIT, async || {
        client.put(old_page.clone(), "old").await?;
        let stored = client.get(old_page.clone()).await?.context("just written")?;
        ensure!(stored.expires_in.is_some(), "{stored:?}");
        Ok(())
    })
    .await?;
    client.put("products/7", "teapot").await?;
    let invalidating = tokio::spawn({
        let client = client.clone();
        async move { cache_beside_database::invalidate(&client).await }
    });
    wait::until("the cache begins empty", LIMIT, async || {
        ensure!(client.get(old_page.clone()).await?.is_none(), "it has an old page");
        Ok(())
    })
    .await?;

    let first = page(&client, "7").await?.context("there is a page")?;
    ensure!((&*first.text, first.is_cached) == ("<h1>teapot</h1>", false), "{first:?}");
    let second = page(&client, "7").await?.context("there is a page")?;
    ensure!((&*second.text, second.is_cached) == ("<h1>teapot</h1>", true), "{second:?}");

    client.put("products/7", "kettle").await?;
    wait::until("the new page is in the cache", LIMIT, async || {
        let found = page(&client, "7").await?.context("there is a page")?;
        ensure!((&*found.text, found.is_cached) == ("<h1>kettle</h1>", true), "{found:?}");
        Ok(())
    })
    .await?;
    client.delete("products/7").await?;
    wait::until("the page of a deleted product is gone", LIMIT, async || {
        let found = page(&client, "7").await?;
        ensure!(found.is_none(), "{found:?}");
        Ok(())
    })
    .await?;
    stop(invalidating).await?;
    cluster.finish(&[]).await
}
