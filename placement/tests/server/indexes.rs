//! Secondary indexes: their feature level.

use crate::support::{Quorum, admin, listener, refused};
use rangedb_host::SystemClock;
use rangedb_proto::v1;
use rangedb_types::{FeatureLevel, SupportedLevels};
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_index_is_refused_at_the_first_feature_level() {
    let addresses = BTreeMap::from([(1, listener().local_addr().unwrap().to_string())]);
    let (folder, members) = (tempfile::tempdir().unwrap(), BTreeMap::new());
    let mut quorum = Quorum { folder, addresses, members };
    let first = SupportedLevels { min: FeatureLevel::FIRST, max: FeatureLevel::FIRST };
    let started =
        rangedb_placement::start_at(quorum.settings(1), Arc::new(SystemClock::new()), first);
    quorum.members.insert(1, started.await.unwrap());
    quorum.ready().await;
    let client = quorum.client();
    let created = admin!(client, create_index, index());
    refused(created, Code::FailedPrecondition, "admin upgrade finalise").await;
    let dropped = admin!(client, drop_index, v1::DropIndexRequest { name: index().name });
    refused(dropped, Code::NotFound, "no index `i`").await;
    quorum.stop().await;
}

fn index() -> v1::CreateIndexRequest {
    let (name, fields) = ("i".to_owned(), vec!["a".to_owned()]);
    v1::CreateIndexRequest { name, prefix: "r/".into(), fields }
}
