//! Schedules that back up one key, and a store in memory whose requests a scenario counts or holds.

pub mod heartbeat;
pub mod takeover;

use super::setup::until;
use anyhow::{Context as _, Result, ensure};
use futures::stream::{BoxStream, StreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result as StoreResult,
};
use rangedb_client::proto::backups_client::BackupsClient;
use rangedb_client::proto::{
    BackupLocation, BackupStatus, GetBackupStatusRequest, RestoreRequest, backup_job::State,
};
use rangedb_client::{Client, Version};
use rangedb_sim_world::Machine;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::{mpsc, oneshot};

const KEY: &str = "heartbeat";
/// S3 lists this many files with one request.
const PAGE_FILES: usize = 1_000;

fn location() -> Option<BackupLocation> {
    Some(BackupLocation { url: "/dev/null/backups".to_owned(), ..BackupLocation::default() })
}

async fn status(client: &Client) -> Result<BackupStatus> {
    let mut rpc = BackupsClient::new(client.channel());
    Ok(rpc.get_backup_status(GetBackupStatusRequest {}).await?.into_inner())
}

async fn restore(client: &Client, into: &str, beat: usize, version: Version) -> Result<()> {
    let request = RestoreRequest {
        location: location(),
        version: version.0,
        prefix: KEY.into(),
        into: Some(into.to_owned().into()),
        ..RestoreRequest::default()
    };
    let id = BackupsClient::new(client.channel()).restore(request).await?.into_inner().job_id;
    until("the restore succeeds", async || {
        let jobs = status(client).await?.jobs;
        ensure!(
            jobs.iter().any(|it| it.job_id == id && it.state() == State::Succeeded),
            "{jobs:?}"
        );
        Ok(())
    })
    .await?;
    let restored = client.get(into.to_owned()).await?.context("the key is not restored")?.value;
    ensure!(restored == beat.to_string(), "{restored:?} instead of heartbeat {beat}");
    Ok(())
}

#[derive(Debug, Default)]
struct ObservedStore {
    files: InMemory,
    requests: Arc<AtomicUsize>,
    /// While this has a receiver, that decides each write of the file that precedes a manifest.
    held_writes: Option<mpsc::UnboundedSender<HeldWrite>>,
}

struct HeldWrite {
    writer: Machine,
    /// Dropping it lets the write succeed.
    refusal: oneshot::Sender<object_store::Error>,
}

impl ObservedStore {
    fn counted(&self) -> &InMemory {
        self.requests.fetch_add(1, Relaxed);
        &self.files
    }
}

impl std::fmt::Display for ObservedStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("ObservedStore")
    }
}

#[tonic::async_trait]
impl ObjectStore for ObservedStore {
    async fn put_opts(
        &self,
        path: &Path,
        bytes: PutPayload,
        options: PutOptions,
    ) -> StoreResult<PutResult> {
        if let Some(held) = &self.held_writes
            && path.filename() == Some("complete")
        {
            let (refusal, refused) = oneshot::channel();
            let is_held = held.send(HeldWrite { writer: Machine::current(), refusal }).is_ok();
            if is_held && let Ok(error) = refused.await {
                return Err(error);
            }
        }
        self.counted().put_opts(path, bytes, options).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> StoreResult<Box<dyn MultipartUpload>> {
        self.counted().put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> StoreResult<GetResult> {
        self.counted().get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, StoreResult<Path>>,
    ) -> BoxStream<'static, StoreResult<Path>> {
        self.counted().delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, StoreResult<ObjectMeta>> {
        let requests = Arc::clone(&self.requests);
        let files = self.counted().list(prefix).enumerate().map(move |(index, file)| {
            requests.fetch_add((index + 1).is_multiple_of(PAGE_FILES).into(), Relaxed);
            file
        });
        files.boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> StoreResult<ListResult> {
        self.counted().list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> StoreResult<()> {
        self.counted().copy_opts(from, to, options).await
    }
}
