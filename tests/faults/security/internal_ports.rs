//! Certificates that prove something else than what a port requires.
//!
//! These tests check which kind of process may call which internal service.

use anyhow::{Result, ensure};
use bytes::Bytes;
use prost::Message as _;
use rangedb_proto::internal::v1::HelloRequest;
use rangedb_tests::ProcessCluster;
use rangedb_tests::certificates::{Authority, Issued};
use rangedb_tests::secured::{ADMIN, Secured};
use std::error::Error as _;
use tonic::{Code, Status};

const PLACEMENT: &str = "placement";
const NODE: &str = "storage-node";
const GATEWAY: &str = "gateway";

/// A method of placement or of storage nodes, a kind of process that calls it, and kinds that must not.
const METHODS: [(&str, &str, &str, &[&str]); 20] = [
    (PLACEMENT, "Consensus/Vote", PLACEMENT, &[NODE, GATEWAY]),
    (PLACEMENT, "Consensus/AppendEntries", PLACEMENT, &[NODE, GATEWAY]),
    (PLACEMENT, "Consensus/InstallSnapshot", PLACEMENT, &[NODE, GATEWAY]),
    (PLACEMENT, "Incarnations/Exchange", NODE, &[GATEWAY]),
    (NODE, "Incarnations/Exchange", NODE, &[GATEWAY]),
    (PLACEMENT, "Inspection/Inspect", GATEWAY, &[NODE, PLACEMENT]),
    (NODE, "Inspection/ListContendedKeys", GATEWAY, &[NODE, PLACEMENT]),
    (NODE, "Inspection/Inspect", GATEWAY, &[NODE, PLACEMENT]),
    // These return secrets, or change who may do what.
    (PLACEMENT, "Placement/WatchAuth", GATEWAY, &[NODE]),
    (PLACEMENT, "PlacementBackups/ChangeJob", GATEWAY, &[NODE]),
    (PLACEMENT, "PlacementBackups/ExportMetadata", GATEWAY, &[NODE]),
    (PLACEMENT, "PlacementBackups/FollowMetadata", GATEWAY, &[NODE]),
    (PLACEMENT, "Placement/TokenKey", GATEWAY, &[NODE]),
    (PLACEMENT, "PlacementAdmin/ChangeAuth", GATEWAY, &[NODE]),
    (PLACEMENT, "PlacementAdmin/Recover", GATEWAY, &[NODE]),
    (PLACEMENT, "PlacementAdmin/SetConfig", GATEWAY, &[NODE]),
    (NODE, "RaftTransport/Raft", NODE, &[PLACEMENT, GATEWAY]),
    (NODE, "RaftTransport/Snapshot", NODE, &[PLACEMENT, GATEWAY]),
    (NODE, "Node/ReplicaChecksum", NODE, &[PLACEMENT]),
    (NODE, "Node/Data", GATEWAY, &[]),
];

/// True if the connection was closed, or the call refused because of the caller.
fn is_refusal(status: &Status) -> bool {
    // Only errors of the connection have a source. A call that waits was not refused.
    let is_closed = status.source().is_some() && !status.message().contains("Timeout");
    is_closed || matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied)
}

async fn is_served(
    secured: &Secured,
    address: &str,
    identity: Option<&Issued>,
    method: &str,
) -> bool {
    let Ok(caller) = secured.connect(address, identity).await else { return false };
    let method = format!("rangedb.internal.v1.{method}");
    match caller.attempt(&method, Bytes::new()).await {
        Ok(()) => true,
        Err(status) => !is_refusal(&status),
    }
}

/// Calls internal services with certificates of applications, of other kinds of processes, and of other authorities.
pub async fn check(cluster: &ProcessCluster) -> Result<()> {
    let secured = cluster.secured()?;
    let certificates = &secured.certificates;
    let (processes, clients) = (&certificates.processes, &certificates.clients);
    let application = clients.issue(&[&certificates.client_uri(ADMIN)])?;
    let mut wrong = Vec::new();
    for (server, method, caller, strangers) in METHODS {
        let servers = if server == PLACEMENT { &cluster.placement } else { &cluster.nodes };
        let address = &servers[0].grpc;
        let name = certificates.process_uri(caller);
        let elsewhere = name.replace("://", "://other-");
        let unknown = Authority::new("unknown")?;
        let mut cases = vec![
            ("no certificate", None, false),
            ("an application's", Some(application.clone()), false),
            ("one without a name", Some(processes.issue(&[])?), false),
            ("another cluster's", Some(processes.issue(&[&elsewhere])?), false),
            ("an expired one", Some(processes.issue_expired(&[&name])?), false),
            ("one of the authority for clients", Some(clients.issue(&[&name])?), false),
            ("one of an unknown authority", Some(unknown.issue(&[&name])?), false),
            (caller, Some(processes.issue(&[&name])?), true),
        ];
        for &kind in strangers {
            cases.push((kind, Some(processes.issue(&[&certificates.process_uri(kind)])?), false));
        }
        for (what, identity, is_permitted) in cases {
            let is_served = is_served(secured, address, identity.as_ref(), method).await;
            if is_served != is_permitted {
                let answer = if is_served { "accepted" } else { "refused" };
                wrong.push(format!("{method} with the certificate: {what}: {answer}"));
            }
        }
    }
    ensure!(wrong.is_empty(), "{} wrong answers:\n  {}", wrong.len(), wrong.join("\n  "));
    claim_newer_generation(cluster).await
}

/// Regression: this made the member exit with an error, which the end of the test notices.
async fn claim_newer_generation(cluster: &ProcessCluster) -> Result<()> {
    let secured = cluster.secured()?;
    let node = secured.certificates.processes.issue(&[&secured.certificates.process_uri(NODE)])?;
    let caller = secured.connect(&cluster.placement[0].grpc, Some(&node)).await?;
    let hello = HelloRequest { generation: u64::MAX, caller: None }.encode_to_vec();
    Ok(caller.attempt("rangedb.internal.v1.Placement/Hello", hello.into()).await?)
}

/// Checks that the log filter is protected in every process: `trace` would write keys and values into the logs.
pub async fn log_filters(cluster: &ProcessCluster) -> Result<()> {
    for server in cluster.placement.iter().chain(&cluster.nodes).chain(&cluster.gateways) {
        let request = "PUT /log?filter=trace";
        let response = server.http_client.send(&server.http, request, &[], b"").await?;
        ensure!(matches!(response.status, 401 | 403 | 404), "{}: {response:?}", server.name());
    }
    Ok(())
}
