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
use tonic::{Code, Status};

/// Maximum number of reports about this gateway's feature levels that wait to be sent to placement.
const REPORTS_MAX: usize = 4;

/// Why a stream ended.
enum StreamEnd {
    Broken,
    /// This release does not support the cluster's feature level, or cannot run beside another process.
    Refused(String),
}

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
            StreamEnd::Refused(why) => {
                tracing::error!(why, "this gateway cannot be part of its cluster");
                self.failed.send_replace(Some(why));
                FeedEnd::Final
            }
            StreamEnd::Broken if began.elapsed() > RETRY_PAUSE_MAX => FeedEnd::Interrupted,
            StreamEnd::Broken => FeedEnd::Failed,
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
    async fn follow(&self, placement: &PlacementClient) -> StreamEnd {
        let deadline = Instant::now() + OPEN_TIMEOUT;
        let Ok(leader) = placement.leader(deadline).await else { return StreamEnd::Broken };
        let (reports, outgoing) = mpsc::channel(REPORTS_MAX);
        let queued = reports.try_send(self.report());
        queued.expect("a new queue is empty");
        let mut client = placement_client(leader.channel.clone());
        let opened = timeout_at(deadline, client.sync_levels(ReceiverStream::new(outgoing))).await;
        let mut answers = match opened {
            Ok(Ok(answers)) => answers.into_inner(),
            Ok(Err(status)) => {
                placement.invalidate(&leader, Some(&status));
                return stream_end(&status);
            }
            Err(_) => return StreamEnd::Broken,
        };
        loop {
            let answer = tokio::select! {
                biased;
                answer = answers.message() => answer,
                () = placement.leader_replaced(&leader) => Ok(None),
            };
            match answer {
                Ok(Some(levels)) => {
                    let levels = ClusterLevels::from(levels);
                    if let Err(error) = self.levels.supported().check(levels.target) {
                        return StreamEnd::Refused(error.to_string());
                    }
                    self.levels.raise(levels);
                    self.cluster.has_levels.send_replace(true);
                    if reports.try_send(self.report()).is_err() {
                        return StreamEnd::Broken;
                    }
                }
                Ok(None) => {
                    placement.invalidate(&leader, None);
                    return StreamEnd::Broken;
                }
                Err(status) => {
                    placement.invalidate(&leader, Some(&status));
                    return stream_end(&status);
                }
            }
        }
    }
}

fn stream_end(status: &Status) -> StreamEnd {
    if status.code() == Code::FailedPrecondition && !is_misdirected(status) {
        StreamEnd::Refused(status.message().to_owned())
    } else {
        StreamEnd::Broken
    }
}
