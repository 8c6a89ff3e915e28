//! What every job needs from the cluster in which it runs.

use super::error::JobError;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::reads::slice_bounds;
use rangedb_jobs::backup::Job;
use rangedb_jobs::links::Link;
use rangedb_placement_client::{AdminRpc, MemberChannel, PlacementClient, PlacementError};
use rangedb_proto::internal::v1::placement_backups_client::PlacementBackupsClient;
use rangedb_proto::internal::v1::{FolderProbe, ListJobsRequest, ListJobsResponse};
use rangedb_proto::v1::{EtcdStore, ListRangesRequest};
use rangedb_types::{FeatureLevel, Span, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Response, Status};

/// The time limit of one call to placement, one read or one write.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The deadline of a call, a read or a write that begins now.
pub fn deadline() -> Instant {
    Instant::now() + CALL_TIMEOUT
}

/// The cluster of this gateway.
#[derive(Clone)]
pub struct LocalCluster {
    pub placement: Arc<PlacementClient>,
    pub dispatcher: Arc<Dispatcher>,
    /// Held by the thread that looks into a folder for the status, so that a folder that hangs blocks only one.
    pub folder_turn: Arc<tokio::sync::Mutex<()>>,
}

/// Placement's records at one revision.
pub struct Listing {
    /// Ordered by id.
    pub jobs: Vec<Job>,
    pub encrypted_job_ids: Vec<u64>,
    pub stores: Vec<EtcdStore>,
    pub links: Vec<Link>,
    /// All of them are promoted.
    pub removed_links: Vec<Link>,
    pub folder_probes: Vec<FolderProbe>,
    pub probed_gateways: u64,
    pub has_users: bool,
}

impl Listing {
    fn decode(listed: &ListJobsResponse) -> Result<Self, Failure> {
        let mut jobs: Vec<Job> = decode_all(&listed.jobs, decode)?;
        jobs.sort_by_key(|job| job.id);
        Ok(Self {
            jobs,
            encrypted_job_ids: listed.encrypted_job_ids.clone(),
            folder_probes: listed.folder_probes.clone(),
            probed_gateways: listed.probed_gateways,
            has_users: listed.has_users,
            stores: listed.etcd_stores.clone(),
            links: decode_all(&listed.links, decode)?,
            removed_links: decode_all(&listed.removed_links, decode)?,
        })
    }
}

pub fn decode<T: std::str::FromStr<Err = serde_json::Error>>(json: &str) -> Result<T, Failure> {
    let unknown = |error| Failure::Internal { message: format!("a job cannot be read: {error}") };
    json.parse().map_err(unknown)
}

pub fn decode_all<T>(
    records: &[String],
    decode: fn(&str) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut decoded = Vec::with_capacity(records.len());
    for json in records {
        decoded.push(decode(json)?);
    }
    Ok(decoded)
}

impl LocalCluster {
    pub(crate) async fn call<M: Clone, T, A>(
        &self,
        message: M,
        method: impl Fn(PlacementBackupsClient<MemberChannel>, M) -> A,
    ) -> Result<T, PlacementError>
    where
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let attempt = |channel| method(PlacementBackupsClient::new(channel), message.clone());
        self.placement.call_channel(attempt, deadline()).await
    }

    pub(crate) fn is_active(&self, level: FeatureLevel) -> bool {
        self.dispatcher.levels.is_active(level)
    }

    /// A new timestamp.
    pub async fn now(&self) -> Result<Timestamp, JobError> {
        Ok(self.dispatcher.timestamp(deadline()).await?)
    }

    /// The first key and the estimated size of every range, or of every slice, in key order.
    pub(crate) async fn range_sizes(
        &self,
        by_slice: bool,
    ) -> Result<Vec<(Vec<u8>, u64)>, JobError> {
        let (mut request, mut sizes) = (ListRangesRequest::default(), Vec::new());
        loop {
            let message = &request;
            let list = |mut rpc: AdminRpc| async move { rpc.list_ranges(message.clone()).await };
            let page = self.placement.call_admin(list, deadline()).await?;
            for range in &page.ranges {
                let mut starts = vec![range.start.clone()];
                if by_slice {
                    let all = Span::all();
                    starts.extend(slice_bounds(&self.dispatcher, range, &all, deadline()).await);
                }
                let bytes = range.size_bytes() / starts.len() as u64;
                sizes.extend(starts.into_iter().map(|start| (start.to_vec(), bytes)));
            }
            if !page.more {
                return Ok(sizes);
            }
            request.start = page.next_start;
        }
    }

    pub(crate) async fn cluster_id(&self) -> Result<String, JobError> {
        // A timestamp proves that placement was found.
        self.now().await?;
        let unknown =
            || Failure::PlacementUnavailable { why: "the cluster has no id yet".to_owned() };
        Ok(self.placement.cluster_id().ok_or_else(unknown)?.to_string())
    }

    /// Asks placement for its present records.
    pub(crate) async fn listing(&self) -> Result<Listing, JobError> {
        let request = ListJobsRequest { after_revision: 0 };
        let listed =
            self.call(request, |mut rpc, it| async move { rpc.list_jobs(it).await }).await?;
        // A caller that sees the end of a restore may use its keys at once.
        self.dispatcher.cluster.history_start.raise(Timestamp(listed.history_start));
        Ok(Listing::decode(&listed)?)
    }

    /// Calls `receive` after every change of the records, and otherwise once a second.
    pub(crate) async fn follow_listings(&self, mut receive: impl FnMut(Listing)) {
        let mut listings = self.dispatcher.cluster.listings();
        listings.mark_changed();
        while listings.changed().await.is_ok() {
            let Some(listed) = listings.borrow_and_update().clone() else { continue };
            match Listing::decode(&listed) {
                Ok(listing) => receive(listing),
                Err(error) => tracing::debug!(%error, "could not list the backup jobs"),
            }
        }
    }
}
