//! Stores of the etcd API, and the versions that they keep.

use crate::support::{Quorum, admin, soon};
use rangedb_placement_client::PlacementRpc;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::Timestamp;

fn store(prefix: &'static str, retention_ms: u64) -> wire::AddEtcdStoreRequest {
    wire::AddEtcdStoreRequest { prefix: prefix.into(), retention_ms, ..Default::default() }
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
