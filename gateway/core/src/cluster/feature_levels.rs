//! Synchronizes feature levels with placement during upgrades of the cluster (`docs/upgrades.md`).
//!
//! Owns: reporting the feature levels that this gateway supports, and acknowledging the cluster's level. Must not
//! know: what depends on the levels. Invariant: a gateway that does not support the cluster's target level stops with
//! an error; any other failure is retried.

use crate::backoff::Backoff;
use bytes::Bytes;
use rangedb_placement_client::{PlacementClient, is_misdirected, placement_client};
use rangedb_proto::internal::v1::GatewayLevels;
use rangedb_types::{ClusterLevels, FeatureGate};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

/// The time limit for opening a stream, and the pauses between attempts.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE_FIRST: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Acknowledgements that may wait to be sent.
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
    /// Address that clients connect to.
    pub address: String,
    /// With an etcd port: the prefix of its store, and the URL that clients connect to.
    pub etcd: Option<(Bytes, String)>,
}

impl FeatureLevelSync {
    fn report(&self) -> GatewayLevels {
        let (etcd_store, etcd_url) = self.etcd.clone().unwrap_or_default();
        GatewayLevels {
            supported: Some(self.levels.supported().into()),
            acknowledged: self.levels.cluster().target.get().into(),
            address: self.address.clone(),
            software_version: env!("CARGO_PKG_VERSION").to_owned(),
            etcd_store,
            etcd_url,
        }
    }

    /// Follows the cluster's feature level until cancelled, or until this gateway has to stop.
    pub async fn run(
        self,
        placement: &PlacementClient,
        failed: watch::Sender<Option<String>>,
        cancel: CancellationToken,
    ) {
        let mut backoff = Backoff::new(RETRY_PAUSE_FIRST, RETRY_PAUSE_MAX);
        loop {
            let began = Instant::now();
            let end = tokio::select! {
                () = cancel.cancelled() => return,
                end = self.follow(placement) => end,
            };
            if let StreamEnd::Refused(why) = end {
                tracing::error!(why, "this gateway cannot be part of its cluster");
                failed.send_replace(Some(why));
                return;
            }
            if began.elapsed() > RETRY_PAUSE_MAX {
                backoff.reset();
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(backoff.pause()) => {}
            }
        }
    }

    /// Follows one stream to its end.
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
            match answers.message().await {
                Ok(Some(levels)) => {
                    let levels = ClusterLevels::from(levels);
                    if let Err(error) = self.levels.supported().check(levels.target) {
                        return StreamEnd::Refused(error.to_string());
                    }
                    self.levels.raise(levels);
                    if let Err(error) = placement.check_releases(&leader, &self.levels).await {
                        return StreamEnd::Refused(error.to_string());
                    }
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
