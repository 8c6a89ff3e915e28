//! The calls by which backup jobs use placement: for their records, the metadata and the key spaces.

use crate::runner::{JobError, LocalCluster, deadline, decode};
use rangedb_backup::{Archive, Catalog, MetadataFile};
use rangedb_gateway_core::errors::Failure;
use rangedb_jobs::backup::{Change, Job, Location};
use rangedb_placement_client::{AdminRpc, PlacementError};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::v1::{EtcdStore, Eviction, Keyspace, ListKeyspacesRequest, SetKeyspaceRequest};
use rangedb_types::Span;
use std::ops::Deref;
use std::time::Duration;
use tokio::time::timeout;

const EXPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The part of the byte limit of a key space that placement divides among the nodes.
const FULL_PERCENT: u128 = 95;

/// The backup jobs of a cluster.
#[derive(Clone)]
pub struct Jobs(pub LocalCluster);

impl Deref for Jobs {
    type Target = LocalCluster;

    fn deref(&self) -> &LocalCluster {
        &self.0
    }
}

/// How jobs name an archive.
pub(super) fn location_of(archive: &Archive) -> Location {
    Location { url: archive.url().to_owned(), cluster: archive.cluster().to_owned() }
}

impl Jobs {
    /// All jobs, ordered by id.
    pub async fn all(&self) -> Result<Vec<Job>, JobError> {
        Ok(self.listing().await?.jobs)
    }

    /// Returns the job after the change and, for a claim, its encryption key.
    pub(super) async fn change(&self, change: &Change) -> Result<(Job, bytes::Bytes), JobError> {
        let change = serde_json::to_string(change).expect("plain records serialise");
        let request = wire::ChangeJobRequest { change };
        let changed =
            self.call(request, |mut rpc, it| async move { rpc.change_job(it).await }).await?;
        Ok((decode(&changed.job)?, changed.encryption_key))
    }

    /// The running jobs that use an archive.
    pub(super) async fn using(&self, archive: &Archive) -> Result<Vec<Job>, JobError> {
        let (mut jobs, location) = (self.all().await?, location_of(archive));
        jobs.retain(|job| job.is_running() && job.task.location() == Some(&location));
        Ok(jobs)
    }

    /// The catalog of an archive, without the backups that jobs are writing. Its logs reach as far as this cluster's jobs
    /// have reported.
    pub(super) async fn catalog(&self, archive: &Archive) -> Result<Catalog, JobError> {
        // Both before and after, because a backup may end or begin while the catalog is read.
        let (mut writers, location) = (self.all().await?, location_of(archive));
        writers.retain(|job| job.task.location() == Some(&location));
        let mut catalog = Catalog::read(archive).await?;
        for log in writers.iter().filter_map(|job| job.progress.log) {
            catalog.extend_log(log.start, log.files_until, log.until);
        }
        writers.retain(Job::is_running);
        writers.extend(self.using(archive).await?);
        catalog.ignore_unfinished(|version| {
            writers.iter().any(|job| job.progress.backing_up == version)
        });
        Ok(catalog)
    }

    pub(super) async fn export_metadata(
        &self,
        file: MetadataFile,
        with_secrets: bool,
    ) -> Result<Vec<u8>, JobError> {
        let portable = file == MetadataFile::Portable;
        let request = wire::ExportMetadataRequest { with_secrets, portable };
        let chunks = self.call(request, |mut rpc, it| async move { rpc.export_metadata(it).await });
        let (mut chunks, mut snapshot) = (chunks.await?, Vec::new());
        loop {
            match timeout(EXPORT_TIMEOUT, chunks.message()).await {
                Ok(Ok(Some(chunk))) => snapshot.extend_from_slice(&chunk.snapshot),
                Ok(Ok(None)) => return Ok(snapshot),
                _ => {
                    let why = "the export of the metadata was interrupted".to_owned();
                    return Err(Failure::PlacementUnavailable { why }.into());
                }
            }
        }
    }

    pub(super) async fn import_metadata(
        &self,
        request: wire::ImportMetadataRequest,
    ) -> Result<wire::ImportMetadataResponse, JobError> {
        let imported = self.call(request, |rpc, it| async move {
            rpc.max_decoding_message_size(usize::MAX).import_metadata(it).await
        });
        Ok(imported.await?)
    }

    /// The stores of the etcd API in a portable snapshot.
    pub(super) async fn read_etcd_stores(
        &self,
        snapshot: bytes::Bytes,
    ) -> Result<Vec<EtcdStore>, JobError> {
        let request = wire::MetadataBytes { snapshot };
        let read = self.call(request, |mut rpc, it| async move { rpc.read_etcd_stores(it).await });
        Ok(read.await?.stores)
    }

    /// Returns when every storage node that is up follows the rules.
    pub(super) async fn set_keyspace(&self, keyspace: Keyspace) -> Result<(), PlacementError> {
        let request =
            &SetKeyspaceRequest { keyspace: Some(keyspace), replace: false, remove_history: false };
        let set = |mut rpc: AdminRpc| async move { rpc.set_keyspace(request.clone()).await };
        self.placement.call_admin(set, deadline()).await.map(|_| ())
    }

    /// All key spaces with their sizes, in key order.
    pub(super) async fn keyspaces(&self) -> Result<Vec<(Keyspace, u64)>, JobError> {
        let list =
            |mut rpc: AdminRpc| async move { rpc.list_keyspaces(ListKeyspacesRequest {}).await };
        let listed = self.placement.call_admin(list, deadline()).await?.keyspaces;
        Ok(listed.into_iter().filter_map(|it| Some((it.keyspace?, it.live_bytes))).collect())
    }

    /// The spans of the key spaces that evict, in key order.
    pub(super) async fn caches(&self) -> Result<Vec<Span>, JobError> {
        let keyspaces = self.keyspaces().await?.into_iter();
        let caches = keyspaces.filter(|(keyspace, _)| keyspace.eviction() != Eviction::None);
        Ok(caches.map(|(cache, _)| Span::of_prefix(&cache.prefix)).collect())
    }
}

/// The size at which a key space is full (`docs/develop/caching.md`).
pub(super) const fn capacity_bytes(keyspace: &Keyspace) -> u64 {
    (keyspace.bytes_max as u128 * FULL_PERCENT / 100) as u64
}
