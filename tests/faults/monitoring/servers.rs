//! The same files with `rangedb-cli server`, whose three parts have one HTTP port.

use super::prometheus::Prometheus;
use super::{dashboards, drill};
use anyhow::{Result, ensure};
use rangedb_client::Client;
use rangedb_tests::server::{Server, endpoints};
use rangedb_tests::{admin, wait};

const NO_LEADER: &str = "ALERTS{alertname='RangeDBPlacementWithoutLeader', cluster='main'}";
const DOWN: &str = "ALERTS{alertname='RangeDBProcessDown', alertstate='firing'}";

#[tokio::test(flavor = "multi_thread")]
async fn servers_count_once_and_their_lost_majority_raises_an_alert() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut servers = Server::three(folder.path(), "")?;
    servers.iter_mut().try_for_each(Server::start)?;
    let clients = endpoints(&servers);
    let http: Vec<_> = servers.iter().filter_map(|server| server.http_listen.clone()).collect();
    let prometheus = Prometheus::start_for_servers(folder.path(), &http)?;
    let connect = async || Ok(Client::connect(clients.clone()).await?);
    let client = wait::until("a server answers", super::LIMIT, connect).await?;
    admin::wait_until_replicated(&client, 3).await?;
    let _load = drill::load(&client);
    prometheus.wait_until_scraped().await?;

    prometheus.wait_for("sum(rangedb_process_ready) == 3").await?;
    prometheus.wait_for("sum(rangedb_node_replicas) == 3 * sum(rangedb_node_leaders) == 3").await?;
    // These servers have neither certificates nor encryption.
    dashboards::check_panels(&prometheus, &["rangedb_certificate_", "rangedb_encryption_"]).await?;
    // Placement reports the whole disk of the machine, which the test does not control.
    prometheus.wait_for("absent(ALERTS{alertname!~'RangeDBDisk.*'})").await?;

    servers[0].child()?.kill()?;
    let down = prometheus.wait_for(DOWN).await?;
    ensure!(down.len() == 1 && down[0]["metric"]["instance"] == http[0], "{down:?}");
    prometheus.wait_for("ALERTS{alertname='RangeDBNodeDown', alertstate='firing'}").await?;
    prometheus.wait_for(&format!("absent({NO_LEADER})")).await?;
    servers[1].child()?.kill()?;
    prometheus.wait_for(&format!("{NO_LEADER} and ALERTS{{alertstate='firing'}}")).await?;
    prometheus.check_rules().await
}
