//! A founder whose data folder is lost founds no second cluster, and one that exists anyway is noticed.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::admin_client::AdminClient;
use rangedb_client::proto::{GetRequest, ListNodesRequest};
use rangedb_client::{Client, Credentials, Error, Options, RangeQuery};
use rangedb_tests::child::{self, Output};
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::processes::READY_LIMIT;
use rangedb_tests::server::{Server, endpoints, start_all};
use rangedb_tests::{ProcessCluster, Topology};
use std::path::Path;
use std::time::Duration;

const CLUSTERS: &str = "different clusters";
const TIMEOUT: Duration = Duration::from_secs(20);

async fn cli(endpoints: &[String], line: &str) -> Result<Output> {
    let line = format!("--endpoints {} {line}", endpoints.join(","));
    let words: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
    child::run("rangedb-cli", &words, READY_LIMIT).await
}

/// Each has a folder of its own, because a server founds no cluster beside the data of one that has not started yet.
async fn two_clusters(folder: &Path) -> Result<[Server; 2]> {
    let server = |name: &str| {
        std::fs::create_dir(folder.join(name))?;
        Server::new(&folder.join(name), "--cluster-init")
    };
    let mut servers = [server("first")?, server("second")?];
    start_all(&mut servers).await?;
    Ok(servers)
}

fn lazy_client(endpoints: Vec<String>) -> Result<Client> {
    let options = Options { timeout: TIMEOUT, prefer_first: true, ..Options::default() };
    Ok(Client::connect_lazy(endpoints, &Credentials::default(), options)?)
}

fn expect_refusal<T: std::fmt::Debug>(result: &Result<T, Error>) -> Result<()> {
    let is_refused = |error: &Error| error.to_string().contains(CLUSTERS);
    ensure!(result.as_ref().is_err_and(is_refused), "{result:?}");
    Ok(())
}

fn expect_replaced(result: &impl std::fmt::Debug) -> Result<()> {
    ensure!(format!("{result:?}").contains("has been replaced"), "{result:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_founder_that_has_grown_founds_no_second_cluster_without_its_folder() -> Result<()>
{
    let folder = tempfile::tempdir()?;
    let mut servers = Server::one_and_two_joining(folder.path())?;
    start_all(&mut servers).await?;
    let grown = cli(&endpoints(&servers), "admin placement grow 3 --wait").await?;
    ensure!(grown.code == Some(0), "{grown:?}");
    servers[0].child()?.kill()?;
    let (data_dir, volume) = (servers[0].data_dir(), folder.path().join("volume"));
    std::fs::rename(&data_dir, &volume)?;
    // The refusal leaves nothing that would let the next start pass.
    for _ in 0..2 {
        servers[0].expect_refusal("admin servers remove").await?;
    }
    std::fs::remove_dir_all(&data_dir)?;
    std::fs::rename(&volume, &data_dir)?;
    start_all(&mut servers[..1]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_separate_member_founds_no_second_cluster_while_a_node_calls() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    cluster.client().await?.put("key", "kept").await?;
    let volume = cluster.folder().join("volume");
    let member = &mut cluster.placement[0];
    member.kill()?;
    std::fs::rename(&member.data_dir, &volume)?;
    let line = child::expect_refusal("rangedb-placement", &member.arguments).await?;
    ensure!(line.contains("was wiped or replaced") && line.contains("still calls"), "{line}");
    // The Kubernetes operator reads this field.
    ensure!(line.trim_end().ends_with(" lost_member_id=1"), "{line}");
    std::fs::rename(&volume, &member.data_dir)?;
    member.start()?;
    cluster.wait_until_ready().await?;
    ensure!(cluster.client().await?.get("key").await?.is_some());
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_endpoints_of_two_clusters() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let servers = two_clusters(folder.path()).await?;
    let doctor = cli(&endpoints(&servers), "admin doctor --output json").await?;
    let report: serde_json::Value = serde_json::from_str(&doctor.stdout)?;
    let mut problems = report["problems"].as_array().context("a list")?.iter();
    let found = problems.find(|it| it["rule"] == "several_clusters").context(doctor.stdout)?;
    ensure!(doctor.code == Some(1) && found["severity"] == "critical", "{found}");
    ensure!(servers.iter().all(|it| found["problem"].to_string().contains(&it.client)), "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_refuses_two_clusters_while_both_answer_and_stays_with_its_own() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = two_clusters(folder.path()).await?;
    let both = endpoints(&servers);
    let refused = cli(&both, "put key mixed").await?;
    ensure!(refused.code == Some(2) && refused.stderr.contains(CLUSTERS), "{refused:?}");
    let client = lazy_client(both.clone())?;
    expect_refusal(&client.put("key", "mixed").await)?;
    expect_refusal(&client.pipeline().put("key", "mixed").await)?;
    let listed = AdminClient::new(client.channel()).list_nodes(ListNodesRequest {}).await;
    ensure!(listed.as_ref().is_err_and(|it| it.message().contains(CLUSTERS)), "{listed:?}");

    servers[1].child()?.kill()?;
    ensure!(client.get("key").await?.is_none(), "a refused write was applied");
    client.put("key", "first").await?;

    // The client is idle while its gateway comes to belong to a new cluster.
    servers[0].child()?.kill()?;
    let (data_dir, volume) = (servers[0].data_dir(), folder.path().join("volume"));
    std::fs::rename(&data_dir, &volume)?;
    start_all(&mut servers).await?;
    expect_refusal(&client.put("key", "mixed").await)?;
    servers[1].child()?.kill()?;
    expect_replaced(&client.get("key").await)?;
    expect_replaced(&client.increment("invoice", 1).await)?;
    expect_replaced(&client.pipeline().put("key", "replaced").await)?;
    expect_replaced(&client.admin().list_nodes(ListNodesRequest {}).await)?;
    let get = GetRequest { key: "key".into(), ..GetRequest::default() };
    ensure!(client.key_value().get(get).await.is_err(), "the generated client has followed");
    let new = lazy_client(both)?;
    ensure!(new.count(RangeQuery::all()).await? == 0, "a refused write was applied");

    servers[0].child()?.kill()?;
    std::fs::remove_dir_all(&data_dir)?;
    std::fs::rename(&volume, &data_dir)?;
    start_all(&mut servers[..1]).await?;
    ensure!(client.get("key").await?.is_some_and(|found| found.value == "first"));
    Ok(())
}
