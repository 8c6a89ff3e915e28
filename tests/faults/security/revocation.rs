//! Streams that are open while their user loses access.

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, stream};
use rangedb_client::proto::pipeline_operation::Operation;
use rangedb_client::proto::{
    DeleteApiKeyRequest, GetRequest, PipelineOperation, PipelineRequest, PutRequest, RangeRequest,
    RevokeTokensRequest, WatchRequest,
};
use rangedb_tests::secured::Caller;
use rangedb_tests::{ProcessCluster, speed, wait};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

/// A revoked user is refused after this time.
const REVOKED_WITHIN: Duration = Duration::from_secs(2);
/// Much more than a gateway and its client buffer.
const VALUES: usize = 24;
const VALUE_BYTES: usize = 1 << 20;
const PASSWORD: &str = "a password that is revoked";

fn ensure_refused<T>(what: &str, end: Result<T, Status>) -> Result<()> {
    let status = end.err().with_context(|| format!("{what} ended without an error"))?;
    let is_refusal = matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied);
    ensure!(is_refusal, "{what}: {status:?}");
    Ok(())
}

/// Revokes an API key and a user's tokens while streams use them. The streams must end.
pub async fn open_streams(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    pipeline(&admin).await?;
    watch(&admin).await?;
    range(&admin).await
}

/// A change that is made after the revocation is not delivered, although it follows at once.
async fn watch(admin: &Caller) -> Result<()> {
    let (id, key) = admin.create_api_key(&["reader"]).await?;
    let caller = admin.with(&key);
    let request = caller.request(WatchRequest::default());
    let mut responses = caller.key_value().watch(request).await?.into_inner();
    responses.message().await?.context("the first response")?;
    admin.auth().delete_api_key(admin.request(DeleteApiKeyRequest { id })).await?;
    let put = PutRequest { key: "after the revocation".into(), ..PutRequest::default() };
    admin.key_value().put(admin.request(put)).await?;
    loop {
        let next = timeout(speed::limit(REVOKED_WITHIN), responses.message()).await;
        match next.context("a watch of a revoked key is still open")? {
            Ok(Some(response)) => ensure!(response.changes.is_empty(), "it got {response:?}"),
            end => return ensure_refused("a watch", end),
        }
    }
}

async fn pipeline(admin: &Caller) -> Result<()> {
    let (id, key) = admin.create_api_key(&["writer"]).await?;
    let caller = admin.with(&key);
    let get = GetRequest { key: "stream/0".into(), context: None };
    let operation =
        PipelineOperation { tag: 1, operation: Some(Operation::Get(get)), ..Default::default() };
    let message = PipelineRequest { operations: vec![operation] };
    // The stream stays open, and the client sends nothing more.
    let messages = stream::iter([message]).chain(stream::pending());
    let request = caller.request(messages);
    let mut results = caller.key_value().pipeline(request).await?.into_inner();
    results.message().await?.context("a result")?;
    admin.auth().delete_api_key(admin.request(DeleteApiKeyRequest { id })).await?;
    let end = timeout(speed::limit(REVOKED_WITHIN), results.message()).await;
    ensure_refused("a pipeline", end.context("a pipeline of a revoked key is still open")?)
}

async fn range(admin: &Caller) -> Result<()> {
    for number in 0..VALUES {
        let (key, value) = (format!("stream/{number}").into(), vec![7; VALUE_BYTES].into());
        let put = PutRequest { key, value, ..PutRequest::default() };
        admin.key_value().put(admin.request(put)).await?;
    }
    admin.create_user("streamer", PASSWORD, &["reader"]).await?;
    let caller = admin.with(&admin.login("streamer", PASSWORD, 0).await?);
    let (start, end) = ("stream/".into(), "stream0".into());
    let request = caller.request(RangeRequest { start, end, ..RangeRequest::default() });
    let mut pages = caller.key_value().range(request).await?.into_inner();
    let mut entries = pages.message().await?.context("a page")?.entries.len();
    let revoke = RevokeTokensRequest { username: "streamer".to_owned() };
    admin.auth().revoke_tokens(admin.request(revoke)).await?;
    wait::let_run(REVOKED_WITHIN).await;
    let end = loop {
        match pages.message().await {
            Ok(Some(page)) => entries += page.entries.len(),
            Ok(None) => break Ok(()),
            Err(status) => break Err(status),
        }
    };
    ensure_refused("a range read", end)?;
    ensure!(entries < VALUES, "all entries were sent");
    Ok(())
}
