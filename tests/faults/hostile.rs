//! Hostile clients: one requests far more than it reads, others stall, many connect and send nothing. They must not
//! slow down another client, and no process may exceed its memory limit.

use crate::raw::{self, Raw};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use rangedb_client::proto::PipelineRequest;
use rangedb_client::proto::key_value_client::KeyValueClient;
use rangedb_client::{Client, Options};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::processes::MEMORY_LIMIT_BYTES;
use rangedb_tests::{ProcessCluster, Topology, http, speed, usage, wait};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::Channel;

/// The usual limit, which the processes cannot raise here.
const OPEN_FILES_MAX: u32 = 1_024;
const LARGE: &str = "large";
const LARGE_BYTES: usize = 8 << 20;
/// The longest accepted latency of the other client's calls.
const SLOWEST_MAX: Duration = Duration::from_secs(1);
/// The other client goes on until it has made this many calls.
const CALLS_MIN: usize = 12;
/// The duration of each attack.
const ATTACK: Duration = Duration::from_secs(4);
const SILENT_CONNECTIONS: usize = 1_500;

/// The latencies of the other client.
#[derive(Default)]
struct Latencies {
    calls: usize,
    slowest: Duration,
    slowest_call: &'static str,
}

/// Makes small calls, one after the other, until `stop` is cancelled.
fn other_client(client: Client, stop: CancellationToken) -> JoinHandle<Result<Latencies>> {
    tokio::spawn(async move {
        let pipeline = client.pipeline();
        let mut latencies = Latencies::default();
        while !stop.is_cancelled() || latencies.calls < CALLS_MIN {
            let key = format!("small/{}", latencies.calls % 100);
            let mut time = |call, began: Instant| {
                latencies.calls += 1;
                if began.elapsed() > latencies.slowest {
                    (latencies.slowest, latencies.slowest_call) = (began.elapsed(), call);
                }
            };
            let began = Instant::now();
            client.put(key.clone(), "v").await.context("put")?;
            time("put", began);
            let began = Instant::now();
            ensure!(client.get(key.clone()).await.context("get")?.is_some(), "it was just written");
            time("get", began);
            let began = Instant::now();
            pipeline.get(key).await.context("get of a pipeline")?;
            time("get of a pipeline", began);
            wait::pause().await;
        }
        Ok(latencies)
    })
}

/// Records the peak memory of each process.
fn watch_memory(
    processes: Vec<(String, u32)>,
    stop: CancellationToken,
) -> JoinHandle<Vec<(String, u64)>> {
    tokio::spawn(async move {
        let mut most: Vec<_> = processes.iter().map(|(name, _)| (name.clone(), 0)).collect();
        while !stop.is_cancelled() {
            for ((_, id), (_, most)) in processes.iter().zip(&mut most) {
                *most = usage::resident_bytes(*id).unwrap_or(0).max(*most);
            }
            wait::pause().await;
        }
        most
    })
}

/// Runs an attack, and checks the latency of another client and the memory of all processes meanwhile.
async fn run_attack<F: Future<Output = Result<()>>>(
    cluster: &mut ProcessCluster,
    attack: &str,
    attacker: F,
) -> Result<()> {
    let mut processes = Vec::new();
    for server in cluster.servers() {
        processes.push((server.name(), server.child()?.id()));
    }
    let stop = CancellationToken::new();
    let memory = watch_memory(processes, stop.clone());
    let options = Options { timeout: speed::limit(Duration::from_secs(5)), ..Options::default() };
    let client = Client::connect_with(cluster.endpoints(), options).await?;
    let other = other_client(client, stop.clone());
    attacker.await.context(attack.to_owned())?;
    for server in cluster.servers() {
        let began = Instant::now();
        let (status, _) = http::get(&server.http, "/health/live").await.context(server.name())?;
        ensure!(status == 200, "{attack}: {}", server.name());
        speed::at_most(format!("{attack}: {}", server.name()), began.elapsed(), SLOWEST_MAX)?;
    }
    stop.cancel();
    let latencies = other.await?.context(attack.to_owned())?;
    let memory = memory.await?;
    let mebibytes: Vec<_> =
        memory.iter().map(|(name, bytes)| format!("{name}: {} MiB", bytes >> 20)).collect();
    let Latencies { calls, slowest, slowest_call } = latencies;
    eprintln!("{attack}: {calls} calls; {mebibytes:?}");
    speed::at_most(format!("{attack}: a {slowest_call}"), slowest, SLOWEST_MAX)?;
    for (name, bytes) in memory {
        ensure!(bytes < MEMORY_LIMIT_BYTES, "{attack}: {name} took {} MiB", bytes >> 20);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_clients_do_not_slow_down_other_clients() -> Result<()> {
    rangedb_service::open_files::raise_limit();
    let node_settings = format!("memory_limit = \"{MEMORY_LIMIT_BYTES}\"\n");
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, node_settings, secure: false };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    for server in cluster.servers() {
        server.open_files_max = Some(OPEN_FILES_MAX);
        server.start()?;
    }
    cluster.wait_until_ready().await?;
    cluster.client().await?.put(LARGE, vec![7; LARGE_BYTES]).await?;
    let gateway = cluster.gateways[0].grpc.clone();

    let mut results = Vec::new();
    let attack = "senders of 400 large gets leave";
    results.push(run_attack(&mut cluster, attack, request_and_disconnect(&gateway)).await);
    let attack = "150 large answers are not read";
    results.push(run_attack(&mut cluster, attack, request_and_read_nothing(&gateway)).await);
    let attack = "messages of empty operations";
    results.push(run_attack(&mut cluster, attack, send_empty_elements(&gateway)).await);
    let attack = "200 commits stall while they are sent";
    results.push(run_attack(&mut cluster, attack, stall_commits(&gateway)).await);
    for index in 0..3 {
        let (name, address) = {
            let server = cluster.servers().nth(index).context("there are three")?;
            (server.name(), server.grpc.clone())
        };
        let attack = format!("1,500 silent connections to {name}");
        results.push(run_attack(&mut cluster, &attack, connect_and_send_nothing(&address)).await);
    }
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    ensure!(failures.is_empty(), "{failures:#?}");
    let warned = ["cannot accept connections"];
    cluster.finish(&[PEER_LOST, &warned].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_streams_leave_room_for_calls_without_logins() -> Result<()> {
    let node_settings = String::new();
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, node_settings, secure: false };
    let cluster = ProcessCluster::start(topology).await?;
    let endpoint = Channel::from_shared(format!("http://{}", cluster.gateways[0].grpc))?;
    let (mut greedy, mut streams) = (KeyValueClient::new(endpoint.connect().await?), Vec::new());
    let refusal = loop {
        match greedy.pipeline(futures::stream::pending::<PipelineRequest>()).await {
            Ok(stream) => streams.push(stream),
            Err(status) => break status,
        }
    };
    ensure!(refusal.code() == Code::ResourceExhausted, "{refusal:?}");
    let names = |text: &str| refusal.message().contains(text);
    ensure!(names(&format!("has {} ", streams.len())) && names("memory_limit"), "{refusal:?}");
    ensure!(streams.len() > 4_000, "only {} streams were opened", streams.len());
    let client = cluster.client().await?;
    client.put("small", "v").await?;
    ensure!(client.get("small").await?.is_some(), "it was just written");
    drop(streams);
    cluster.finish(PEER_LOST).await
}

/// Sends small messages that request 3 GiB each, with the longest timeout.
async fn request_and_disconnect(gateway: &str) -> Result<()> {
    let end = Instant::now() + ATTACK;
    while Instant::now() < end {
        let mut client = Raw::connect(gateway).await?;
        let answers = client.pipeline(raw::gets(LARGE, 400)).await?;
        wait::let_run(Duration::from_millis(200)).await;
        drop((answers, client));
    }
    Ok(())
}

async fn request_and_read_nothing(gateway: &str) -> Result<()> {
    let mut clients = Vec::new();
    for _ in 0..10 {
        clients.push(Raw::connect(gateway).await?);
    }
    let requests = clients.iter().flat_map(|client| (0..15).map(|_| client.clone())).map(
        async |mut client: Raw| {
            // Some requests are refused because of the overload; the others keep their response unread.
            client.pipeline(raw::gets(LARGE, 1)).await.ok()
        },
    );
    let unread = join_all(requests).await;
    ensure!(unread.iter().flatten().count() > 100, "most streams are accepted");
    wait::let_run(ATTACK).await;
    Ok(())
}

async fn send_empty_elements(gateway: &str) -> Result<()> {
    let end = Instant::now() + ATTACK;
    let message = raw::empty_elements(4 << 20);
    while Instant::now() < end {
        let mut client = Raw::connect(gateway).await?;
        for path in ["KeyValue/BatchGet", "KeyValue/Batch", "KeyValue/Conditional"] {
            let refused = client.unary(path, message.clone()).await;
            ensure!(refused.is_err(), "{path} accepted two million empty elements");
        }
        let mut answers = client.pipeline(message.clone()).await?;
        ensure!(answers.message().await.is_err(), "the stream continues");
    }
    Ok(())
}

async fn stall_commits(gateway: &str) -> Result<()> {
    let mut clients = Vec::new();
    for _ in 0..10 {
        clients.push(Raw::connect(gateway).await?);
    }
    let uploads: Vec<_> = (0..200)
        .map(|number| {
            let mut client = clients[number % clients.len()].clone();
            tokio::spawn(async move { client.begin_commit(1 << 20).await })
        })
        .collect();
    wait::let_run(ATTACK).await;
    uploads.iter().for_each(JoinHandle::abort);
    Ok(())
}

async fn connect_and_send_nothing(address: &str) -> Result<()> {
    let silent = join_all((0..SILENT_CONNECTIONS).map(|_| TcpStream::connect(address))).await;
    ensure!(silent.iter().filter(|connected| connected.is_ok()).count() > 1_000, "connections");
    wait::let_run(ATTACK / 2).await;
    // A new connection is still accepted.
    let began = Instant::now();
    let mut client = Raw::connect(address).await.context("a new client")?;
    let answer = client.unary("KeyValue/Get", Bytes::new()).await;
    let code = answer.err().map(|status| status.code());
    ensure!(matches!(code, Some(Code::InvalidArgument | Code::Unimplemented)), "{code:?}");
    speed::at_most("a new client", began.elapsed(), SLOWEST_MAX)
}
