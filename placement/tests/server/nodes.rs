//! Storage nodes and their streams: registration, the first range, growth, settings, liveness.

use crate::support::{
    FakeNode, Quorum, admin, bootstrap_of, carry_out, change_of, eventually, registration, soon,
};
use rangedb_placement_client::{PlacementClient, PlacementRpc};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::node_command::Command;
use rangedb_proto::v1;
use rangedb_types::{Epoch, RangeDescriptor, ReplicaRole, Span};
use std::time::Duration;
use tonic::Code;

/// Long enough for a command to arrive, if one was sent.
const QUIET: Duration = Duration::from_millis(1_500);

async fn routes(client: &PlacementClient) -> Vec<wire::Route> {
    let lookup = |mut rpc: PlacementRpc| async move {
        rpc.lookup_ranges(wire::LookupRangesRequest::default()).await
    };
    client.call(lookup, soon()).await.unwrap().routes
}

async fn status(client: &PlacementClient) -> v1::ClusterStatusResponse {
    admin!(client, cluster_status, v1::ClusterStatusRequest {}).unwrap()
}

/// A single member with one node that leads the first range.
async fn with_first_range() -> (Quorum, FakeNode, RangeDescriptor) {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let mut node = FakeNode::register(&client, registration(1)).await.unwrap();
    let range = node.wait_for(bootstrap_of).await;
    node.report(&range, 5).await;
    eventually("a leader of the range", async || {
        routes(&client).await.iter().any(|route| route.leader_replica_id != 0)
    })
    .await;
    (quorum, node, range)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_its_id_and_a_wiped_one_is_refused() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let first = FakeNode::register(&client, registration(1)).await.unwrap();
    let second = FakeNode::register(&client, registration(2)).await.unwrap();
    assert_ne!(first.node_id, second.node_id);
    // The response to the first registration was lost, so the node does not know its id.
    let again = FakeNode::register(&client, registration(1)).await.unwrap();
    assert_eq!(again.node_id, first.node_id);
    let known = |request: wire::RegisterNode| wire::RegisterNode {
        cluster_id: first.cluster_id.clone(),
        node_id: first.node_id,
        ..request
    };
    let restarted = FakeNode::register(&client, known(registration(1))).await.unwrap();
    assert_eq!(restarted.node_id, first.node_id);

    let wiped = FakeNode::register(&client, known(registration(9))).await.err().unwrap();
    assert_eq!(wiped.code(), Code::FailedPrecondition);
    assert!(wiped.message().contains("another data folder"), "{wiped}");
    let foreign = wire::RegisterNode { cluster_id: "ab".repeat(16), ..known(registration(1)) };
    let foreign = FakeNode::register(&client, foreign).await.err().unwrap();
    assert_eq!(foreign.code(), Code::FailedPrecondition);
    assert!(foreign.message().contains("--placement"), "{foreign}");
    let unknown = wire::RegisterNode { node_id: 77, ..known(registration(3)) };
    let unknown = FakeNode::register(&client, unknown).await.err().unwrap();
    assert_eq!(unknown.code(), Code::FailedPrecondition);
    let broken = wire::RegisterNode { store_id: "x".to_owned(), ..registration(4) };
    let broken = FakeNode::register(&client, broken).await.err().unwrap();
    assert_eq!(broken.code(), Code::InvalidArgument);
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_range_is_created_once_when_many_nodes_register_at_once() {
    let quorum = Quorum::start(3).await;
    let client = quorum.client();
    let nodes = (1..=5).map(|store| FakeNode::register(&client, registration(store)));
    let mut nodes: Vec<_> =
        futures::future::join_all(nodes).await.into_iter().map(Result::unwrap).collect();
    let mut ids: Vec<_> = nodes.iter().map(|node| node.node_id).collect();
    ids.sort_unstable();
    assert_eq!(ids, [1, 2, 3, 4, 5]);
    let received = nodes.iter_mut().map(|node| node.gets(2 * QUIET, |c| bootstrap_of(c).is_some()));
    let received = futures::future::join_all(received).await;
    assert_eq!(received.iter().filter(|received| **received).count(), 1);
    let routes = routes(&client).await;
    assert_eq!(routes.len(), 1);
    // The command is sent again until a heartbeat reports the range.
    let chosen = received.iter().position(|received| *received).unwrap();
    let range = nodes[chosen].wait_for(bootstrap_of).await;
    assert_eq!(range.span, Span::all());
    assert_eq!(range.epoch, Epoch { version: 1, conf_version: 1 });
    assert_eq!(range.replicas[0].node_id.get(), nodes[chosen].node_id);
    nodes[chosen].report(&range, 5).await;
    eventually("the range's leader is known", async || {
        status(&client).await.pending.iter().all(|pending| !pending.reason.contains("no leader"))
    })
    .await;
    // A few commands may have been on their way.
    let mut late = 0;
    while nodes[chosen].gets(2 * QUIET, |c| bootstrap_of(c).is_some()).await {
        late += 1;
        assert!(late < 4, "the command is sent again although a heartbeat reported the range");
    }
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_grows_to_three_voters_as_nodes_join() {
    let (quorum, mut leader, mut range) = with_first_range().await;
    let client = quorum.client();
    let shortage = format!("range {} needs 3 replicas, 1 node is up", range.range_id);
    eventually("the reason", async || {
        status(&client).await.pending.iter().any(|pending| pending.reason == shortage)
    })
    .await;
    let _second = FakeNode::register(&client, registration(2)).await.unwrap();
    let change = leader.wait_for(change_of).await;
    carry_out(&mut range, &change);
    assert_eq!(range.replicas[1].role, ReplicaRole::Learner);
    leader.report(&range, 5).await;
    // Two voters would be no better than one.
    assert!(!leader.gets(QUIET, |c| change_of(c).is_some()).await);
    let _third = FakeNode::register(&client, registration(3)).await.unwrap();
    let mut steps = 0;
    while range.with_role(ReplicaRole::Voter).count() < 3 {
        let change = leader.wait_for(change_of).await;
        carry_out(&mut range, &change);
        leader.report(&range, 5).await;
        steps += 1;
    }
    // Add a learner, one joint change for both, and leave it.
    assert_eq!(steps, 3);
    assert!(!leader.gets(QUIET, |c| change_of(c).is_some()).await, "no further change is needed");
    eventually("the range map has the new replicas", async || {
        let request = v1::ListRangesRequest::default();
        let ranges = admin!(client, list_ranges, request).unwrap().ranges;
        ranges[0].conf_version == range.epoch.conf_version
    })
    .await;
    let ranges = admin!(client, list_ranges, v1::ListRangesRequest::default()).unwrap();
    assert!(!ranges.more);
    assert_eq!(ranges.ranges[0].leader_node_id, leader.node_id);
    assert_eq!(ranges.ranges[0].size_bytes, Some(4_096));
    assert!(ranges.ranges[0].replicas.iter().all(|replica| replica.role == "voter"));
    let done = async || {
        let status = status(&client).await;
        status.operators.is_empty() && status.pending.is_empty()
    };
    eventually("no operators and no pending work", done).await;
    let status = status(&client).await;
    assert_eq!((status.ranges, status.nodes.len(), status.placement.len()), (1, 3, 1));
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_without_effect_is_sent_again_and_is_the_same() {
    let (quorum, mut leader, range) = with_first_range().await;
    let _second = FakeNode::register(&quorum.client(), registration(2)).await.unwrap();
    let first = leader.wait_for(change_of).await;
    leader.report(&range, 5).await;
    let second = leader.wait_for(change_of).await;
    assert_eq!(first, second);
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_and_addresses_reach_nodes_at_once() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let mut node = FakeNode::register(&client, registration(1)).await.unwrap();
    let config = |command: &Command| match command {
        Command::Config(config) => Some(config.clone()),
        _ => None,
    };
    let nodes = |command: &Command| match command {
        Command::Nodes(nodes) => Some(nodes.clone()),
        _ => None,
    };
    assert_eq!(node.wait_for(config).await.settings["replication_factor"], "3");
    assert_eq!(node.wait_for(nodes).await.nodes.len(), 1);
    let change = v1::SetConfigRequest {
        name: "replication_factor".to_owned(),
        value: "5".to_owned(),
        expected_version: 0,
    };
    admin!(client, set_config, change).unwrap();
    assert_eq!(node.wait_for(config).await.settings["replication_factor"], "5");
    let watch =
        |mut rpc: PlacementRpc| async move { rpc.watch_nodes(wire::WatchNodesRequest {}).await };
    let mut watch = client.call(watch, soon()).await.unwrap();
    assert_eq!(watch.message().await.unwrap().unwrap().nodes.len(), 1);
    let second = FakeNode::register(&client, registration(2)).await.unwrap();
    for received in [node.wait_for(nodes).await, watch.message().await.unwrap().unwrap()] {
        assert_eq!(received.nodes.len(), 2);
        assert!(received.nodes.iter().any(|node| node.node_id == second.node_id));
    }
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_heartbeats_is_suspect_then_down_and_its_range_has_no_leader() {
    let (quorum, leader, _range) = with_first_range().await;
    let client = quorum.client();
    let change = v1::SetConfigRequest {
        name: "node_dead_after".to_owned(),
        value: "10s".to_owned(),
        expected_version: 0,
    };
    admin!(client, set_config, change).unwrap();
    let state = async || {
        let nodes = admin!(client, list_nodes, v1::ListNodesRequest {}).unwrap().nodes;
        nodes[0].state.clone()
    };
    leader.heartbeat(wire::Heartbeat::default()).await;
    eventually("up", async || state().await == "up").await;
    drop(leader);
    eventually("suspect", async || state().await == "suspect").await;
    eventually("down", async || state().await == "down").await;
    eventually("no leader", async || {
        let request = v1::ListRangesRequest::default();
        admin!(client, list_ranges, request).unwrap().ranges[0].leader_node_id == 0
    })
    .await;
    assert_eq!(routes(&client).await[0].leader_replica_id, 0);
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_of_ranges_receive_a_split() {
    let (quorum, leader, range) = with_first_range().await;
    let client = quorum.client();
    let watch = async |after_revision| {
        let open = |mut rpc: PlacementRpc| async move {
            rpc.watch_ranges(wire::WatchRangesRequest { after_revision, whole_map: false }).await
        };
        client.call(open, soon()).await.unwrap()
    };
    let mut changes = watch(0).await;
    let first = changes.message().await.unwrap().unwrap();
    assert!(
        first.routes.is_empty() && first.revision > 0,
        "only later changes are sent: {first:?}"
    );

    let mut left = range.clone();
    left.epoch.version += 1;
    left.span.end = b"m".to_vec();
    let mut right = left.clone();
    right.range_id.0 += 1_000;
    right.span = Span { start: b"m".to_vec(), end: Vec::new() };
    for replica in &mut right.replicas {
        replica.replica_id.0 += 1_000;
    }
    leader.report(&left, 5).await;
    leader.report(&right, 5).await;
    let mut received = std::collections::BTreeMap::new();
    while received.len() < 2 {
        for route in changes.message().await.unwrap().unwrap().routes {
            let range = route.range.unwrap();
            received.insert(range.start.clone(), (range.range_id, route.leader_replica_id));
        }
    }
    let expected = [&left, &right].map(|range| {
        let leader = range.replicas[0].replica_id.get();
        (range.span.start.clone().into(), (range.range_id.get(), leader))
    });
    assert_eq!(received, expected.into());
    let again = watch(first.revision).await.message().await.unwrap().unwrap();
    assert_eq!(again.routes.len(), 2, "a watch that resumes misses nothing");
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_of_ranges_receive_the_whole_map_and_new_leaders() {
    let (quorum, leader, range) = with_first_range().await;
    let client = quorum.client();
    let open = |mut rpc: PlacementRpc| async move {
        rpc.watch_ranges(wire::WatchRangesRequest { after_revision: 0, whole_map: true }).await
    };
    let mut changes = client.call(open, soon()).await.unwrap();
    let mut next_routes = async || loop {
        let routes = changes.message().await.unwrap().unwrap().routes;
        if !routes.is_empty() {
            break routes;
        }
    };
    let map = routes(&client).await;
    assert_eq!(next_routes().await, map);
    let lost_leaderships = vec![range.range_id.get()];
    leader.heartbeat(wire::Heartbeat { lost_leaderships, ..wire::Heartbeat::default() }).await;
    leader.report(&range, 6).await;
    assert_eq!(next_routes().await, map, "the leader is new, and the descriptor is the same");
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_cluster_does_not_grow_placements_log() {
    let (quorum, leader, range) = with_first_range().await;
    let client = quorum.client();
    let revision =
        async || admin!(client, list_meta, v1::ListMetaRequest::default()).unwrap().revision;
    let before = revision().await;
    for _ in 0..20 {
        leader.report(&range, 5).await;
    }
    assert_eq!(revision().await, before);
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_end_with_the_next_leader_when_their_member_stops_leading() {
    let mut quorum = Quorum::start(3).await;
    let client = quorum.client();
    let mut node = FakeNode::register(&client, registration(1)).await.unwrap();
    let range = node.wait_for(bootstrap_of).await;
    node.report(&range, 5).await;
    let old = quorum.leader().await;
    quorum.stop_member(old).await;
    let refusal = node.end().await;
    assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");
    assert!(refusal.metadata().contains_key("rangedb-placement-leader"));
    client.invalidate_leader();
    let request = wire::RegisterNode {
        cluster_id: node.cluster_id.clone(),
        node_id: node.node_id,
        ..registration(1)
    };
    let again = FakeNode::register(&client, request).await.unwrap();
    assert_eq!(again.node_id, node.node_id);
    // The range map is stored; leaders are reported again.
    assert_eq!(routes(&client).await.len(), 1);
    again.report(&range, 5).await;
    eventually("the leader", async || routes(&client).await[0].leader_replica_id != 0).await;
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_quorum_ends_a_new_stream_when_it_stops() {
    let mut quorum = Quorum::start(3).await;
    let client = quorum.client();
    let node = FakeNode::register(&client, registration(1)).await.unwrap();
    let leader = quorum.leader().await;
    let followers = quorum.members.extract_if(.., |id, _| *id != leader);
    futures::future::try_join_all(followers.map(|(_, member)| member.shutdown())).await.unwrap();
    let (cluster_id, node_id) = (node.cluster_id.clone(), node.node_id);
    let request = wire::RegisterNode { cluster_id, node_id, ..registration(1) };
    // Unless the leader has already noticed, the stream waits for a quorum.
    let _stream = FakeNode::register(&client, request).await;
    let stopped = quorum.members.remove(&leader).unwrap().shutdown().await;
    assert!(stopped.is_ok(), "{stopped:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_more_leaders_are_listed_than_there_are_ranges() {
    let (quorum, first, range) = with_first_range().await;
    let client = quorum.client();
    let second = FakeNode::register(&client, registration(2)).await.unwrap();
    // The first node does not report that it has lost the leadership.
    first.keyspaces.send_modify(|heartbeat| heartbeat.leaders = 1);
    second.report(&range, 6).await;
    eventually("only the second node leads", async || {
        status(&client).await.nodes.iter().map(|node| node.leaders).eq([0, 1])
    })
    .await;
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_are_not_reduced_while_a_node_reports_damage() {
    let (quorum, node, _) = with_first_range().await;
    let client = quorum.client();
    let set_factor = async |value: &str| {
        let (name, value) = ("replication_factor".to_owned(), value.to_owned());
        let change = v1::SetConfigRequest { name, value, expected_version: 0 };
        admin!(client, set_config, change)
    };
    for (damage, is_refused) in [("a page cannot be repaired", true), ("repaired: a file", false)] {
        node.keyspaces.send_modify(|heartbeat| heartbeat.damage = vec![damage.to_owned()]);
        eventually("the damage is reported", async || {
            status(&client).await.damage.iter().any(|it| it.ends_with(damage))
        })
        .await;
        let status = status(&client).await;
        assert_eq!(status.damage_node_ids, [status.nodes[0].node_id]);
        set_factor("5").await.unwrap();
        let refusal = set_factor("1").await.err().map(|error| error.to_string());
        assert_eq!(refusal.is_some_and(|it| it.contains("wait for the repair")), is_refused);
    }
    quorum.stop().await;
}
