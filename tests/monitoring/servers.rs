//! The same files with `rangedb-cli server`, whose three parts have one HTTP port.

use crate::prometheus::Prometheus;
use crate::{dashboards, drill};
use anyhow::{Result, ensure};
use rangedb_client::Client;
use rangedb_tests::child::Child;
use rangedb_tests::{admin, ports, wait};
use std::path::Path;

const NO_LEADER: &str = "ALERTS{alertname='RangeDBPlacementWithoutLeader', cluster='main'}";
const DOWN: &str = "ALERTS{alertname='RangeDBProcessDown', alertstate='firing'}";

fn addresses() -> Result<Vec<String>> {
    (0..3).map(|_| ports::free_address()).collect()
}

fn start_servers(folder: &Path, clients: &[String], http: &[String]) -> Result<Vec<Child>> {
    let peers = addresses()?;
    let environment =
        [("RANGEDB_STORAGE_NODE__DISK_CAPACITY", "16GiB"), ("RANGEDB_MEMORY_LIMIT", "1GiB")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let start = |index: usize| {
        let role = if index == 0 { "--cluster-init --peers" } else { "--join" };
        let (list, peer, client, http) =
            (peers.join(","), &peers[index], &clients[index], &http[index]);
        let line = format!(
            "server {role} {list} --peer-address {peer} --client-address {client} --http-listen {http} --data-dir"
        );
        let data_dir = folder.join(index.to_string());
        let mut words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        words.push(data_dir.display().to_string());
        Child::spawn_in("rangedb-cli", &words, &environment, None, &data_dir.with_extension("log"))
    };
    (0..3).map(start).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_count_once_and_their_lost_majority_raises_an_alert() -> Result<()> {
    let (folder, clients, http) = (tempfile::tempdir()?, addresses()?, addresses()?);
    let mut servers = start_servers(folder.path(), &clients, &http)?;
    let prometheus = Prometheus::start_for_servers(folder.path(), &http)?;
    let connect = async || Ok(Client::connect(clients.clone()).await?);
    let client = wait::until("a server answers", crate::LIMIT, connect).await?;
    admin::wait_until_replicated(&client, 3).await?;
    let _load = drill::load(&client);
    prometheus.wait_until_scraped().await?;

    prometheus.wait_for("sum(rangedb_process_ready) == 3").await?;
    prometheus.wait_for("sum(rangedb_node_replicas) == 3 * sum(rangedb_node_leaders) == 3").await?;
    // These servers have neither certificates nor encryption.
    dashboards::check_panels(&prometheus, &["rangedb_certificate_", "rangedb_encryption_"]).await?;
    // Placement reports the whole disk of the machine, which the test does not control.
    prometheus.wait_for("absent(ALERTS{alertname!~'RangeDBDisk.*'})").await?;

    servers[0].kill()?;
    let down = prometheus.wait_for(DOWN).await?;
    ensure!(down.len() == 1 && down[0]["metric"]["instance"] == http[0], "{down:?}");
    prometheus.wait_for("ALERTS{alertname='RangeDBNodeDown', alertstate='firing'}").await?;
    prometheus.wait_for(&format!("absent({NO_LEADER})")).await?;
    servers[1].kill()?;
    prometheus.wait_for(&format!("{NO_LEADER} and ALERTS{{alertstate='firing'}}")).await?;
    prometheus.check_rules().await
}
