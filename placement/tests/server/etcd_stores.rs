//! Stores of the etcd API: their feature level, and the versions they keep.

use crate::support::{Quorum, admin, listener, refused, soon};
use rangedb_host::SystemClock;
use rangedb_placement_client::PlacementRpc;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::v1;
use rangedb_types::{FeatureLevel, SupportedLevels, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::Code;

fn store(prefix: &'static str, retention_ms: u64) -> wire::AddEtcdStoreRequest {
    wire::AddEtcdStoreRequest { prefix: prefix.into(), retention_ms, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_store_is_refused_at_the_first_feature_level() {
    let addresses = BTreeMap::from([(1, listener().local_addr().unwrap().to_string())]);
    let folder = tempfile::tempdir().unwrap();
    let mut quorum = Quorum { folder, addresses, members: BTreeMap::new() };
    let first = SupportedLevels { min: FeatureLevel::FIRST, max: FeatureLevel::FIRST };
    let member =
        rangedb_placement::start_at(quorum.settings(1), Arc::new(SystemClock::new()), first);
    quorum.members.insert(1, member.await.unwrap());
    quorum.ready().await;
    let client = quorum.client();
    let added = admin!(client, add_etcd_store, store("e/", 0));
    refused(added, Code::FailedPrecondition, "admin upgrade finalise").await;
    let listed = admin!(client, list_etcd_stores, v1::ListEtcdStoresRequest::default()).unwrap();
    assert!(listed.stores.is_empty());
    quorum.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_store_keeps_versions_for_the_longer_of_two_retentions() {
    let quorum = Quorum::start(1).await;
    let client = quorum.client();
    let long = admin!(client, add_etcd_store, store("long/", 3_600_000)).unwrap();
    admin!(client, add_etcd_store, store("short/", 1_000)).unwrap();
    let ask =
        |mut rpc: PlacementRpc| async move { rpc.safe_point(wire::SafePointRequest {}).await };
    let answer = client.call(ask, soon()).await.unwrap();
    let [own, short] = &answer.prefixes[..] else { panic!("{answer:?}") };
    assert_eq!(short.version, answer.version);
    let earlier = Timestamp(answer.version).since(Timestamp(own.version));
    // The cluster keeps ten minutes.
    assert_eq!((&own.prefix, earlier.as_secs()), (&long.prefix, 3_000));

    let rewound = wire::AddEtcdStoreRequest { new_id: true, ..store("long/", 0) };
    let rewound = admin!(client, add_etcd_store, rewound).unwrap();
    assert!(rewound.id != long.id && rewound.retention_ms == long.retention_ms);
    quorum.stop().await;
}
