//! Deletions of spans through all gateways, repeated with the same request id until their outcome is known.
//!
//! The SDK repeats its calls as well, but does not tell tests when.

use anyhow::{Result, ensure};
use bytes::Bytes;
use rangedb_client::proto::{DeleteRangeRequest, RequestContext, RetryAdvice};
use rangedb_client::{Client, Version};
use rangedb_proto::error::retry_advice;
use rangedb_tests::{ProcessCluster, wait};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tonic::Status;

/// Timeout of one attempt.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(3);
/// Limit for a write with all of its attempts, on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

/// Identifies a write over all its attempts.
#[derive(Clone, Debug)]
pub struct RequestId {
    id: Bytes,
    seen_version: u64,
}

/// One client for each gateway.
pub struct Callers {
    pub clients: Vec<Client>,
    /// The newest version that was returned.
    seen_version: AtomicU64,
    /// Attempts that did not return an outcome.
    pub repeated: AtomicUsize,
}

impl Callers {
    pub async fn connect(cluster: &ProcessCluster) -> Result<Self> {
        let mut clients = Vec::new();
        for gateway in 0..cluster.gateways.len() {
            clients.push(cluster.client_of(gateway).await?);
        }
        let seen_version = clients[0].put("seen", "").await?;
        let seen_version = AtomicU64::new(seen_version.0);
        Ok(Self { clients, seen_version, repeated: AtomicUsize::new(0) })
    }

    pub fn request_id(&self) -> RequestId {
        let id = Bytes::copy_from_slice(&rand::random::<[u8; 16]>());
        RequestId { id, seen_version: self.seen_version.load(Ordering::SeqCst) }
    }

    /// Writes, beginning at the gateway `first`, until the outcome is known: the version, or the refusal. Fails if the
    /// outcome is still unknown at the time limit.
    pub async fn write(
        &self,
        first: usize,
        write: DeleteRangeRequest,
    ) -> Result<Result<Version, Status>> {
        self.write_as(first, &self.request_id(), false, &write).await
    }

    /// As [`Self::write`], with a request id. `is_repeated`: it was used before.
    pub async fn write_as(
        &self,
        first: usize,
        id: &RequestId,
        is_repeated: bool,
        write: &DeleteRangeRequest,
    ) -> Result<Result<Version, Status>> {
        let begun = Instant::now();
        for attempt in 0_usize.. {
            let client = &self.clients[(first + attempt) % self.clients.len()];
            let context = RequestContext {
                request_id: id.id.clone(),
                seen_version: id.seen_version,
                retry: is_repeated || attempt > 0,
                ..RequestContext::default()
            };
            let failed = match timeout(ATTEMPT_LIMIT, send(client, write, context)).await {
                Ok(Ok(version)) => {
                    self.seen_version.fetch_max(version.0, Ordering::SeqCst);
                    return Ok(Ok(version));
                }
                Ok(Err(status)) if retry_advice(&status) == RetryAdvice::Never => {
                    return Ok(Err(status));
                }
                Ok(Err(status)) => status.to_string(),
                Err(_) => "no answer".to_owned(),
            };
            self.repeated.fetch_add(1, Ordering::Relaxed);
            ensure!(begun.elapsed() < LIMIT, "{write:?} has no outcome: {failed}");
            wait::pause().await;
        }
        unreachable!("the limit ends the loop")
    }
}

async fn send(
    client: &Client,
    write: &DeleteRangeRequest,
    context: RequestContext,
) -> Result<Version, Status> {
    let request = DeleteRangeRequest { context: Some(context), ..write.clone() };
    Ok(Version(client.key_value().delete_range(request).await?.into_inner().version))
}

/// When a value expires that was written at `version`: the end of its last millisecond.
pub const fn expiry(version: Version, ttl_ms: u64) -> Version {
    Version::new(version.physical_ms() + ttl_ms + 1, 0)
}

/// Writes a key that belongs to the caller alone, and returns the version: the time of the oracle.
pub async fn now(client: &Client, caller: usize) -> Result<Version> {
    Ok(client.put(format!("now/{caller}"), "").await?)
}

/// Waits until the oracle has passed a timestamp, and returns a version that is not below it.
pub async fn wait_until_passed(client: &Client, caller: usize, at: Version) -> Result<Version> {
    wait::until("the time has passed", LIMIT, async || {
        let now = now(client, caller).await?;
        ensure!(now >= at, "it is {now}");
        Ok(now)
    })
    .await
}
