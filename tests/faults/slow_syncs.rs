//! Programs whose syncs are slow or hang, placement's too: slow disks give slow writes, the operator is told which disks
//! they are, and no removal needs a disk that hangs. `RANGEDB_TEST_SYNC_MS` sets the time of a sync.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use rangedb_client::Client;
use rangedb_client::proto::TransferLeaderRequest;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::server::{Server, endpoints, peer_list, start_all};
use rangedb_tests::sync_delays::{HUNG, SyncDelays};
use rangedb_tests::{ProcessCluster, Topology, admin, child, speed, wait};
use std::path::Path;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(90);
const WRITE_LIMIT: Duration = Duration::from_secs(30);
const CLIENTS: usize = 4;
/// Leaders may change for this long after the disks have become slow.
const SETTLING_TIME: Duration = Duration::from_secs(15);
const TAKEOVER_TIME_MAX: Duration = Duration::from_secs(5);

fn sync_time() -> Duration {
    let given = std::env::var("RANGEDB_TEST_SYNC_MS").ok();
    Duration::from_millis(given.and_then(|text| text.parse().ok()).unwrap_or(700))
}

/// Three servers with two ranges.
async fn start_servers(folder: &Path) -> Result<(Vec<Server>, SyncDelays, Client)> {
    let (mut servers, delays) = (Server::three(folder, "")?, SyncDelays::new(folder)?);
    servers.iter_mut().for_each(|server| server.environment = delays.environment());
    start_all(&mut servers).await?;
    let client = connect_and_split(&endpoints(&servers)).await?;
    Ok((servers, delays, client))
}

/// The same as separate services.
async fn start_services(nodes: usize) -> Result<(ProcessCluster, SyncDelays, Client)> {
    let mut cluster = ProcessCluster::prepare(&Topology { nodes, ..Topology::default() })?;
    let delays = SyncDelays::new(cluster.folder())?;
    for server in cluster.servers() {
        server.environment.extend(delays.environment());
    }
    let cluster = cluster.start_all().await?;
    let client = connect_and_split(&cluster.endpoints()).await?;
    Ok((cluster, delays, client))
}

async fn connect_and_split(endpoints: &[String]) -> Result<Client> {
    let client = Client::connect(endpoints).await?.with_timeout(WRITE_LIMIT);
    admin::wait_until_replicated(&client, 3).await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    admin::set_config(&client, "range_split_requests_per_second", "0").await?;
    admin::split_at(&client, b"m").await?;
    Ok(client)
}

/// The address of placement's leader, and the nodes that lead the ranges.
async fn leaders(client: &Client) -> Result<(String, Vec<u64>)> {
    let ranges = wait::until("the ranges are listed", LIMIT, async || admin::ranges(client).await);
    let nodes = ranges.await?.iter().map(|range| range.leader_node_id).collect();
    Ok((admin::placement_leader(client).await?, nodes))
}

/// Moves the leaders of the two ranges to different nodes. Placement would otherwise gather them beside its own leader
/// once they are written, or move them by load.
async fn pin_leaders(client: &Client) -> Result<()> {
    let mut taken = 0;
    for index in 0..2 {
        let target = wait::until("a transfer starts", LIMIT, async || {
            let range = admin::ranges(client).await?.into_iter().nth(index).context("no range")?;
            let mut nodes = range.replicas.iter().map(|replica| replica.node_id);
            let other = nodes.find(|id| ![range.leader_node_id, taken].contains(id));
            let (range_id, to_node_id) = (range.range_id, other.context("no other replica")?);
            let request = TransferLeaderRequest { range_id, to_node_id, dry_run: false };
            let plan = client.admin().transfer_leader(request).await?.into_inner();
            ensure!(!plan.steps.is_empty(), "node {to_node_id} leads already, which pins nothing");
            Ok(to_node_id)
        })
        .await?;
        wait::until("the leader has moved", LIMIT, async || {
            let (_, nodes) = leaders(client).await?;
            ensure!(nodes.get(index) == Some(&target), "the leaders are {nodes:?}");
            Ok(())
        })
        .await?;
        taken = target;
    }
    Ok(())
}

/// Alternates between a put and a batch over both ranges. Returns the longest time of a write.
async fn write_until(endpoints: &[String], number: usize, end: Instant) -> Result<Duration> {
    let mut endpoints = endpoints.to_vec();
    let first = number % endpoints.len();
    endpoints.rotate_left(first);
    let client = Client::connect(&endpoints).await?.with_timeout(WRITE_LIMIT);
    let keys = [format!("a/{number}"), format!("z/{number}")];
    let (mut longest, mut count) = (Duration::ZERO, 0);
    loop {
        let (value, began) = (Bytes::from(count.to_string()), Instant::now());
        let is_batch = (count + number) % 2 == 1;
        if is_batch {
            let writes = keys.clone().map(|key| (Bytes::from(key), Some(value.clone())));
            client.batch(writes).await.with_context(|| format!("batch {count}"))?;
        } else {
            let key = keys[count / 2 % 2].clone();
            client.put(key, value.clone()).await.with_context(|| format!("put {count}"))?;
        }
        (longest, count) = (longest.max(began.elapsed()), count + 1);
        if is_batch && Instant::now() >= end {
            let found = client.batch_get(keys).await?;
            ensure!(found.iter().all(|it| it.as_ref().is_some_and(|it| it.value == value)));
            println!("client {number}: {count} writes, the longest in {longest:?}");
            return Ok(longest);
        }
    }
}

/// Call when the disks have just become slow.
async fn expect_slow_writes(endpoints: &[String], client: &Client, time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    let writers = try_join_all((0..CLIENTS).map(|number| write_until(endpoints, number, end)));
    let watcher = async {
        wait::let_run(SETTLING_TIME).await;
        let settled = leaders(client).await?;
        ensure!(!settled.1.contains(&0), "a range has no leader: {settled:?}");
        while Instant::now() < end {
            wait::let_run(Duration::from_millis(500)).await;
            let now = leaders(client).await?;
            ensure!(now == settled, "the leaders have changed from {settled:?} to {now:?}");
        }
        Ok(())
    };
    let (times, ()) = tokio::try_join!(writers, watcher)?;
    speed::at_most("the longest write", times.into_iter().max().unwrap_or_default(), WRITE_LIMIT)
}

/// Runs `admin …` once, and returns its exit code and all that it prints.
async fn administer(endpoint: &str, line: &str) -> Result<(Option<i32>, String)> {
    let line = format!("--endpoints {endpoint} --timeout 80s admin {line}");
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    let output = child::run("rangedb-cli", &words, LIMIT).await?;
    Ok((output.code, output.stdout + &output.stderr))
}

/// Status and doctor name the disks of `count` members and nodes, all at this address, with this text.
async fn expect_named(endpoint: &str, address: &str, what: &str, count: usize) -> Result<()> {
    for command in ["cluster status", "doctor"] {
        wait::until(&format!("{command} names the disk"), LIMIT, async || {
            let (_, text) = administer(endpoint, command).await?;
            let named = text.matches(&format!(" at {address} {what}")).count();
            ensure!(named == count, "{text}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn slow_servers(time: Duration) -> Result<(Vec<Server>, Client, tempfile::TempDir)> {
    let folder = tempfile::tempdir()?;
    let (mut servers, delays, client) = start_servers(folder.path()).await?;
    pin_leaders(&client).await?;
    for server in &mut servers {
        delays.set(server.child()?.id(), sync_time())?;
    }
    expect_slow_writes(&endpoints(&servers), &client, time).await?;
    Ok((servers, client, folder))
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_disks_on_all_servers_give_slow_writes() -> Result<()> {
    let (servers, _, _folder) = slow_servers(SETTLING_TIME + Duration::from_secs(3)).await?;
    expect_named(&servers[0].client, &servers[1].peer, "takes ", 2).await?;
    servers.iter().try_for_each(|server| server.check_log(UNDER_FAULTS))
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_write_for_a_minute_with_slow_disks_and_replace_a_killed_leader() -> Result<()> {
    let (mut servers, client, _folder) = slow_servers(rangedb_tests::seconds(60)).await?;
    let leader = admin::placement_leader(&client).await?;
    servers.iter_mut().find(|it| it.peer == leader).context("it is ours")?.child()?.kill()?;
    let began = Instant::now();
    for key in ["a", "z"] {
        wait::until("a write succeeds", LIMIT, async || Ok(client.put(key, "v").await?)).await?;
    }
    println!("writes resume after {:?}", began.elapsed());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn separate_services_write_for_a_minute_with_slow_disks() -> Result<()> {
    let (mut cluster, delays, client) = start_services(3).await?;
    let ids = cluster.servers().map(|it| Ok(it.child()?.id())).collect::<Result<Vec<_>>>()?;
    let set_all = |delay| ids.iter().try_for_each(|id| delays.set(*id, delay));
    pin_leaders(&client).await?;
    set_all(sync_time())?;
    expect_slow_writes(&cluster.endpoints(), &client, rangedb_tests::seconds(60)).await?;
    set_all(Duration::ZERO)?;
    admin::verify_replicas(&client).await?;
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_doctor_name_a_slow_disk() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut servers, delays, client) = start_servers(folder.path()).await?;
    delays.set(servers[1].child()?.id(), sync_time())?;
    let (endpoint, slow) = (&servers[0].client, &servers[1].peer);
    // Placement's disk shows its speed only when it is written to.
    let load = async {
        for _ in 0..3 {
            admin::set_config(&client, "range_merge_size", "1B").await?;
            admin::set_config(&client, "range_merge_size", "0B").await?;
            wait::let_run(sync_time()).await;
        }
        Ok(())
    };
    tokio::try_join!(load, expect_named(endpoint, slow, "takes ", 2))?;
    let (code, text) = administer(endpoint, "doctor").await?;
    ensure!(code != Some(0) && !text.contains("healthy"), "{text}");
    Ok(())
}

/// The stall begins after the survivor has measured its disk, and before it campaigns.
#[tokio::test(flavor = "multi_thread")]
async fn placement_elects_a_leader_although_a_survivor_stalls_in_the_election() -> Result<()> {
    for round in 0..rangedb_tests::rounds(1) {
        let folder = tempfile::tempdir()?;
        let (mut servers, delays, client) = start_servers(folder.path()).await?;
        let leader = admin::placement_leader(&client).await?;
        servers.sort_by_key(|server| server.peer == leader);
        servers[2].child()?.kill()?;
        wait::let_run(Duration::from_millis(850)).await;
        let survivor = servers[round % 2].child()?.id();
        delays.set(survivor, Duration::from_millis(440))?;
        wait::let_run(Duration::from_secs(2)).await;
        delays.set(survivor, Duration::ZERO)?;
        let ended = Instant::now();
        client.put("a", "v").await.with_context(|| format!("round {round}"))?;
        speed::at_most("the first write after the stall", ended.elapsed(), TAKEOVER_TIME_MAX)?;
        servers[..2].iter().try_for_each(|server| server.check_log(UNDER_FAULTS))?;
    }
    Ok(())
}

/// Waits until the server or node at this address leads nothing, and both ranges accept writes.
async fn expect_takeover(client: &Client, address: &str) -> Result<()> {
    let began = Instant::now();
    let client = client.with_timeout(Duration::from_secs(1));
    for key in ["a", "z"] {
        wait::until("a write succeeds", LIMIT, async || Ok(client.put(key, "v").await?)).await?;
    }
    wait::until("others lead", LIMIT, async || {
        let nodes = admin::nodes(&client).await?;
        ensure!(nodes.iter().all(|node| node.address != address || node.leaders == 0));
        ensure!(admin::placement_leader(&client).await? != address);
        Ok(())
    })
    .await?;
    speed::at_most("the takeover", began.elapsed(), TAKEOVER_TIME_MAX)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_whose_disk_hangs_loses_its_leaderships_and_is_removed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut servers, delays, client) = start_servers(folder.path()).await?;
    let mut successor = Server::new(folder.path(), &format!("--join {}", peer_list(&servers)))?;
    start_all(std::slice::from_mut(&mut successor)).await?;
    let leader = admin::placement_leader(&client).await?;
    let hung = servers.iter_mut().find(|it| it.peer == leader).context("it is ours")?;
    delays.set(hung.child()?.id(), HUNG)?;
    let client = Client::connect([&successor.client]).await?;
    expect_takeover(&client, &leader).await?;
    wait::until("the successor has reported to the new leader", LIMIT, async || {
        let line = format!("servers remove {leader} --dry-run");
        let (code, text) = administer(&successor.client, &line).await?;
        ensure!(code == Some(0), "{text}");
        Ok(())
    })
    .await?;
    let line = format!("servers remove {leader} --wait");
    let (code, text) = administer(&successor.client, &line).await?;
    ensure!(code == Some(0), "{text}");
    ensure!(admin::nodes(&client).await?.iter().all(|node| node.address != leader));
    admin::wait_until_replicated(&client, 3).await?;
    ensure!(client.get("z").await?.is_some_and(|found| found.value == "v"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_hangs_is_named_drained_and_removed() -> Result<()> {
    let (mut cluster, delays, client) = start_services(4).await?;
    let node_id = wait::until("the range has a leader", LIMIT, async || {
        Some(leaders(&client).await?.1[0]).filter(|id| *id != 0).context("it has none")
    })
    .await?;
    let nodes = admin::nodes(&client).await?;
    let address = &nodes.iter().find(|it| it.node_id == node_id).context("it is listed")?.address;
    let endpoint = cluster.endpoints().remove(0);
    let hung = cluster.nodes.iter_mut().find(|it| it.grpc == *address).context("it is ours")?;
    delays.set(hung.child()?.id(), HUNG)?;
    expect_takeover(&client, address).await?;
    expect_named(&endpoint, address, "does not respond", 1).await?;
    for line in [format!("nodes drain {node_id} --wait"), format!("nodes remove {node_id}")] {
        let (code, text) = administer(&endpoint, &line).await?;
        ensure!(code == Some(0), "{line}: {text}");
    }
    hung.kill()?;
    admin::verify_replicas(&client).await?;
    let stalled = ["still makes no progress", "was removed from the cluster"];
    cluster.finish(&[UNDER_FAULTS, &stalled].concat()).await
}
