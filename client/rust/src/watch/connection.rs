//! The connection of a watch: opens a stream, and continues at any gateway after it breaks.
//!
//! A watch waits without a limit for a gateway, as it does for changes.

use super::assembly::{Assembly, Progress};
use crate::client::key_value;
use crate::endpoints::Gateway;
use crate::error::{AttemptError, Error, RetryAdvice, classify_status};
use crate::range::first_message;
use crate::{Client, Version};
use rangedb_host::Backoff;
use rangedb_proto::v1::{WatchRequest, WatchResponse};
use std::time::Duration;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Status, Streaming};

/// Minimum and maximum pause before another stream is opened. It grows while streams end without a new version.
const PAUSE_FIRST: Duration = Duration::from_millis(10);
const PAUSE_LONGEST: Duration = Duration::from_secs(1);
/// Names the cluster of a watch in its response, and in the requests that continue it.
const CLUSTER_ID_METADATA: &str = "rangedb-cluster-id";
/// Asks a gateway to end the stream when it is cut off from the cluster.
const REQUIRE_PLACEMENT_METADATA: &str = "rangedb-require-placement";

pub struct Connection {
    client: Client,
    request: WatchRequest,
    assembly: Assembly,
    /// Another cluster refuses to continue the watch, whatever its versions are.
    cluster_id: Option<AsciiMetadataValue>,
    stream: Option<(Gateway, Streaming<WatchResponse>)>,
    backoff: Backoff,
}

impl Connection {
    pub fn new(client: Client, request: WatchRequest) -> Self {
        let assembly = Assembly::after(Version(request.after_version));
        let backoff = Backoff::new(PAUSE_FIRST, PAUSE_LONGEST);
        Self { client, request, assembly, cluster_id: None, stream: None, backoff }
    }

    /// Opens a stream after the last complete version. Returns what its first response completes.
    ///
    /// # Errors
    /// The final error, or the last one at the timeout of the client.
    pub async fn open(&mut self) -> Result<Vec<Progress>, Error> {
        let after_version = self.assembly.position().0;
        let request = WatchRequest { after_version, ..self.request.clone() };
        let opened = self.client.repeat(self.client.attempts(), |gateway, time, _| {
            // Without a `grpc-timeout` header, which would end the watch.
            let (gateway, mut request) = (gateway.clone(), Request::new(request.clone()));
            let required = AsciiMetadataValue::from_static("true");
            request.metadata_mut().insert(REQUIRE_PLACEMENT_METADATA, required);
            if let Some(id) = &self.cluster_id {
                request.metadata_mut().insert(CLUSTER_ID_METADATA, id.clone());
            }
            async move {
                let (mut rpc, mut cluster_id) = (key_value(&gateway), None);
                let open = async {
                    let response = rpc.watch(request).await?;
                    cluster_id = response.metadata().get(CLUSTER_ID_METADATA).cloned();
                    Ok::<_, Status>(response)
                };
                let (first, stream) = first_message(open, time).await?;
                let ended = || AttemptError::lost("the watch ended at once");
                Ok((first.ok_or_else(ended)?, cluster_id, (gateway, stream)))
            }
        });
        let (first, cluster_id, stream) = opened.await.map_err(|end| end.error)?;
        self.cluster_id = cluster_id.or(self.cluster_id.take());
        let progress = self.add(first)?;
        if self.assembly.position().is_zero() {
            return Err(Error::Protocol("the first response of a watch has no version"));
        }
        self.stream = Some(stream);
        Ok(progress)
    }

    /// The next complete versions. Waits until there are any.
    ///
    /// # Errors
    /// The final error: the watch cannot continue.
    pub async fn next(&mut self) -> Result<Vec<Progress>, Error> {
        loop {
            let progress = match &mut self.stream {
                None => self.reopen().await?,
                Some((_, stream)) => match stream.message().await {
                    Ok(Some(response)) => {
                        let progress = self.add(response)?;
                        if !progress.is_empty() {
                            self.backoff.reset();
                        }
                        progress
                    }
                    Ok(None) => self.end_stream(None)?,
                    Err(status) => self.end_stream(Some(status))?,
                },
            };
            if !progress.is_empty() {
                return Ok(progress);
            }
        }
    }

    fn add(&mut self, response: WatchResponse) -> Result<Vec<Progress>, Error> {
        let progress = self.assembly.add(response)?;
        self.client.record_version(self.assembly.position());
        if let Some(last) = progress.iter().rev().find_map(|step| step.changes.last()) {
            self.client.record_session_version(last.version);
        }
        Ok(progress)
    }

    /// Handles the end of the stream, which makes no progress.
    ///
    /// # Errors
    /// The reason, if another stream would end in the same way.
    fn end_stream(&mut self, status: Option<Status>) -> Result<Vec<Progress>, Error> {
        let code = status.as_ref().map(Status::code);
        tracing::debug!(?code, "the stream of a watch ended");
        self.assembly.end_stream();
        let ended = self.stream.take();
        match (status.map(classify_status), ended) {
            // The next stream looks for a new key, and fails if there is none.
            (Some(AttemptError::Final(Error::NotAuthenticated { .. })), _)
                if self.client.shared().endpoints.key.is_some() => {}
            (Some(AttemptError::Final(error)), _) => return Err(error),
            // The application reads more slowly than keys change, which is not the fault of the gateway.
            (Some(AttemptError::NotApplied(Error::Overloaded { .. })), _) | (_, None) => {}
            (_, Some((gateway, _))) => self.client.shared().endpoints.switch_from(&gateway),
        }
        Ok(Vec::new())
    }

    async fn reopen(&mut self) -> Result<Vec<Progress>, Error> {
        loop {
            tokio::time::sleep(self.backoff.pause()).await;
            match self.open().await {
                Err(error) if error.retry_advice() == RetryAdvice::Safe => {
                    tracing::debug!(%error, "a watch could not continue yet");
                }
                opened => return opened,
            }
        }
    }
}
