//! The rules of `admin doctor`, on a survey of all servers through the public API.
//!
//! The rule `logged_error` never applies, because simulated servers keep no recent log. Faults cause errors, such as
//! that of a wrong clock, which it would report for ten minutes. The counters of a run list them instead.

use crate::cluster::{Cluster, Role};
use anyhow::{Result, ensure};
use futures::future::join_all;
use rangedb_client::Client;
use rangedb_diagnosis::{
    Addressee, ClusterFacts, Survey, SurveyedProcess, cluster_facts, diagnose,
};
use rangedb_host::wall_time;
use rangedb_proto::v1::diagnostics_client::DiagnosticsClient;
use std::time::Duration;
use tokio::time::timeout;

const CALL_LIMIT: Duration = Duration::from_secs(5);

pub async fn ask_placement(client: &Client) -> Result<ClusterFacts> {
    let mut admin = client.admin();
    macro_rules! ask {
        ($method:ident, $request:expr, $limit:expr) => {
            timeout($limit, admin.$method($request)).await??.into_inner()
        };
    }
    Ok(cluster_facts!(ask, CALL_LIMIT, CALL_LIMIT, usize::MAX))
}

pub async fn check(cluster: &Cluster, client: &Client, facts: ClusterFacts) -> Result<()> {
    let taken = wall_time();
    let listed = Addressee::listed_by_placement(&facts).into_iter();
    let mut processes = join_all(listed.map(|addressee| inspect(client, addressee))).await;
    for (index, address) in cluster.endpoints().iter().enumerate() {
        processes.push(inspect(&cluster.client_of(index), Addressee::gateway(address)).await);
    }
    let mut found = diagnose(&Survey { taken, cluster: Ok(facts), processes, cut_off: Vec::new() });
    // These notes only describe what the seed has chosen.
    found.retain(|diagnosis| !["leader_region", "node_empty"].contains(&diagnosis.rule));
    found.retain(|diagnosis| !diagnosis.problem.starts_with("replication_factor is "));
    if cluster.servers_of(Role::Member).len() < 3 {
        found.retain(|diagnosis| diagnosis.rule != "few_members");
    }
    ensure!(found.is_empty(), "doctor finds {found:?}");
    Ok(())
}

async fn inspect(gateway: &Client, addressee: Addressee) -> SurveyedProcess {
    let (asked, mut rpc) = (wall_time(), DiagnosticsClient::new(gateway.channel()));
    let answer = rpc.inspect_process(addressee.request(false)).await;
    let answer = answer.map(|it| it.into_inner().report).map_err(|status| status.to_string());
    let mut process = addressee.with_answer(asked, wall_time(), answer);
    if let Ok(report) = &mut process.report {
        // All servers name the same real process, so doctor would take them for the parts of one.
        report.process.clone_from(&report.instance);
        // The worst state of all servers, among them those that were killed while their disks were full.
        // `check_nodes` checks the states that the nodes report to placement.
        report.gauges.remove("rangedb_process_disk_state");
    }
    process
}
