//! One key is written every second, with the change log on. The log stays five seconds behind, and a restore of any moment
//! makes few requests to the store.

use super::setup::{self, until};
use crate::plan::Shape;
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
    BackupLocation, BackupStatus, GetBackupStatusRequest, RestoreRequest, ScheduleBackupsRequest,
    backup_job::State,
};
use rangedb_client::{Client, Version};
use rangedb_sim_world::random;
use rangedb_types::Timestamp;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

const KEY: &str = "heartbeat";
const REQUESTS_MAX: usize = 2_000;
/// Five seconds, the second until placement gets the next report, and the calls.
const REPORTED_LAG_MAX: Duration = Duration::from_millis(6_500);
/// No divisor of an hour, so that the restores of a day meet hours of every age.
const RESTORE_INTERVAL_MINUTES: u64 = 23;
/// S3 lists this many files with one request.
const PAGE_FILES: usize = 1_000;

pub async fn run(minutes: u64) -> Result<()> {
    let mut plan = setup::plan();
    plan.shape = Shape { members: 1, nodes: 1, gateways: 1, replicas: 1 };
    let (cluster, store) = (setup::start(&plan).await?, CountingStore::default());
    let (client, requests) = (cluster.client(), Arc::clone(&store.requests));
    let store: Arc<dyn ObjectStore> = Arc::new(store);
    for server in cluster.servers() {
        server.disk().supply(Arc::clone(&store));
    }
    let (location, full_interval_ms) = (location(), 7 * 86_400_000);
    let request =
        ScheduleBackupsRequest { location, full_interval_ms, log: true, ..Default::default() };
    BackupsClient::new(client.channel()).schedule_backups(request).await?;
    sleep(REPORTED_LAG_MAX).await;
    let (mut beats, mut most) = (Vec::new(), 0);
    for minute in 1..=minutes {
        for _ in 0..60 {
            sleep(Duration::from_secs(1)).await;
            beats.push(client.put(KEY, beats.len().to_string()).await?);
        }
        let restorable = status(&client).await?.restorable_version;
        let lag = Timestamp(beats[beats.len() - 1].0).since(Timestamp(restorable));
        ensure!(lag <= REPORTED_LAG_MAX, "the log is {lag:?} behind");
        if minute.is_multiple_of(RESTORE_INTERVAL_MINUTES) || minute == minutes {
            // The newest moment needs the most files.
            let newest = beats.partition_point(|beat| beat.0 <= restorable) - 1;
            for beat in [newest, random::number(0..=newest as u64 - 1) as usize] {
                requests.store(0, Relaxed);
                restore(&client, &format!("{minute}/{beat}/"), beat, beats[beat]).await?;
                // This includes the requests of the schedule in that time.
                most = most.max(requests.load(Relaxed));
                ensure!(most <= REQUESTS_MAX, "{most} requests for heartbeat {beat}");
            }
        }
    }
    super::conclude(&[], format!("at most {most} requests for a restore within {minutes} minutes"))
}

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
struct CountingStore {
    files: InMemory,
    requests: Arc<AtomicUsize>,
}

impl CountingStore {
    fn counted(&self) -> &InMemory {
        self.requests.fetch_add(1, Relaxed);
        &self.files
    }
}

impl std::fmt::Display for CountingStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("CountingStore")
    }
}

#[tonic::async_trait]
impl ObjectStore for CountingStore {
    async fn put_opts(
        &self,
        path: &Path,
        bytes: PutPayload,
        options: PutOptions,
    ) -> StoreResult<PutResult> {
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
