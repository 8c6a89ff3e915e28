//! Range jobs and node requests: checked first, run step by step, continued by the next placement leader.

use crate::support::{
    FakeNode, Quorum, admin, bootstrap_of, carry_out, change_of, code, eventually, halves, refused,
    registration, split_of, take_id,
};
use rangedb_placement_client::PlacementClient;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::node_command::Command;
use rangedb_proto::v1;
use rangedb_proto::v1::range_job_status::State;
use rangedb_proto::v1::split_range_request::At;
use rangedb_types::{RangeDescriptor, Replica, ReplicaId, ReplicaRole};
use std::time::Duration;
use tonic::Code;

/// A cluster whose first node leads a range with replicas on the first `replicas` nodes.
struct TestCluster {
    quorum: Quorum,
    nodes: Vec<FakeNode>,
    range: RangeDescriptor,
}

impl TestCluster {
    async fn start(members: u64, nodes: u128, replicas: usize) -> Self {
        let quorum = Quorum::start(members).await;
        let client = quorum.client();
        let change = v1::SetConfigRequest {
            name: "replication_factor".to_owned(),
            value: replicas.to_string(),
            expected_version: 0,
        };
        admin!(client, set_config, change).unwrap();
        let mut first = FakeNode::register(&client, registration(1)).await.unwrap();
        let mut range = first.wait_for(bootstrap_of).await;
        let mut all = vec![first];
        for store in 2..=nodes {
            all.push(FakeNode::register(&client, registration(store)).await.unwrap());
        }
        // Ids only grow, which tells new replicas from old ones.
        for node in &all[1..replicas] {
            let node_id = rangedb_types::NodeId(node.node_id);
            let replica_id = ReplicaId(take_id(&client).await);
            range.replicas.push(Replica { replica_id, node_id, role: ReplicaRole::Voter });
        }
        range.epoch.conf_version += 1;
        all[0].report(&range, 5).await;
        let cluster = Self { quorum, nodes: all, range };
        cluster.wait_until_reported(&client).await;
        cluster
    }

    /// Waits until placement has the present state of the range.
    async fn wait_until_reported(&self, client: &PlacementClient) {
        eventually("the range map is up to date", async || {
            let shown = self.shown(client).await;
            shown.conf_version == self.range.epoch.conf_version && shown.leader_node_id != 0
        })
        .await;
    }

    async fn shown(&self, client: &PlacementClient) -> v1::RangeStatus {
        let request =
            v1::GetRangeRequest { range_id: self.range.range_id.get(), ..Default::default() };
        admin!(client, get_range, request).unwrap().range.unwrap()
    }

    async fn range_job(&self, client: &PlacementClient) -> Option<v1::RangeJobStatus> {
        let request =
            v1::GetRangeRequest { range_id: self.range.range_id.get(), ..Default::default() };
        admin!(client, get_range, request).unwrap().job
    }

    async fn job_is(&self, client: &PlacementClient, state: State) {
        eventually("the end of the job", async || {
            self.range_job(client).await.is_some_and(|job| job.state() == state)
        })
        .await;
    }

    fn split_at(&self, key: &'static str) -> v1::SplitRangeRequest {
        v1::SplitRangeRequest {
            range_id: self.range.range_id.get(),
            at: Some(At::AtKey(key.into())),
            ..v1::SplitRangeRequest::default()
        }
    }

    fn move_to(&self, from: u64, to: u64) -> v1::MoveReplicaRequest {
        v1::MoveReplicaRequest {
            range_id: self.range.range_id.get(),
            from_node_id: from,
            to_node_id: to,
            dry_run: false,
        }
    }

    fn transfer_to(&self, to: u64) -> v1::TransferLeaderRequest {
        let range_id = self.range.range_id.get();
        v1::TransferLeaderRequest { range_id, to_node_id: to, dry_run: false }
    }
}

fn transfer_of(command: &Command) -> Option<wire::TransferLeader> {
    match command {
        Command::TransferLeader(transfer) => Some(*transfer),
        _ => None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_job_is_sent_with_ids_and_continues_under_the_next_leader() {
    let mut cluster = TestCluster::start(3, 1, 1).await;
    let client = cluster.quorum.client();
    let plan = v1::SplitRangeRequest { dry_run: true, ..cluster.split_at("m") };
    let plan = admin!(client, split_range, plan).unwrap();
    assert_eq!((plan.range_id, plan.version), (cluster.range.range_id.get(), 1));
    assert!(plan.steps[0].contains('m'), "{:?}", plan.steps);
    assert_eq!(cluster.range_job(&client).await, None, "it was a dry run");

    admin!(client, split_range, cluster.split_at("m")).unwrap();
    let split = cluster.nodes[0].wait_for(split_of).await;
    assert_eq!(split.epoch, Some(cluster.range.epoch.into()));
    assert_eq!(split.new_replica_ids.len(), 1);
    admin!(client, split_range, cluster.split_at("m")).expect("the same job again");
    let other = admin!(client, split_range, cluster.split_at("t"));
    refused(other, Code::FailedPrecondition, "at m").await;
    let status = admin!(client, cluster_status, v1::ClusterStatusRequest {}).unwrap();
    assert!(status.operators.iter().any(|it| it.reason.contains("administrator")), "{status:?}");

    let leader = cluster.quorum.leader().await;
    cluster.quorum.stop_member(leader).await;
    client.invalidate_leader();
    let again = wire::RegisterNode {
        cluster_id: cluster.nodes[0].cluster_id.clone(),
        node_id: cluster.nodes[0].node_id,
        ..registration(1)
    };
    cluster.nodes[0] = FakeNode::register(&client, again).await.unwrap();
    cluster.nodes[0].report(&cluster.range, 5).await;
    let split = cluster.nodes[0].wait_for(split_of).await;
    for half in halves(&cluster.range, &split) {
        cluster.nodes[0].report(&half, 5).await;
    }
    cluster.job_is(&client, State::Succeeded).await;
    let listed = admin!(client, list_ranges, v1::ListRangesRequest::default()).unwrap();
    assert_eq!(listed.ranges.len(), 2);
    let meta = v1::GetMetaRequest { key: format!("_/range_jobs/{}", cluster.range.range_id) };
    assert_eq!(code(admin!(client, get_meta, meta)), Code::NotFound);
    cluster.quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_at_many_keys_is_one_command_and_finds_its_keys_again_after_another_split() {
    let mut cluster = TestCluster::start(1, 1, 1).await;
    let client = cluster.quorum.client();
    let at = |keys: &[&'static str]| v1::SplitAtKeysRequest {
        keys: keys.iter().map(|key| (*key).into()).collect(),
        ..v1::SplitAtKeysRequest::default()
    };
    for (keys, code, words) in [
        (&[][..], Code::InvalidArgument, "from 1 to 512 keys"),
        (&["a"; 513], Code::InvalidArgument, "from 1 to 512 keys"),
        (&["a", ""], Code::InvalidArgument, "bytes"),
        (&["a", "_/b"], Code::PermissionDenied, "system"),
    ] {
        refused(admin!(client, split_at_keys, at(keys)), code, words).await;
    }
    let (node, range) = (&mut cluster.nodes[0], &cluster.range);
    let execute = async {
        let split = node.wait_for(split_of).await;
        let ids = split.more_parts.iter().flat_map(|it| [it.new_range_id, it.new_replica_ids[0]]);
        assert_eq!(ids.collect::<Vec<_>>(), [2, 3].map(|next| split.new_range_id + next));
        assert_eq!(split.more_parts[0].key, "t");
        // The range is split at only one of the keys.
        let [left, right] = halves(range, &split);
        node.report(&left, 5).await;
        node.report(&right, 5).await;
        let of_right = |it: &Command| split_of(it).filter(|it| it.range_id == right.range_id.get());
        for half in halves(&right, &node.wait_for(of_right).await) {
            node.report(&half, 5).await;
        }
    };
    let ask = async {
        while admin!(client, split_at_keys, at(&["t", "m", "t"])).unwrap().missing_keys > 0 {}
    };
    tokio::join!(execute, ask);
    let again = v1::SplitAtKeysRequest { dry_run: true, ..at(&["m", "t", "x"]) };
    let again = admin!(client, split_at_keys, again).unwrap();
    assert_eq!((again.existing_keys, again.missing_keys), (2, 1));
    cluster.quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_wait_for_the_part_of_a_split_that_is_not_reported_yet() {
    let mut cluster = TestCluster::start(1, 1, 1).await;
    let client = cluster.quorum.client();
    admin!(client, split_range, cluster.split_at("m")).unwrap();
    let split = cluster.nodes[0].wait_for(split_of).await;
    let [left, right] = halves(&cluster.range, &split);
    cluster.nodes[0].report(&left, 5).await;
    cluster.job_is(&client, State::Succeeded).await;

    let in_right = v1::SplitRangeRequest { range_id: 0, dry_run: true, ..cluster.split_at("t") };
    let range_id = left.range_id.get();
    let merge = v1::MergeRangeRequest { range_id, right_range_id: 0, dry_run: true };
    let show = v1::GetRangeRequest { range_id: right.range_id.get(), ..Default::default() };
    let requests = async || {
        tokio::join!(
            async { admin!(client, split_range, in_right.clone()) },
            async { admin!(client, merge_range, merge) },
            async { admin!(client, get_range, show.clone()) },
        )
    };
    let (split, merged, shown) = requests().await;
    refused(split, Code::NotFound, "try again").await;
    refused(merged, Code::NotFound, "try again").await;
    assert_eq!(code(shown), Code::NotFound);

    let mut waiting = Box::pin(requests());
    let early = tokio::time::timeout(Duration::from_millis(100), &mut waiting).await;
    assert!(early.is_err(), "{early:?}");
    cluster.nodes[0].report(&right, 5).await;
    let (split, merged, shown) = waiting.await;
    assert_eq!(split.unwrap().range_id, right.range_id.get());
    assert_eq!(merged.unwrap().range_id, range_id);
    assert_eq!(shown.unwrap().range.unwrap().start, "m");
    cluster.quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_job_runs_all_its_steps() {
    let mut cluster = TestCluster::start(1, 4, 3).await;
    let client = cluster.quorum.client();
    let ids: Vec<_> = cluster.nodes.iter().map(|node| node.node_id).collect();
    admin!(client, move_replica, cluster.move_to(ids[1], ids[3])).unwrap();
    for _ in 0..4 {
        let change = cluster.nodes[0].wait_for(change_of).await;
        carry_out(&mut cluster.range, &change);
        cluster.nodes[0].report(&cluster.range, 5).await;
    }
    cluster.job_is(&client, State::Succeeded).await;
    let mut nodes: Vec<_> =
        cluster.range.replicas.iter().map(|replica| replica.node_id.get()).collect();
    nodes.sort_unstable();
    assert_eq!(nodes, [ids[0], ids[2], ids[3]]);
    assert!(cluster.range.replicas.iter().all(|replica| replica.role == ReplicaRole::Voter));

    admin!(client, transfer_leader, cluster.transfer_to(ids[2])).unwrap();
    let transfer = cluster.nodes[0].wait_for(transfer_of).await;
    let to = cluster.range.replica_on(rangedb_types::NodeId(ids[2])).unwrap();
    assert_eq!(transfer.to_replica_id, to.replica_id.get());
    cluster.nodes[2].report(&cluster.range, 6).await;
    cluster.job_is(&client, State::Succeeded).await;
    let done = admin!(client, transfer_leader, cluster.transfer_to(ids[2])).unwrap();
    assert!(done.steps.is_empty(), "it leads already");
    cluster.quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_requests_for_ranges_are_refused_and_start_nothing() {
    let mut cluster = TestCluster::start(1, 4, 3).await;
    let client = cluster.quorum.client();
    let (invalid, missing, unmet) =
        (Code::InvalidArgument, Code::NotFound, Code::FailedPrecondition);
    let ids: Vec<_> = cluster.nodes.iter().map(|node| node.node_id).collect();
    let id = cluster.range.range_id.get();

    let split = async |request: v1::SplitRangeRequest, code, words| {
        refused(admin!(client, split_range, request), code, words).await;
    };
    split(cluster.split_at(""), invalid, "1 to").await;
    split(cluster.split_at("_/cluster"), Code::PermissionDenied, "system").await;
    let unknown = v1::SplitRangeRequest { range_id: 99, ..cluster.split_at("m") };
    split(unknown, missing, "range 99").await;
    split(v1::SplitRangeRequest::default(), invalid, "one of its keys").await;
    let load = v1::SplitRangeRequest { at: Some(At::By(1)), ..cluster.split_at("") };
    split(load, unmet, "load").await;
    let odd = v1::SplitRangeRequest { at: Some(At::By(7)), ..cluster.split_at("") };
    split(odd, invalid, "neither").await;

    let merge = v1::MergeRangeRequest { range_id: id, ..v1::MergeRangeRequest::default() };
    refused(admin!(client, merge_range, merge), unmet, "last").await;

    let move_ = async |from, to, code, words| {
        refused(admin!(client, move_replica, cluster.move_to(from, to)), code, words).await;
    };
    move_(ids[0], 99, missing, "node 99").await;
    move_(99, ids[3], missing, "node 99").await;
    move_(ids[3], ids[3], unmet, "no replica").await;
    move_(ids[0], ids[1], unmet, "already").await;
    refused(admin!(client, transfer_leader, cluster.transfer_to(ids[3])), unmet, "no replica")
        .await;
    refused(admin!(client, transfer_leader, cluster.transfer_to(99)), missing, "node 99").await;
    let scatter = v1::ScatterRangesRequest {
        start: "b".into(),
        end: "a".into(),
        ..v1::ScatterRangesRequest::default()
    };
    refused(admin!(client, scatter_ranges, scatter), invalid, "smaller").await;
    let unknown = v1::GetRangeRequest { range_id: 99, ..Default::default() };
    refused(admin!(client, get_range, unknown), missing, "range 99").await;

    // A range cannot be split at its bounds.
    admin!(client, split_range, cluster.split_at("m")).unwrap();
    let split_command = cluster.nodes[0].wait_for(split_of).await;
    let [left, right] = halves(&cluster.range, &split_command);
    for half in [&left, &right] {
        cluster.nodes[0].report(half, 5).await;
    }
    cluster.job_is(&client, State::Succeeded).await;
    split(cluster.split_at("m"), invalid, "bound").await;
    split(cluster.split_at("z"), invalid, "not in range").await;
    let right_id = right.range_id.get();
    let at_start = v1::SplitRangeRequest { range_id: right_id, ..cluster.split_at("m") };
    split(at_start, invalid, "bound").await;
    let no_neighbours =
        v1::MergeRangeRequest { range_id: id, right_range_id: id, ..Default::default() };
    refused(admin!(client, merge_range, no_neighbours), unmet, "not the right neighbour").await;
    let job = cluster.range_job(&client).await.unwrap();
    assert_eq!(job.state(), State::Succeeded, "no job was started since");
    cluster.quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_drained_and_removed() {
    let mut cluster = TestCluster::start(1, 4, 3).await;
    let client = cluster.quorum.client();
    let ids: Vec<_> = cluster.nodes.iter().map(|node| node.node_id).collect();
    let drain = |node_id| v1::DrainNodeRequest { node_id, dry_run: false };
    let remove = |node_id| v1::RemoveNodeRequest { node_id, dry_run: false };
    let state = async |node_id| {
        let nodes = admin!(client, list_nodes, v1::ListNodesRequest {}).unwrap().nodes;
        nodes.iter().find(|node| node.node_id == node_id).map(|node| node.state.clone())
    };
    let unmet = Code::FailedPrecondition;
    refused(admin!(client, drain_node, drain(99)), Code::NotFound, "node 99").await;
    refused(admin!(client, remove_node, remove(99)), Code::NotFound, "node 99").await;
    refused(admin!(client, remove_node, remove(ids[1])), unmet, "still holds 1 replica;").await;
    refused(admin!(client, remove_node, remove(ids[3])), unmet, "drain it first").await;

    // A node without replicas is drained at once. After that no other node can be drained.
    admin!(client, drain_node, drain(ids[3])).unwrap();
    eventually("drained", async || state(ids[3]).await.as_deref() == Some("drained")).await;
    refused(admin!(client, drain_node, drain(ids[1])), unmet, "add 1 more").await;
    let undrain = v1::UndrainNodeRequest { node_id: ids[3], dry_run: false };
    admin!(client, undrain_node, undrain).unwrap();
    assert_eq!(state(ids[3]).await.as_deref(), Some("up"));

    let rehearsal = v1::DrainNodeRequest { node_id: ids[1], dry_run: true };
    let plan = admin!(client, drain_node, rehearsal).unwrap();
    assert_eq!((plan.replicas_left, plan.steps.len()), (1, 4));
    assert_eq!(state(ids[1]).await.as_deref(), Some("up"));
    admin!(client, drain_node, drain(ids[1])).unwrap();
    while cluster.range.replica_on(rangedb_types::NodeId(ids[1])).is_some() {
        let change = cluster.nodes[0].wait_for(change_of).await;
        carry_out(&mut cluster.range, &change);
        cluster.nodes[0].report(&cluster.range, 5).await;
    }
    eventually("drained", async || state(ids[1]).await.as_deref() == Some("drained")).await;
    let nothing = admin!(client, drain_node, drain(ids[1])).unwrap();
    assert_eq!((nothing.replicas_left, nothing.steps.len()), (0, 0));
    admin!(client, remove_node, remove(ids[1])).unwrap();
    assert_eq!(state(ids[1]).await, None);
    cluster.nodes[1].end().await;
    let again = wire::RegisterNode {
        cluster_id: cluster.nodes[1].cluster_id.clone(),
        node_id: ids[1],
        ..registration(2)
    };
    let again = FakeNode::register(&client, again).await.err().unwrap();
    assert!(again.message().contains("removed"), "{again}");
    cluster.quorum.stop().await;
}
