//! Key spaces: their rules, the shares of their byte limits, the bounds of their ranges, and the versions they keep.

use crate::support::{
    FakeNode, Quorum, admin, bootstrap_of, eventually, halves, refused, registration, soon,
    split_of,
};
use rangedb_placement_client::{PlacementClient, PlacementRpc};
use rangedb_proto::coverage::coverage;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::node_command::Command;
use rangedb_proto::v1;
use rangedb_types::Span;
use tonic::Code;

const MIB: u64 = 1 << 20;

fn cache(prefix: &'static str, bytes_max: u64) -> v1::Keyspace {
    let eviction = v1::Eviction::Lru.into();
    v1::Keyspace { prefix: prefix.into(), bytes_max, eviction, ttl_default_ms: 0, history_ms: 0 }
}

fn set(keyspace: v1::Keyspace) -> v1::SetKeyspaceRequest {
    v1::SetKeyspaceRequest { keyspace: Some(keyspace), replace: false, remove_history: false }
}

fn keyspaces_of(command: &Command) -> Option<wire::Keyspaces> {
    match command {
        Command::Keyspaces(keyspaces) => Some(keyspaces.clone()),
        _ => None,
    }
}

/// Sets the key space `cache/`, and lets the node confirm its rules.
async fn set_and_confirm(client: &PlacementClient, node: &mut FakeNode, bytes_max: u64) {
    let call = async { admin!(client, set_keyspace, set(cache("cache/", bytes_max))).unwrap() };
    tokio::pin!(call);
    let has_rules = |command: &Command| keyspaces_of(command).filter(|it| !it.keyspaces.is_empty());
    let rules = tokio::select! {
        biased;
        _ = &mut call => panic!("the call returned before the node had confirmed the rules"),
        rules = node.wait_for(has_rules) => rules,
    };
    node.keyspaces.send_modify(|heartbeat| heartbeat.keyspaces_round = rules.round);
    call.await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_are_checked_listed_and_removed() {
    let mut quorum = Quorum::start(1).await;
    let client = quorum.client();
    let sessions = v1::Keyspace {
        prefix: "sessions/".into(),
        ttl_default_ms: 3_600_000,
        ..v1::Keyspace::default()
    };
    let stored = admin!(client, set_keyspace, set(cache("cache/", MIB))).unwrap();
    assert_eq!(stored.keyspace, Some(cache("cache/", MIB)));
    admin!(client, set_keyspace, set(sessions.clone())).unwrap();
    admin!(client, set_keyspace, set(cache("cache/", 2 * MIB))).unwrap();

    let invalid = Code::InvalidArgument;
    refused(admin!(client, set_keyspace, v1::SetKeyspaceRequest::default()), invalid, "missing")
        .await;
    let odd = v1::Keyspace { eviction: 7, ..cache("odd/", MIB) };
    refused(admin!(client, set_keyspace, set(odd)), invalid, "lru").await;
    refused(admin!(client, set_keyspace, set(cache("c", 0))), invalid, "--bytes-max").await;
    let inside = admin!(client, set_keyspace, set(cache("cache/images/", MIB)));
    refused(inside, Code::FailedPrecondition, "`cache/`").await;

    // The rules are in the replicated state.
    quorum.stop_member(1).await;
    quorum.start_member(1).await;
    let list = async || {
        let listed = admin!(client, list_keyspaces, v1::ListKeyspacesRequest {}).unwrap();
        listed.keyspaces.into_iter().filter_map(|status| status.keyspace).collect::<Vec<_>>()
    };
    assert_eq!(list().await, [cache("cache/", 2 * MIB), sessions.clone()]);
    let meta = v1::GetMetaRequest { key: "_/keyspaces/cache/".to_owned() };
    let meta = admin!(client, get_meta, meta).unwrap();
    assert!(meta.value.starts_with(b"{"), "{meta:?}");
    let remove = v1::RemoveKeyspaceRequest { prefix: "cache/".into() };
    admin!(client, remove_keyspace, remove.clone()).unwrap();
    refused(admin!(client, remove_keyspace, remove), Code::NotFound, "`cache/`").await;
    assert_eq!(list().await, [sessions]);
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_receive_the_rules_and_their_shares_of_the_limit() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let mut first = FakeNode::register(&client, registration(1)).await.unwrap();
    let none = first.wait_for(keyspaces_of).await;
    assert!(none.keyspaces.is_empty(), "{none:?}");
    let used = wire::KeyspaceUse {
        prefix: "cache/".into(),
        live_bytes: 15 * MIB,
        disk_bytes: 40 * MIB,
        ranges: 1,
        coverage: coverage(&Span::of_prefix(b"cache/")),
        ..wire::KeyspaceUse::default()
    };
    first.keyspaces.send_modify(|heartbeat| heartbeat.keyspaces.push(used));
    set_and_confirm(&client, &mut first, 100 * MIB).await;
    let allowance = first.wait_for(|it| keyspaces_of(it)?.keyspaces.first()?.allowance).await;
    assert_eq!((allowance.growth_bytes_max, allowance.free_bytes), (80 << 20, 80 * MIB));
    let listed = admin!(client, list_keyspaces, v1::ListKeyspacesRequest {}).unwrap().keyspaces;
    assert_eq!((listed[0].live_bytes, listed[0].disk_bytes), (15 * MIB, 40 * MIB));

    let remove = v1::RemoveKeyspaceRequest { prefix: "cache/".into() };
    admin!(client, remove_keyspace, remove).unwrap();
    let is_empty = |command: &Command| {
        keyspaces_of(command).filter(|keyspaces| keyspaces.keyspaces.is_empty())
    };
    first.wait_for(is_empty).await;
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_space_with_a_byte_limit_has_ranges_of_its_own() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let change = v1::SetConfigRequest {
        name: "replication_factor".to_owned(),
        value: "1".to_owned(),
        expected_version: 0,
    };
    admin!(client, set_config, change).unwrap();
    let mut node = FakeNode::register(&client, registration(1)).await.unwrap();
    let range = node.wait_for(bootstrap_of).await;
    node.report(&range, 5).await;
    set_and_confirm(&client, &mut node, MIB).await;

    let mut whole = range.clone();
    for bound in ["cache/", "cache0"] {
        let split = node.wait_for(split_of).await;
        assert_eq!(split.range_id, whole.range_id.get());
        assert_eq!(split.at, Some(wire::split_range::At::Key(bound.into())));
        let [left, right] = halves(&whole, &split);
        node.report(&left, 5).await;
        node.report(&right, 5).await;
        whole = right;
    }
    eventually("both splits", async || {
        let listed = admin!(client, list_ranges, v1::ListRangesRequest::default()).unwrap();
        listed.ranges.len() == 3
    })
    .await;
    let merge = v1::MergeRangeRequest { range_id: range.range_id.get(), ..Default::default() };
    let merge = admin!(client, merge_range, merge);
    refused(merge, Code::FailedPrecondition, "byte limit").await;
    quorum.stop().await;
}

async fn safe_point(client: &PlacementClient) -> wire::SafePointResponse {
    let ask =
        |mut rpc: PlacementRpc| async move { rpc.safe_point(wire::SafePointRequest {}).await };
    client.call(ask, soon()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holds_protect_versions_from_key_spaces_that_evict() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let hold = v1::HoldVersionRequest { ttl_ms: 60_000, ..Default::default() };
    let hold = admin!(client, hold_version, hold).unwrap();
    let held = safe_point(&client).await;
    assert_eq!(held.unheld_version, hold.version);
    assert!(held.version < hold.version, "the retention is longer");
    let release = v1::ReleaseVersionRequest { hold_id: hold.hold_id };
    admin!(client, release_version, release).unwrap();
    assert!(safe_point(&client).await.unheld_version > hold.version);
    quorum.stop().await;
}
