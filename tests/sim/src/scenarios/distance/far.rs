//! A cluster with the default settings is founded over long links. Every kind of call must succeed: at first, and again while
//! each of the three servers is dead. Calls of up to 1 MiB have the timeout that the manual advises, and with leases the default.

use super::rows::{self, Application};
use crate::cluster::{Cluster, admin};
use crate::distances::{self, Distances};
use crate::journal::announce;
use crate::leaders::{self, Group};
use crate::scenarios::conclude;
use crate::scenarios::setup::{self, timed, until};
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::{join, join_all, try_join_all};
use rangedb_client::proto::{CreateIndexRequest, ListIndexesRequest};
use rangedb_client::{Client, Conditional, Consistency, Operations, Options, RangeQuery};
use rangedb_sim_world::{Machine, now, random};
use std::time::Duration;
use tokio::time::sleep;

const LONGEST_ROUND_TRIP_MS: u64 = 400;
const RANGES: usize = 3;
/// From a kill until every call must succeed.
const RECOVERY_TIME: Duration = Duration::from_secs(15);

pub async fn run(distances: &Distances) -> Result<()> {
    let plan =
        super::plan(distances.or(Distances { rtt_ms: vec![LONGEST_ROUND_TRIP_MS], mbit: None }));
    let cluster = Cluster::start_all(&plan).await.context("the founding")?.remove(0);
    rows::prepare(&cluster, &cluster.client(), RANGES).await?;
    let timeout = plan.advised_timeout().unwrap_or(Options::default().timeout);
    let at_first = application(&cluster, "at-first", random::below(3), timeout)?;
    let mut findings = call_everything(&at_first).await;
    let mut pauses = Vec::new();
    for (index, victim) in cluster.servers().iter().enumerate() {
        let survivor = (index + 1 + random::below(2)) % 3;
        let application = application(&cluster, &format!("without-{victim}"), survivor, timeout)?;
        write_to_every_range(&application.client).await?;
        // The seed decides in which phase of the servers' timers the kill happens.
        sleep(random::millis(3000..=4000)).await;
        let has_led = leaders::latest(Group::Placement) == Some(victim.machine);
        announce(format_args!("kill {victim}"));
        victim.kill();
        let (killed, pause) = (now(), timed(write_to_every_range(&application.client)).await?);
        pauses.push(format!("{pause:.2?}{}", if has_led { " (placement's leader)" } else { "" }));
        ensure!(pause < RECOVERY_TIME, "without {victim}, writes pause for {pause:.1?}");
        sleep((killed + RECOVERY_TIME).saturating_sub(now())).await;
        findings.extend(call_everything(&application).await);
        victim.start();
        until("the server is back", async || cluster.check_ready()).await?;
    }
    let pauses = pauses.join(", ");
    conclude(&findings, format!("{}; the first writes after each kill: {pauses}", plan.distances))
}

/// Moves the driver to the site of the server with this index. Its client knows all servers.
fn application(
    cluster: &Cluster,
    name: &str,
    server: usize,
    timeout: Duration,
) -> Result<Application> {
    distances::place(Machine::current(), cluster.servers()[server].number);
    Application::new(name.to_owned(), cluster.client().with_timeout(timeout), cluster, server)
}

async fn write_to_every_range(client: &Client) -> Result<()> {
    let writes = (0..RANGES).map(async |range| {
        let key = super::native::range_start(range);
        until("a write", async || Ok(client.put(key.clone(), "value").await?)).await
    });
    try_join_all(writes).await.map(drop)
}

/// Returns the failures. The calls begin together, except for the last two rows: one fills the links, and one deletes the
/// keys of the others.
async fn call_everything(application: &Application) -> Vec<String> {
    let (rows, Application { name, client, .. }) = (rows::all(), application);
    let (others, last) = rows.split_at(rows.len() - 2);
    let counted = join_all(others.iter().map(|row| application.call(row)));
    let uncounted = join(timed(call_uncounted(client, name)), timed(administer(client, name)));
    let (mut results, (data, administration)) = join(counted, uncounted).await;
    results.extend([data, administration].map(|result| result.context(name.clone())));
    for row in last {
        results.push(application.call(row).await);
    }
    results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect()
}

async fn call_uncounted(client: &Client, name: &str) -> Result<()> {
    let (prefix, ttl) = (format!("other/{name}/"), Duration::from_secs(600));
    let key = |name: &str| format!("{prefix}{name}");
    client.put_with_ttl(key("row"), r#"{"size":1}"#, ttl).await.context("put_with_ttl")?;
    let query = client.query(format!("SELECT size FROM \"{prefix}\"")).await.context("query")?;
    let found: Vec<_> = query.try_collect().await.context("the rows of a query")?;
    ensure!(found.len() == 1, "a query finds {} rows", found.len());
    client.increment(key("counter"), 1).await.context("increment")?;
    client.pipeline().put(key("pipelined"), "value").await.context("pipeline")?;
    let creation =
        Conditional::new().absent(key("new")).then(Operations::new().put(key("new"), "1"));
    client.conditional(creation).await.context("conditional")?;
    client.get_with(key("new"), Consistency::Follower).await.context("a follower's read")?;
    client.delete(key("row")).await.context("delete")?;
    let count = client.count(RangeQuery::prefix(prefix.clone())).await.context("count")?;
    ensure!(count == 3, "a count finds {count} keys");
    client.hold_now(name).await.context("hold")?.release().await.context("the end of a hold")?;
    let election = client.elect(key("election"));
    election.campaign("value").await.context("campaign")?.resign().await.context("resign")
}

async fn administer(client: &Client, name: &str) -> Result<()> {
    admin::members(client).await.context("the list of members")?;
    admin::nodes(client).await.context("the list of nodes")?;
    admin::ranges(client).await.context("the list of ranges")?;
    setup::set(client, "replication_factor", "3").await?;
    let prefix = format!("table/{name}/");
    setup::split(client, prefix.clone()).await?;
    let (name, fields) = (name.replace('-', "_"), vec!["size".into()]);
    let request = CreateIndexRequest { name, prefix: prefix.into(), fields };
    client.admin().create_index(request).await.context("a new index")?;
    until("the index is built", async || {
        let indexes =
            client.admin().list_indexes(ListIndexesRequest {}).await?.into_inner().indexes;
        ensure!(indexes.iter().all(|index| index.ready), "{indexes:?}");
        Ok(())
    })
    .await
}
