//! The calls of the etcd port whose round trips are counted.

use crate::cluster::Cluster;
use crate::scenarios::setup::{SETTLING_TIME, timed, until};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join;
use futures::{StreamExt as _, stream};
use rangedb_client::proto::CreateEtcdStoreRequest;
use rangedb_etcd::wire::compare::{CompareTarget, TargetUnion};
use rangedb_etcd::wire::{self, kv_client::KvClient, lease_client::LeaseClient};
use rangedb_etcd::wire::{lock_client::LockClient, watch_client::WatchClient};
use rangedb_etcd::wire::{request_op::Request, watch_request::RequestUnion};
use rangedb_sim_world::now;
use std::time::Duration;
use tokio::time::sleep;
use tonic::transport::Channel;

const READ_KEY: &str = "read";
const LEASE_SECONDS: i64 = 600;

pub enum EtcdCall {
    Get { serializable: bool },
    Put,
    WatchedPut,
    Txn,
    Grant,
    Renewal,
    Lock,
}

pub async fn prepare(cluster: &Cluster) -> Result<()> {
    let request = CreateEtcdStoreRequest { prefix: "etcd/".into(), ..Default::default() };
    cluster.client().admin().create_etcd_store(request).await.context("a new store")?;
    for endpoint in cluster.etcd_endpoints() {
        let mut keys = KvClient::new(rangedb_grpc::endpoint(&endpoint)?.connect_lazy());
        until("the store serves", async || Ok(keys.put(put(READ_KEY.into())).await?)).await?;
    }
    Ok(())
}

impl EtcdCall {
    pub async fn time(&self, channel: &Channel, name: &str) -> Result<Duration> {
        let (mut keys, key) = (KvClient::new(channel.clone()), Bytes::from(name.to_owned()));
        match *self {
            Self::Get { serializable } => {
                let key = READ_KEY.into();
                timed(keys.range(wire::RangeRequest { key, serializable, ..Default::default() }))
                    .await
            }
            Self::Put => timed(keys.put(put(key))).await,
            Self::WatchedPut => watched_put(channel, key).await,
            Self::Txn => {
                let revision = put_two(&mut keys, name, None).await?;
                sleep(SETTLING_TIME).await;
                timed(put_two(&mut keys, name, Some(revision))).await
            }
            Self::Grant => timed(grant(channel)).await,
            Self::Renewal => {
                let id = grant(channel).await?;
                sleep(SETTLING_TIME).await;
                timed(renew(channel, id)).await
            }
            Self::Lock => {
                let (mut locks, lease) = (LockClient::new(channel.clone()), grant(channel).await?);
                sleep(SETTLING_TIME).await;
                let began = now();
                let key =
                    locks.lock(wire::LockRequest { name: key, lease }).await?.into_inner().key;
                let time = now().saturating_sub(began);
                locks.unlock(wire::UnlockRequest { key }).await?;
                Ok(time)
            }
        }
    }
}

pub fn put(key: Bytes) -> wire::PutRequest {
    wire::PutRequest { key, value: "value".into(), ..Default::default() }
}

/// Puts two keys, which must have the revision if one is given. Returns their new revision.
async fn put_two(keys: &mut KvClient<Channel>, name: &str, revision: Option<i64>) -> Result<i64> {
    let mut request = wire::TxnRequest::default();
    for key in [1, 2].map(|number| Bytes::from(format!("{name}/{number}"))) {
        request.compare.extend(revision.map(|revision| wire::Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        }));
        request.success.push(wire::RequestOp { request: Some(Request::RequestPut(put(key))) });
    }
    let answer = keys.txn(request).await?.into_inner();
    ensure!(answer.succeeded, "the comparison has failed");
    Ok(answer.header.context("an answer has no header")?.revision)
}

async fn watched_put(channel: &Channel, key: Bytes) -> Result<Duration> {
    let create = wire::WatchCreateRequest { key: key.clone(), ..Default::default() };
    let request = wire::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut answers = WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
    ensure!(answers.message().await?.is_some_and(|it| it.created), "the watch is not created");
    sleep(SETTLING_TIME).await;
    let event = async {
        while answers.message().await?.context("the watch has ended")?.events.is_empty() {}
        anyhow::Ok(())
    };
    let mut keys = KvClient::new(channel.clone());
    Ok(try_join(timed(event), timed(keys.put(put(key)))).await?.0)
}

pub async fn grant(channel: &Channel) -> Result<i64> {
    let request = wire::LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 };
    Ok(LeaseClient::new(channel.clone()).lease_grant(request).await?.into_inner().id)
}

async fn renew(channel: &Channel, id: i64) -> Result<()> {
    let renewal = tokio_stream::once(wire::LeaseKeepAliveRequest { id });
    let answers = LeaseClient::new(channel.clone()).lease_keep_alive(renewal).await?;
    let answer = answers.into_inner().message().await?;
    ensure!(answer.is_some_and(|it| it.ttl == LEASE_SECONDS), "the lease has ended");
    Ok(())
}
