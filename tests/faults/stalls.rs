//! Processes that are alive but blocked: an unread log stops nothing, and a node whose threads make no
//! progress loses its ranges, also the quiescent ones.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_raft_log::fault::SyncBehaviour;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, admin, http, speed, wait};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
/// Longer than an idle range stays active.
const IDLE_TIME: Duration = Duration::from_secs(4);
const TAKEOVER_TIME_MAX: Duration = Duration::from_secs(5);
const STALLED: &[&str] = &["still makes no progress"];

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_nobody_reads_stops_neither_requests_nor_the_exit() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    let pipe = cluster.folder().join("pipe");
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success());
    let _never_read = File::options().read(true).write(true).open(&pipe)?;
    let mut filler = File::options().write(true).open(&pipe)?;
    // It takes all space in the pipe, and ends when the pipe is closed.
    std::thread::spawn(move || while filler.write_all(&[b'\n'; 4096]).is_ok() {});
    for server in cluster.servers() {
        let log = std::mem::replace(&mut server.log, pipe.clone());
        let started = server.start();
        server.log = log;
        started?;
    }
    cluster.wait_until_ready().await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    admin::split_at(&client, b"m").await?;
    client.put("z", "v").await?;
    http::metric(&cluster.nodes[0].http, "rangedb_process_log_lines_dropped_total").await?;
    for server in cluster.servers() {
        server.child()?.signal("-TERM")?;
    }
    for server in cluster.servers() {
        let status = server.child()?.wait_for_exit(LIMIT).await?;
        ensure!(status.success(), "{}: {status}", server.name());
        server.kill()?;
    }
    cluster.finish(&[]).await
}

/// The id and the address of the node that leads the last range.
async fn leader_of_last_range(client: &Client) -> Result<(u64, String)> {
    let range = admin::ranges(client).await?.pop().context("no range")?;
    let mut nodes = admin::nodes(client).await?.into_iter();
    let leader = nodes.find(|node| node.node_id == range.leader_node_id).context("no leader")?;
    Ok((leader.node_id, leader.address))
}

/// Lets the ranges become quiescent, and returns the leader of the last one.
async fn quiescent_leader(client: &Client) -> Result<(u64, String)> {
    wait::let_run(IDLE_TIME).await;
    wait::until("the range has a leader", LIMIT, async || leader_of_last_range(client).await).await
}

async fn wait_for_takeover(client: &Client, stalled: u64) -> Result<()> {
    let begun = Instant::now();
    wait::until("other nodes lead all ranges", LIMIT, async || {
        let ranges = admin::ranges(client).await?;
        ensure!(ranges.iter().all(|range| ![0, stalled].contains(&range.leader_node_id)));
        Ok(())
    })
    .await?;
    speed::at_most("the takeover", begun.elapsed(), TAKEOVER_TIME_MAX)?;
    wait::until("a write succeeds", LIMIT, async || Ok(client.put("z", "new").await?)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_does_not_respond_loses_its_quiescent_ranges() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    // The gateway learns the leader that it has to leave.
    client.put("z", "old").await?;
    let (node_id, address) = quiescent_leader(&client).await?;
    let node = cluster.nodes.iter().find(|node| node.address() == address).context("it is ours")?;
    node.disk.set_sync(SyncBehaviour::Blocked);
    let checks = async {
        // The write to the other range blocks the Raft thread. Its own outcome does not matter.
        tokio::join!(client.put("a", "v"), wait_for_takeover(&client, node_id)).1?;
        let is_unready = async || (!node.is_ready()).then_some(()).context("it is ready");
        wait::until("the node is not ready", LIMIT, is_unready).await
    };
    let checked = checks.await;
    node.disk.set_sync(SyncBehaviour::Normal);
    checked?;
    cluster.wait_until_ready().await?;
    admin::verify_replicas(&client).await?;
    cluster.finish(&[UNDER_FAULTS, STALLED].concat()).await
}

/// Stops threads of a process until the result is dropped, which closes its stdin. `None` if that is not permitted.
fn freeze(process_id: u32, prefix: &str) -> Result<Option<std::process::Child>> {
    let mut command = Command::new("python3");
    command.args(["-c", include_str!("freeze_threads.py"), &process_id.to_string(), prefix]);
    let mut tracer = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut answer = String::new();
    BufReader::new(tracer.stdout.take().context("it is piped")?).read_line(&mut answer)?;
    ensure!(!answer.is_empty(), "the threads {prefix} were not found");
    Ok((answer == "frozen\n").then_some(tracer))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_loses_its_ranges_whichever_threads_are_frozen() -> Result<()> {
    let node_settings = "raft_threads = 2".to_owned();
    let topology = Topology { placement: 1, gateways: 1, node_settings, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    for key in ["g", "m", "t"] {
        admin::split_at(&client, key.as_bytes()).await?;
    }
    for threads in ["raft-0", "raft-1", "apply-", "read-"] {
        let (node_id, address) = quiescent_leader(&client).await?;
        let node = cluster.nodes.iter_mut().find(|it| it.grpc == address).context("it is ours")?;
        let Some(mut tracer) = freeze(node.child()?.id(), threads)? else {
            rangedb_tests::skip("threads of other processes cannot be stopped (ptrace)")?;
            break;
        };
        let takeover = wait_for_takeover(&client, node_id);
        // Read threads are missed only by a read. Its own outcome does not matter.
        let read = async { threads == "read-" && client.get("z").await.is_ok() };
        tokio::join!(read, takeover).1.with_context(|| format!("{threads} is frozen"))?;
        wait::until("the node is not ready", LIMIT, async || {
            let (status, reason) = http::get(&node.http, "/health/ready").await?;
            ensure!(status == 503 && reason.contains("no progress"), "{status} {reason}");
            Ok(())
        })
        .await?;
        drop(tracer.stdin.take());
        tracer.wait()?;
        node.wait_until_ready().await?;
    }
    admin::verify_replicas(&client).await?;
    cluster.finish(&[UNDER_FAULTS, STALLED].concat()).await
}
