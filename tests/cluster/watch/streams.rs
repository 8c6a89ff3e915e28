//! One Watch call, and the record of what it has delivered.

use super::gateway::Gateway;
use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::{RetryAdvice, WatchRequest, WatchResponse};
use rangedb_proto::error::detail_of;
use rangedb_tests::speed;
use rangedb_tests::watch_history::{StreamRecord, WatchRecord};
use rangedb_types::Span;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Status, Streaming};

/// A gateway responds within this time, or is suspended.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// An open stream.
pub struct OpenStream {
    responses: Streaming<WatchResponse>,
    pub record: StreamRecord,
    /// All changes up to this version were received.
    pub complete: u64,
}

impl OpenStream {
    /// Opens a stream of the changes above `after_version`; 0: from now on.
    pub async fn open(
        gateway: &Gateway,
        watch: &WatchRecord,
        after_version: u64,
    ) -> Result<Self, Status> {
        Self::open_within(OPEN_TIMEOUT, gateway, watch, after_version).await
    }

    async fn open_within(
        limit: Duration,
        gateway: &Gateway,
        watch: &WatchRecord,
        after_version: u64,
    ) -> Result<Self, Status> {
        let request = WatchRequest {
            start: watch.span.start.clone().into(),
            end: watch.span.end.clone().into(),
            after_version,
            previous_values: watch.previous_values,
            ..WatchRequest::default()
        };
        let mut keys = gateway.keys.clone();
        let opened = timeout(limit, keys.watch(request)).await;
        let opened = opened.map_err(|_| Status::cancelled("the gateway does not respond"))?;
        let record = StreamRecord { after_version, responses: Vec::new() };
        Ok(Self { responses: opened?.into_inner(), record, complete: after_version })
    }

    /// Receives the next response.
    pub async fn receive(&mut self) -> Result<(), Status> {
        let response = self.responses.message().await?;
        let response = response.ok_or_else(|| Status::internal("it ended without a status"))?;
        self.complete = self.complete.max(response.version);
        self.record.responses.push(response);
        Ok(())
    }

    /// Receives responses until all changes up to a version are there. The last of them must be of a watched key.
    pub async fn receive_until(&mut self, version: u64) -> Result<(), Status> {
        while self.complete < version {
            self.receive().await?;
        }
        Ok(())
    }
}

/// The record of a watch that has not begun.
pub fn watch(span: Span, previous_values: bool) -> WatchRecord {
    WatchRecord { span, previous_values, ..WatchRecord::default() }
}

/// Opens a stream from now on, and receives its first response.
pub async fn open_now(gateway: &Gateway, watch: &WatchRecord) -> Result<OpenStream> {
    let limit = speed::limit(OPEN_TIMEOUT);
    let mut stream = OpenStream::open_within(limit, gateway, watch, 0).await?;
    let first = timeout(limit, stream.receive()).await;
    first.context("the first response does not come at once")??;
    Ok(stream)
}

/// Checks that a watch may go on after the status with which its stream ended.
pub fn check_end(status: &Status) -> Result<()> {
    let is_final = detail_of(status).is_some_and(|it| it.retry() == RetryAdvice::Never);
    ensure!(!is_final, "a watch cannot go on: {status}");
    Ok(())
}
