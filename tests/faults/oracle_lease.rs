//! Placement's leader is paused or cut off while it holds the oracle's lease. The test calls the members directly, so
//! it can ask the old leader after a new one has answered.

use anyhow::{Context as _, Result, ensure};
use rangedb_placement_client::{member_channel, placement_client};
use rangedb_proto::internal::v1::{TimestampBatch, TimestampRequest};
use rangedb_service::grpc;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, admin, http, wait};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

const LIMIT: Duration = Duration::from_secs(60);
/// An old leader that has not answered by then waits for its quorum.
const ANSWER_WAIT: Duration = Duration::from_millis(500);
const FETCHES: u32 = 100;
const ROUNDS: &str = "rangedb_placement_leadership_rounds_total";

/// A stream of timestamps from one member.
struct Oracle {
    member: usize,
    requests: mpsc::Sender<TimestampRequest>,
    batches: Streaming<TimestampBatch>,
}

impl Oracle {
    /// Connects past the proxies, which forward only for processes of the cluster.
    async fn open(cluster: &ProcessCluster, member: usize) -> Result<Self> {
        let mut arguments = cluster.placement[member].arguments.iter();
        arguments.find(|argument| *argument == "--listen");
        let channel =
            grpc::PeerChannel::new(grpc::endpoint(arguments.next().context("it listens")?)?);
        let (requests, outgoing) = mpsc::channel(1);
        let mut rpc = placement_client(member_channel(channel, None));
        let batches = rpc.timestamps(ReceiverStream::new(outgoing)).await?.into_inner();
        Ok(Self { member, requests, batches })
    }

    /// The stream of the first member that hands out a timestamp, and that timestamp.
    async fn of_leader(cluster: &ProcessCluster, except: Option<usize>) -> Result<(Self, u64)> {
        wait::until("a member hands out timestamps", LIMIT, async || {
            for member in (0..cluster.placement.len()).filter(|member| Some(*member) != except) {
                if let Ok(mut oracle) = Self::open(cluster, member).await {
                    let timestamp = oracle.fetch().await?;
                    return Ok((oracle, timestamp));
                }
            }
            anyhow::bail!("no member leads")
        })
        .await
    }

    async fn ask(&self) -> Result<()> {
        Ok(self.requests.send(TimestampRequest { count: 1, ..Default::default() }).await?)
    }

    async fn answer(&mut self) -> Result<u64> {
        Ok(self.batches.message().await?.context("the stream has ended")?.first)
    }

    async fn fetch(&mut self) -> Result<u64> {
        self.ask().await?;
        self.answer().await
    }
}

/// The leader, the last of [`FETCHES`] timestamps, and the quorum rounds meanwhile.
async fn count_rounds(cluster: &ProcessCluster) -> Result<(Oracle, u64, f64)> {
    let (mut oracle, mut last) = Oracle::of_leader(cluster, None).await?;
    let metrics = &cluster.placement[oracle.member].http;
    let before = http::metric(metrics, ROUNDS).await?;
    for _ in 0..FETCHES {
        last = oracle.fetch().await?;
    }
    Ok((oracle, last, http::metric(metrics, ROUNDS).await? - before))
}

/// The leader, which has just handed out most of its timestamps without a quorum round, and the last of them.
async fn leader_with_lease(cluster: &ProcessCluster) -> Result<(Oracle, u64)> {
    wait::until("the leader has a lease", LIMIT, async || {
        let (oracle, last, rounds) = count_rounds(cluster).await?;
        ensure!(rounds < f64::from(FETCHES / 2), "{rounds} rounds for {FETCHES} fetches");
        Ok((oracle, last))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_or_cut_off_leader_hands_out_nothing_below_its_successor() -> Result<()> {
    let topology = Topology { nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start_with_faults(topology).await?;
    let (_, _, rounds) =
        wait::until("fetches", LIMIT, async || count_rounds(&cluster).await).await?;
    ensure!(rounds >= f64::from(FETCHES), "by default, {rounds} rounds for {FETCHES} fetches");
    admin::set_config(&cluster.client().await?, "lease_reads", "true").await?;
    for is_paused in [true, false] {
        let (mut old, last) = leader_with_lease(&cluster).await?;
        let leader = cluster.placement[old.member].process();
        let others = cluster.placement.iter().map(|member| member.process());
        let others = others.filter(|other| *other != leader && !is_paused);
        let cut =
            cluster.network()?.cut(others.flat_map(|other| [(leader, other), (other, leader)]));
        if is_paused {
            cluster.placement[old.member].child()?.signal("-STOP")?;
        }
        let (_, newer) = Oracle::of_leader(&cluster, Some(old.member)).await?;
        ensure!(newer > last, "{newer} after {last}");
        // The old leader may have ended the stream.
        let _ended = old.ask().await;
        if is_paused {
            cluster.placement[old.member].child()?.signal("-CONT")?;
        }
        if let Ok(Ok(timestamp)) = timeout(ANSWER_WAIT, old.answer()).await {
            ensure!(timestamp > newer, "the old leader handed out {timestamp} after {newer}");
        }
        drop(cut);
    }
    cluster.finish(UNDER_FAULTS).await
}
