//! Three servers keep serving while one link is broken or one port is closed, and doctor names the fault.
//!
//! The tests also print the longest time without a write, for these faults and for the end of placement's leader.

use super::diagnosis::run;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::Client;
use rangedb_tests::network::Network;
use rangedb_tests::processes::{Kind, Process, READY_LIMIT};
use rangedb_tests::server::{Server, endpoints};
use rangedb_tests::workload::Profile;
use rangedb_tests::{Workload, admin, http, seed, speed, wait};
use std::path::Path;
use std::time::{Duration, Instant};

/// The name of a server in the network.
const fn process(index: usize) -> Process {
    Process { kind: Kind::Node, number: index }
}

/// Three servers whose peer addresses are those of proxies, under a light load.
struct Cluster {
    servers: Vec<Server>,
    network: Network,
    workload: Workload,
    /// The index of the server that leads placement, and of another one that leads the only range.
    placement_leader: usize,
    range_leader: usize,
}

impl Cluster {
    async fn start(folder: &Path) -> Result<Self> {
        let (mut servers, network) = (Server::three(folder, "")?, Network::default());
        let listeners: Vec<_> = servers.iter().map(|server| server.peer.clone()).collect();
        for (index, listener) in listeners.iter().enumerate() {
            let proxy = network.proxy(process(index), listener)?;
            servers.iter_mut().for_each(|it| it.flags = it.flags.replace(listener, &proxy));
            servers[index].peer = proxy;
        }
        for (index, server) in servers.iter_mut().enumerate() {
            server.flags.push_str(&format!(" --peer-listen {}", listeners[index]));
            server.start()?;
            network.register(process(index), server.child()?.id());
        }
        for server in &servers {
            server.wait_until_ready().await?;
        }
        let client = Client::connect(endpoints(&servers)).await?;
        admin::wait_until_replicated(&client, 3).await?;
        // Only a leader that an administrator has moved stays away from placement's leader.
        admin::transfer_leader_of_first_range(&client).await?;
        let index_of = |peer: &str| servers.iter().position(|server| server.peer == peer);
        let (placement_leader, range_leader) =
            wait::until("two servers have the two leaderships", READY_LIMIT, async || {
                let placement = index_of(&admin::placement_leader(&client).await?);
                let nodes = admin::nodes(&client).await?;
                let range = nodes.iter().find(|node| node.leaders > 0).context("no leader")?;
                let leaders = placement.zip(index_of(&range.address)).context("no servers")?;
                if leaders.0 == leaders.1 {
                    admin::transfer_leader_of_first_range(&client).await?;
                }
                Some(leaders).filter(|(a, b)| a != b).context("one server had both")
            })
            .await?;
        let profile = Profile { writers: 3, readers: 1, ..Profile::new(seed()) };
        let workload = Workload::start(&endpoints(&servers), profile).await?;
        workload.wait_until_resumed(Instant::now(), READY_LIMIT).await?;
        Ok(Self { servers, network, workload, placement_leader, range_leader })
    }

    /// Waits until every writer is served again, although the fault lasts.
    async fn expect_writes(&self, fault: &str, began: Instant, bound: Duration) -> Result<()> {
        // A write may still get through just after the fault has begun.
        wait::let_run(Duration::from_secs(1)).await;
        self.workload.wait_until_resumed(Instant::now(), READY_LIMIT).await?;
        let pause = self.workload.longest_pause(began, Instant::now());
        speed::at_most(format!("the longest time without a write after {fault}"), pause, bound)
    }

    /// Waits until doctor has a finding with all of these sentences, and reports no server as cut off.
    async fn expect_broken_links(&self, sentences: &[String]) -> Result<()> {
        wait::until("doctor names the links", READY_LIMIT, async || {
            let report = run(&endpoints(&self.servers), "doctor").await?;
            let findings = report["problems"].as_array().context("no list")?;
            let of_rule = |rule: &str| findings.iter().find(|it| it["rule"] == rule);
            let text = of_rule("broken_link").with_context(|| format!("{report:#}"))?.to_string();
            ensure!(sentences.iter().all(|sentence| text.contains(sentence)), "{text}");
            ensure!(of_rule("cut_off").is_none(), "{report:#}");
            Ok(())
        })
        .await
    }

    async fn expect_readiness(&self, index: usize, expected: u16) -> Result<()> {
        let address = self.servers[index].http_listen.as_ref().context("it was set")?;
        wait::until(&format!("server {index} answers {expected}"), READY_LIMIT, async || {
            let (status, reason) = http::get(address, "/health/ready").await?;
            ensure!(status == expected, "{reason}");
            Ok(())
        })
        .await
    }

    fn cannot_be_called(&self, index: usize) -> String {
        format!("the server at {} runs, but cannot be called by", self.servers[index].peer)
    }

    /// Checks every acknowledged write through one server.
    async fn verify_through(self, index: usize) -> Result<()> {
        let client = Client::connect([&self.servers[index].client]).await?;
        println!("{:?}", self.workload.stop().await?.verify(&client).await?);
        Ok(())
    }
}

/// Regression: the range's leader kept its lease through the third server, and got no timestamps.
#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_while_the_link_between_two_leaders_is_cut() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = Cluster::start(folder.path()).await?;
    let (a, b) = (cluster.range_leader, cluster.placement_leader);
    let began = Instant::now();
    let _cut = cluster.network.cut([(process(a), process(b)), (process(b), process(a))]);
    cluster.expect_writes("a cut link", began, Duration::from_secs(5)).await?;
    cluster.expect_broken_links(&[a, b].map(|index| cluster.cannot_be_called(index))).await?;
    // Both leaders move to the third server, so every server can write.
    for (index, server) in cluster.servers.iter().enumerate() {
        let client = Client::connect([&server.client]).await?;
        let put = async || Ok(client.put("other", "value").await?);
        wait::until("each server accepts a write", READY_LIMIT, put).await?;
        cluster.expect_readiness(index, 200).await?;
    }
    cluster.verify_through(a).await
}

/// Regression: placement's leader kept leading, because its own calls were answered.
#[tokio::test(flavor = "multi_thread")]
async fn placements_leader_gives_way_while_its_port_is_closed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let cluster = Cluster::start(folder.path()).await?;
    let (closed, open) = (cluster.placement_leader, cluster.range_leader);
    let others = || (0..3).filter(move |index| *index != closed);
    let began = Instant::now();
    let _cut = cluster.network.cut_calls(others().map(|index| (process(index), process(closed))));
    cluster.expect_writes("a closed port", began, Duration::from_secs(5)).await?;
    let direction = "calls in the other direction work".to_owned();
    cluster.expect_broken_links(&[cluster.cannot_be_called(closed), direction]).await?;
    cluster.expect_readiness(closed, 503).await?;
    for index in others() {
        cluster.expect_readiness(index, 200).await?;
    }
    cluster.verify_through(open).await
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_pause_briefly_when_placements_leader_ends() -> Result<()> {
    for (signal, bound_ms) in [("-KILL", 1_300), ("-TERM", 300)] {
        let folder = tempfile::tempdir()?;
        let mut cluster = Cluster::start(folder.path()).await?;
        let began = Instant::now();
        let leader = cluster.servers[cluster.placement_leader].child()?;
        leader.signal(signal)?;
        leader.wait_for_exit(READY_LIMIT).await?;
        cluster.expect_writes(signal, began, Duration::from_millis(bound_ms)).await?;
        let survivor = cluster.range_leader;
        cluster.verify_through(survivor).await?;
    }
    Ok(())
}
