//! A client that can reach a storage node's port sends forged Raft messages.

use anyhow::{Context as _, Result, ensure};
use futures::stream;
use prost::Message as _;
use rangedb_client::proto::RangeStatus;
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::raft_transport_client::RaftTransportClient;
use rangedb_service::grpc;
use rangedb_tests::{ProcessCluster, Topology, admin, http, wait};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);
/// Time for the node to exit or to remove its replica.
const EFFECT: Duration = Duration::from_millis(500);
const REFUSED: &str = "rangedb_raft_messages_refused_total";
/// A node that placement does not know.
const UNKNOWN_NODE: u64 = 99;

/// The fields used of `eraftpb.Message`.
#[derive(Clone, PartialEq, prost::Message)]
struct RaftMessage {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(uint64, tag = "3")]
    from: u64,
    #[prost(uint64, tag = "4")]
    term: u64,
    #[prost(uint64, tag = "8")]
    commit: u64,
}

const HEARTBEAT_KIND: u64 = 8;

/// A message to the only replica of a range, from a replica that seems to have joined later.
fn message(range: &RangeStatus, to: u64, raft: Option<RaftMessage>) -> wire::RaftMessage {
    let from = UNKNOWN_NODE;
    let raft = raft.map(|raft| RaftMessage { to, from, ..raft }.encode_to_vec());
    wire::RaftMessage {
        range_id: range.range_id,
        from_replica_id: from,
        to_replica_id: to,
        from_node_id: UNKNOWN_NODE,
        epoch: Some(wire::Epoch { version: range.version, conf_version: range.conf_version + 1 }),
        message: raft.unwrap_or_default().into(),
        ..Default::default()
    }
}

/// Regression: each of these messages made the node exit, or remove its only copy of the data.
fn forged(range: &RangeStatus) -> Vec<(&'static str, wire::RaftMessage)> {
    let own = range.replicas[0].replica_id;
    let heartbeat = |term, commit| {
        Some(RaftMessage { kind: HEARTBEAT_KIND, term, commit, ..Default::default() })
    };
    let removed = wire::RangeDescriptor {
        range_id: range.range_id,
        start: range.start.clone(),
        end: range.end.clone(),
        epoch: Some(wire::Epoch { version: range.version, conf_version: range.conf_version + 9 }),
        replicas: vec![wire::Replica { replica_id: UNKNOWN_NODE, node_id: UNKNOWN_NODE, role: 0 }],
    };
    let larger = wire::Epoch { version: range.version + 9, conf_version: 9 };
    let merged = wire::RangeDescriptor { range_id: 777, epoch: Some(larger), ..removed.clone() };
    let notice =
        |range_of| wire::RaftMessage { removal_proof: Some(range_of), ..message(range, own, None) };
    vec![
        ("a commit index beyond the log", message(range, own, heartbeat(1 << 20, 1 << 40))),
        ("the highest term", message(range, own, heartbeat(u64::MAX, 0))),
        ("a removal", notice(removed)),
        ("a merge", notice(merged)),
        ("a later replica on the same node", message(range, own + 1_000, heartbeat(1 << 20, 0))),
        (
            "a later range with the same keys",
            wire::RaftMessage {
                range_id: 778,
                epoch: Some(larger),
                ..message(range, own, heartbeat(9, 0))
            },
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_raft_messages_neither_end_a_node_nor_remove_its_replica() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client().await?;
    client.put("kept", "value").await?;
    let range = admin::ranges(&client).await?.into_iter().next().context("there is a range")?;

    let placement = PlacementClient::new(vec![cluster.placement[0].grpc.clone()]);
    placement.leader(tokio::time::Instant::now() + LIMIT).await?;
    let hello = wire::RaftHello {
        cluster_id: placement.cluster_id().context("it answered")?.to_string(),
        from_node_id: UNKNOWN_NODE,
        to_node_id: range.replicas[0].node_id,
    };
    let channel = grpc::endpoint(&cluster.nodes[0].grpc)?.connect().await?;
    for (what, message) in forged(&range) {
        let frame = wire::RaftMessages {
            hello: Some(hello.clone()),
            messages: vec![message],
            support: Some(wire::SupportHeader::default()),
            ..Default::default()
        };
        let mut rpc = RaftTransportClient::new(channel.clone());
        rpc.raft(stream::iter([frame])).await.with_context(|| what.to_owned())?;
        wait::let_run(EFFECT).await;
        cluster.nodes[0].child()?.is_running().with_context(|| what.to_owned())?;
        let found = client.get("kept").await.with_context(|| what.to_owned())?;
        ensure!(
            found.is_some_and(|found| &found.value[..] == b"value"),
            "{what}: the value is gone"
        );
        client.put("kept", "value").await.with_context(|| what.to_owned())?;
    }
    let refused = http::metric(&cluster.nodes[0].http, REFUSED).await?;
    ensure!(refused >= 2.0, "{refused} messages were refused");
    cluster.finish(&[]).await
}
