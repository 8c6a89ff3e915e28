//! Nodes and members that fail: unreachable nodes, dead nodes, shared addresses, members that are down.

use crate::support::{FakeNode, Quorum, admin, code, eventually, listener, registration, soon};
use rangedb_placement_client::{PlacementClient, PlacementError};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::v1;
use std::time::Duration;
use tonic::Code;

async fn state_of(client: &PlacementClient, node_id: u64) -> (String, String) {
    let nodes = admin!(client, list_nodes, v1::ListNodesRequest {}).unwrap().nodes;
    let node = nodes.into_iter().find(|node| node.node_id == node_id).unwrap();
    (node.state, node.problem)
}

/// Such a node counted as up, and got replicas that never received their data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_its_peers_cannot_reach_is_named_with_its_address_and_why() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let mut nodes = Vec::new();
    for store in 1..=3 {
        nodes.push(FakeNode::register(&client, registration(store)).await.unwrap());
    }
    let lost = nodes[2].node_id;
    let failures = ["", "", "connection refused"];
    let contacts = nodes.iter().zip(1_u128..).zip(failures).map(|((node, store), failure)| {
        let address = registration(store).address;
        wire::PeerReachability { node_id: node.node_id, address, failure: failure.to_owned() }
    });
    // Every heartbeat has the complete list, so a single one would be replaced by the next.
    for node in &nodes[..2] {
        node.keyspaces.send_modify(|heartbeat| heartbeat.peers = contacts.clone().collect());
    }
    eventually("the third node is unreachable", async || {
        state_of(&client, lost).await.0 == "unreachable"
    })
    .await;
    let (_, problem) = state_of(&client, lost).await;
    let address = registration(3).address;
    assert!(problem.contains(&address) && problem.contains("connection refused"), "{problem}");
    assert!(problem.contains("2 of 2") && problem.contains("--advertise"), "{problem}");
    assert_eq!(state_of(&client, nodes[0].node_id).await, ("up".to_owned(), String::new()));
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_can_be_reused_only_after_its_node_has_stopped() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let first = FakeNode::register(&client, registration(1)).await.unwrap();
    let same = || wire::RegisterNode { address: registration(1).address, ..registration(2) };
    let refusal = FakeNode::register(&client, same()).await.err().unwrap();
    assert_eq!(refusal.code(), Code::AlreadyExists);
    let words = [format!("node {}", first.node_id), "--advertise".to_owned()];
    assert!(words.iter().all(|word| refusal.message().contains(word)), "{refusal}");
    // The same node may register again, and so may a new one with an empty folder once the first has stopped.
    let first = FakeNode::register(&client, registration(1)).await.unwrap();
    let old = first.node_id;
    drop(first);
    let mut second = None;
    eventually("the address is free", async || {
        second = FakeNode::register(&client, same()).await.ok();
        second.is_some()
    })
    .await;
    assert_ne!(second.unwrap().node_id, old);
    quorum.stop().await;
}

/// The removal had to wait for `node_dead_after`, although the node had no replicas.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_node_can_be_removed_once_it_is_drained() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let mut nodes = Vec::new();
    for store in 1..=4 {
        nodes.push(FakeNode::register(&client, registration(store)).await.unwrap());
    }
    let node_id = nodes.pop().unwrap().node_id;
    eventually("it has stopped", async || state_of(&client, node_id).await.0 == "suspect").await;
    let remove = v1::RemoveNodeRequest { node_id, dry_run: false };
    let refusal = admin!(client, remove_node, remove);
    assert_eq!(code(refusal), Code::FailedPrecondition, "it may return, and get replicas");
    admin!(client, drain_node, v1::DrainNodeRequest { node_id, dry_run: false }).unwrap();
    admin!(client, remove_node, remove).expect("long before it counts as dead");
    quorum.stop().await;
}

/// A stopped member was listed as a follower, and the last one claimed to be ready.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_are_down_are_shown_and_a_member_without_a_quorum_is_not_ready() {
    let mut quorum = Quorum::start(3).await;
    let client = quorum.client();
    let leader = quorum.leader().await;
    let others: Vec<u64> = quorum.addresses.keys().copied().filter(|id| *id != leader).collect();
    let member = async |id: u64| {
        let members = admin!(client, list_placement, v1::ListPlacementRequest {}).unwrap().members;
        members.into_iter().find(|member| member.id == id).unwrap()
    };
    eventually("both followers have caught up", async || {
        let lag = member(others[0]).await.lag_entries;
        lag == Some(0) && member(others[1]).await.last_contact_ms.is_some()
    })
    .await;
    quorum.stop_member(others[0]).await;
    eventually("it is down", async || member(others[0]).await.role == "down").await;
    assert!(member(others[0]).await.last_contact_ms.is_some_and(|ms| ms >= 2_000));
    assert_eq!(member(others[1]).await.role, "follower");
    assert_eq!(member(leader).await.last_contact_ms, None);

    quorum.stop_member(leader).await;
    let last = &quorum.members[&others[1]];
    eventually("the last one is not ready", async || !last.is_ready()).await;
    let reason = last.not_ready_reason().unwrap();
    assert!(reason.contains("most of its 3 members"), "{reason}");
    quorum.stop().await;
}

/// A process whose configured members were all replaced gets an error that says what to do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_whose_members_were_all_replaced_says_what_to_do() {
    let gone = listener().local_addr().unwrap().to_string();
    let client = PlacementClient::new(vec![gone.clone()]);
    let limit = tokio::time::Instant::now() + Duration::from_secs(2);
    let PlacementError::NoLeader { reason } = client.leader(limit).await.unwrap_err() else {
        panic!("expected `NoLeader`")
    };
    assert!(reason.contains(&gone) && reason.contains("--placement"), "{reason}");
    // After a restart the process can use the addresses that it learned before, because it knows its cluster.
    let quorum = Quorum::start(1).await;
    let known = quorum.client();
    known.leader(soon()).await.unwrap();
    let client = PlacementClient::of_cluster(vec![gone], known.cluster_id());
    client.set_members(&quorum.addresses.values().cloned().collect::<Vec<_>>());
    client.leader(soon()).await.expect("at a learned address");
    quorum.stop().await;
}
