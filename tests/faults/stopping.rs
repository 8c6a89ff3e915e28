//! After SIGTERM a process has one deadline, whatever hangs, and a peer that is paused does not make a stop unclean.

use anyhow::{Result, ensure};
use rangedb_client::Client;
use rangedb_tests::child::Child;
use rangedb_tests::server::{Server, start_all};
use rangedb_tests::sync_delays::{HUNG, SyncDelays};
use rangedb_tests::{ProcessCluster, Topology};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The ten seconds of the manual, and some for a busy machine.
const EXIT_LIMIT: Duration = Duration::from_millis(11_500);
const UNCLEAN: &str = "unclean shutdown";
/// The preface of HTTP/2, and empty settings.
const OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The connection of a client that has been paused since it connected.
async fn paused_client(address: &str) -> Result<TcpStream> {
    let mut connection = TcpStream::connect(address).await?;
    connection.write_all(OPENING).await?;
    connection.read_u8().await?;
    Ok(connection)
}

async fn expect_exit(child: &mut Child) -> Result<()> {
    let status = child.terminate(EXIT_LIMIT).await?;
    ensure!(status.success(), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_parts_of_a_server_whose_disk_hangs_share_one_deadline() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let delays = SyncDelays::new(folder.path())?;
    let mut servers = [Server::new(folder.path(), "--cluster-init")?];
    servers[0].environment = delays.environment();
    start_all(&mut servers).await?;
    let client = Client::connect([&servers[0].client]).await?;
    client.put("key", "kept").await?;
    delays.set(servers[0].child()?.id(), HUNG)?;
    let impatient = client.with_timeout(Duration::from_millis(500));
    ensure!(impatient.put("other", "unknown").await.is_err(), "the disk hangs");
    let _paused = paused_client(&servers[0].client).await?;
    expect_exit(servers[0].child()?).await?;
    ensure!(servers[0].log()?.contains(UNCLEAN), "{}", servers[0].log()?);
    start_all(&mut servers).await?;
    ensure!(Client::connect([&servers[0].client]).await?.get("key").await?.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn separate_services_whose_disks_hang_end_in_time() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    let delays = SyncDelays::new(cluster.folder())?;
    cluster.servers().for_each(|server| server.environment.extend(delays.environment()));
    let mut cluster = cluster.start_all().await?;
    let client = cluster.client().await?.with_timeout(Duration::from_millis(500));
    for server in cluster.servers() {
        delays.set(server.child()?.id(), HUNG)?;
    }
    ensure!(client.put("key", "unknown").await.is_err(), "the disk hangs");
    let children =
        cluster.servers().map(|server| async move { expect_exit(server.child()?).await });
    futures::future::try_join_all(children).await?;
    cluster.servers().try_for_each(|server| server.kill())?;
    cluster.finish(&[""]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_peer_does_not_make_a_stop_unclean() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.client().await?.put("key", "value").await?;
    cluster.nodes[0].child()?.signal("-STOP")?;
    let _paused = paused_client(&cluster.gateways[0].grpc).await?;
    tokio::try_join!(cluster.placement[0].stop(), cluster.gateways[0].stop())?;
    for server in [&cluster.placement[0], &cluster.gateways[0]] {
        let log = std::fs::read_to_string(&server.log)?;
        ensure!(!log.contains(UNCLEAN), "{}: {log}", server.name());
    }
    cluster.nodes[0].kill()?;
    cluster.finish(rangedb_tests::logs::UNDER_FAULTS).await
}
