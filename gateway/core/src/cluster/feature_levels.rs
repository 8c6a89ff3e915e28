//! Synchronizes feature levels with placement during upgrades of the cluster (`docs/internals/feature-levels.md`).
//!
//! The gateway reports the levels that it supports, and acknowledges the cluster's level. Invariant: a gateway that
//! does not support the cluster's target level stops with an error; any other failure is retried.

use super::{Cluster, FeedEnd, OPEN_TIMEOUT, PlacementFeed, RETRY_PAUSE_MAX};
use bytes::Bytes;
use rangedb_placement_client::{PlacementClient, is_misdirected, placement_client};
use rangedb_proto::internal::v1::GatewayLevels;
use rangedb_types::{ClusterLevels, FeatureGate};
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response};

/// Maximum number of reports about this gateway's feature levels that wait to be sent to placement.
const REPORTS_MAX: usize = 4;

/// What the gateway reports to placement.
pub struct FeatureLevelSync {
    pub levels: FeatureGate,
    pub cluster: Arc<Cluster>,
    /// Address that clients connect to.
    pub address: String,
    /// With an etcd port: the prefix of its store, and the URL that clients connect to.
    pub etcd: Option<(Bytes, String)>,
    /// Gets the reason if this gateway has to stop.
    pub failed: watch::Sender<Option<String>>,
}

impl PlacementFeed for FeatureLevelSync {
    async fn connect(&mut self, placement: &PlacementClient) -> FeedEnd {
        let began = Instant::now();
        match self.follow(placement).await {
            Err(why) => {
                tracing::error!(why, "this gateway cannot be part of its cluster");
                self.failed.send_replace(Some(why));
                FeedEnd::Final
            }
            Ok(()) if began.elapsed() > RETRY_PAUSE_MAX => FeedEnd::Interrupted,
            Ok(()) => FeedEnd::Failed,
        }
    }
}

impl FeatureLevelSync {
    fn report(&self) -> GatewayLevels {
        let (etcd_store, etcd_url) = self.etcd.clone().unwrap_or_default();
        GatewayLevels {
            supported: Some(self.levels.supported().announced().into()),
            acknowledged: self.levels.cluster().target.get().into(),
            address: self.address.clone(),
            software_version: env!("CARGO_PKG_VERSION").to_owned(),
            etcd_store,
            etcd_url,
        }
    }

    /// Opens a stream to placement's leader, and adopts the feature levels that arrive on it until the stream ends.
    /// Fails with the reason if this release does not support the cluster's feature level, or cannot run beside another
    /// process.
    async fn follow(&self, placement: &PlacementClient) -> Result<(), String> {
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let Ok(leader) = placement.leader(deadline).await else { return Ok(()) };
        let (reports, outgoing) = mpsc::channel(REPORTS_MAX);
        let queued = reports.try_send(self.report());
        queued.expect("a new queue is empty");
        let mut client = placement_client(leader.channel.clone());
        let opened = timeout_at(deadline, client.sync_levels(ReceiverStream::new(outgoing))).await;
        let Ok(opened) = opened else { return Ok(()) };
        let status = match opened.map(Response::into_inner) {
            Err(status) => Some(status),
            Ok(mut answers) => loop {
                let answer = tokio::select! {
                    biased;
                    answer = answers.message() => answer,
                    () = placement.leader_replaced(&leader) => Ok(None),
                };
                let Ok(Some(levels)) = answer else { break answer.err() };
                let levels = ClusterLevels::from(levels);
                self.levels.supported().check(levels.target).map_err(|error| error.to_string())?;
                self.levels.raise(levels);
                self.cluster.has_levels.send_replace(true);
                if reports.try_send(self.report()).is_err() {
                    return Ok(());
                }
            },
        };
        placement.invalidate(&leader, status.as_ref());
        let refusal =
            status.filter(|it| it.code() == Code::FailedPrecondition && !is_misdirected(it));
        refusal.map_or(Ok(()), |status| Err(status.message().to_owned()))
    }
}
