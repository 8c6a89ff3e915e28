//! Secured clusters under attack: calls without permission, forged credentials, foreign certificates, hostile clients.
//!
//! Cases that need no cluster of their own share one, and all of them run even if one fails.

mod attacks;
mod audit_files;
mod audit_lines;
mod exhausted;
mod forged;
mod internal_ports;
mod isolation;
mod leaks;
mod matrix;
mod original;
mod overload;
mod passwords;
mod queries;
mod report;
mod revocation;
mod rotation;
mod routes;
mod saved_files;
mod settings;
mod text;
mod transactions;
mod users;

use anyhow::Result;
use rangedb_tests::{ProcessCluster, Topology};
use report::Report;

/// One process of each kind.
const SMALL: Topology =
    Topology { placement: 1, nodes: 1, gateways: 1, node_settings: String::new(), secure: true };

/// Messages of servers that were attacked.
const ATTACKED: &[&str] = &["handshake", "certificate", "refused"];

#[tokio::test(flavor = "multi_thread")]
async fn only_permitted_calls_are_served() -> Result<()> {
    let cluster = ProcessCluster::start(SMALL).await?;
    let mut report = Report::default();
    report.add("the original commands", original::check(&cluster).await);
    let columns = users::columns(&cluster).await?;
    report.add("every gRPC method", matrix::check(&columns).await);
    report.add("every REST route", routes::check(&cluster, &columns).await);
    report.add("spans", attacks::spans(&cluster).await);
    report.add("forbidden keys beside permitted ones", attacks::mixed_keys(&cluster).await);
    report.add("queries", queries::check(&cluster).await);
    report.add("cursors", attacks::cursors(&cluster).await);
    report.add("transactions of others", transactions::check(&cluster).await);
    report.add("reservations", transactions::reservations(&cluster).await);
    report.add("invented transaction ids", transactions::invented_ids(&cluster).await);
    report.add("forged tokens", forged::check(&cluster).await);
    report.add("client certificates", forged::certificates(&cluster).await);
    report.add("records of access control", leaks::records(&cluster).await);
    report.finish()?;
    cluster.finish(ATTACKED).await
}

#[tokio::test(flavor = "multi_thread")]
async fn attackers_stay_outside_and_delay_nobody() -> Result<()> {
    let cluster = ProcessCluster::start(SMALL).await?;
    let mut report = Report::default();
    report.add("internal ports", internal_ports::check(&cluster).await);
    report.add("log filters", internal_ports::log_filters(&cluster).await);
    report.add("open streams of revoked users", revocation::open_streams(&cluster).await);
    report.add("failed logins", overload::failed_logins(&cluster).await);
    report.add("stalled handshakes", overload::stalled_handshakes(&cluster).await);
    report.add("idle streams", overload::idle_streams(&cluster).await);
    report.add("endless logins", overload::endless_logins(&cluster).await);
    report.add("a flood of logins", overload::login_flood(&cluster).await);
    report.add("metrics", leaks::metrics(&cluster).await);
    report.finish()?;
    cluster.finish(ATTACKED).await
}
