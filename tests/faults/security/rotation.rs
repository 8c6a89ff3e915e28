//! All certificates of a cluster, and then their authority, are replaced while clients write.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rangedb_client::{Client, Credentials, Options};
use rangedb_tests::certificates::{Authority, Issued};
use rangedb_tests::http::HttpClient;
use rangedb_tests::processes::ServerProcess;
use rangedb_tests::secured::Secured;
use rangedb_tests::{ProcessCluster, Topology, wait};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const CLIENTS: usize = 64;
/// Limit for all processes to use new files, which they read again every few seconds.
const RELOAD_LIMIT: Duration = Duration::from_secs(30);
/// What a process logs then.
const RELOADED: &str = "new certificates are in use";

/// Writes its own key until `stop`, and returns the last value.
async fn write(
    client: Client,
    number: usize,
    written: Arc<AtomicUsize>,
    stop: CancellationToken,
) -> Result<usize> {
    let mut value = 0;
    while !stop.is_cancelled() {
        value += 1;
        let put = client.put(format!("client/{number}"), value.to_string());
        put.await.with_context(|| format!("write {value} of client {number}"))?;
        written.fetch_add(1, Ordering::Relaxed);
        wait::pause().await;
    }
    Ok(value)
}

/// Waits until every process has logged this number of reloads.
async fn wait_for_reload(cluster: &ProcessCluster, reloads: usize) -> Result<()> {
    for server in servers(cluster) {
        let what = format!("{} uses its new files", server.name());
        wait::until(&what, RELOAD_LIMIT, async || {
            let found = std::fs::read_to_string(&server.log)?.matches(RELOADED).count();
            ensure!(found >= reloads, "{found} of {reloads} reloads");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn servers(cluster: &ProcessCluster) -> impl Iterator<Item = &ServerProcess> {
    cluster.placement.iter().chain(&cluster.nodes).chain(&cluster.gateways)
}

/// The certificates that all ports show to a process that trusts this authority.
async fn shown(
    cluster: &ProcessCluster,
    authority: &Authority,
    own: &Issued,
) -> Result<Vec<Vec<u8>>> {
    let client = HttpClient::encrypted(authority.pem(), Some(own))?;
    let mut shown = Vec::new();
    for server in servers(cluster) {
        for address in [&server.grpc, &server.http] {
            let certificate = client.certificate_of(address).await;
            shown.push(certificate.with_context(|| format!("{} at {address}", server.name()))?);
        }
    }
    Ok(shown)
}

/// An administrator that trusts these authorities.
fn credentials(secured: &Secured, name: &str, authorities: &[&Authority]) -> Result<Credentials> {
    let folder = secured.certificates.client_folder(name, authorities, None)?;
    let credentials = Credentials::default().with_certs_dir(folder)?;
    Ok(credentials.with_api_key(&secured.admin_key())?)
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_their_authority_are_replaced_under_load() -> Result<()> {
    let cluster = ProcessCluster::start(Topology { secure: true, ..Topology::default() }).await?;
    cluster.wait_until_replicated().await?;
    let secured = cluster.secured()?;
    let certificates = &secured.certificates;
    let next = Authority::new("the new authority")?;
    let (old, new) = (&certificates.processes, &next);
    let (written, stop) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
    let both = credentials(secured, "both", &[old, new])?;
    let mut writers = Vec::new();
    for number in 0..CLIENTS {
        let client = Client::connect_as(cluster.endpoints(), &both, Options::default()).await?;
        writers.push(tokio::spawn(write(client, number, Arc::clone(&written), stop.clone())));
    }
    let check_progress = async |stage: &str| {
        let before = written.load(Ordering::Relaxed);
        wait::until("the writers go on", RELOAD_LIMIT, async || {
            ensure!(written.load(Ordering::Relaxed) > before + CLIENTS, "{stage}: {before} writes");
            Ok(())
        })
        .await
    };

    let identity = old.issue(&[&certificates.process_uri("gateway")])?;
    let first = shown(&cluster, old, &identity).await?;
    certificates.certify(old)?;
    wait_for_reload(&cluster, 1).await?;
    let second = shown(&cluster, old, &identity).await?;
    ensure!(second.iter().all(|it| !first.contains(it)), "a port shows its old certificate");
    check_progress("new certificates of the old authority").await?;

    certificates.trust(&[old, new])?;
    wait_for_reload(&cluster, 2).await?;
    check_progress("both authorities are trusted").await?;

    certificates.certify(new)?;
    wait_for_reload(&cluster, 3).await?;
    let identity = new.issue(&[&certificates.process_uri("gateway")])?;
    shown(&cluster, new, &identity).await?;
    check_progress("certificates of the new authority").await?;

    certificates.trust(&[new])?;
    wait_for_reload(&cluster, 4).await?;
    check_progress("only the new authority is trusted").await?;

    stop.cancel();
    let last = try_join_all(writers).await?.into_iter().collect::<Result<Vec<_>>>()?;
    let current = credentials(secured, "new", &[new])?;
    let client = Client::connect_as(cluster.endpoints(), &current, Options::default());
    let client = client.await.context("a client that trusts only the new authority")?;
    for (number, value) in last.into_iter().enumerate() {
        let found = client.get(format!("client/{number}")).await?.context("it was written")?;
        ensure!(found.value == value.to_string(), "client {number}: {found:?} instead of {value}");
    }
    let outdated = credentials(secured, "old", &[old])?;
    let outdated = Client::connect_as(cluster.endpoints(), &outdated, Options::default()).await;
    ensure!(outdated.is_err(), "a client that trusts only the old authority was connected");
    cluster.finish(super::ATTACKED).await
}
