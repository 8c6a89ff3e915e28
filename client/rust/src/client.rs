//! The client: single calls with failover and retries.

use crate::attempts::Attempts;
use crate::credentials::{AuthenticatedChannel, Credentials};
use crate::endpoints::{Endpoints, Gateway};
use crate::error::{AttemptError, Error, classify_status};
use crate::limits;
use crate::pipeline::Pipeline;
use crate::retry_budget::RetryBudget;
use crate::ttl::expires_in;
use crate::version_tracker::VersionTracker;
use crate::write::{Condition, WriteId};
use crate::{Value, Version};
use bytes::Bytes;
use rangedb_proto::v1::admin_client::AdminClient;
use rangedb_proto::v1::key_value_client::KeyValueClient;
use rangedb_proto::v1::{
    BatchGetRequest, DeleteRangeRequest, DeleteRequest, GetRequest, GetResponse, PutRequest,
    RequestContext,
};
use rangedb_types::SystemRandom;
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

/// Metadata of a BatchGet response: a version below that of any write that starts later.
const SEEN_VERSION_METADATA: &str = "rangedb-seen-version";
/// Metadata of a read response: the version that was read, if it is not the latest.
const READ_VERSION_METADATA: &str = "rangedb-read-version";
/// Maximum delay of a write by fetching a recent version first.
const RENEW_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of a response. A page may contain an entry of the maximum size beside 4 MiB of others.
pub(crate) const RESPONSE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;

pub(crate) type KeyValueRpc = KeyValueClient<AuthenticatedChannel>;

/// Options of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Timeout of one call, including retries. For range reads, timeout of each page.
    pub timeout: Duration,
    /// Maximum number of concurrent operations of one [`Pipeline`]; further ones wait.
    pub pipeline_operations_max: usize,
    /// Start with the first gateway of the list, for example the nearest one, instead of a random one.
    pub prefer_first: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(5), pipeline_operations_max: 4096, prefer_first: false }
    }
}

/// A client of a RangeDB cluster. Cheap to clone; clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
    options: Options,
}

/// The final error of a call.
pub(crate) struct CallFailure {
    pub(crate) error: Error,
    pub(crate) maybe_applied: bool,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) endpoints: Endpoints,
    pub(crate) versions: VersionTracker,
    pub(crate) retry_budget: RetryBudget,
}

impl Client {
    /// Connects to one of the gateways (`HOST:PORT`). Starts with a random one, which distributes clients over all
    /// gateways, and tries the others if it does not respond. Fails immediately if all addresses refuse the connection.
    /// Once a gateway has responded, the client retries while it restarts.
    ///
    /// ```no_run
    /// # async fn run() -> Result<(), rangedb_client::Error> {
    /// let client = rangedb_client::Client::connect(["10.0.0.1:8081", "10.0.0.2:8081"]).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// `InvalidEndpoint`, or `NoGateway` or `Unavailable` if no gateway responds.
    pub async fn connect<E>(endpoints: E) -> Result<Self, Error>
    where
        E: IntoIterator,
        E::Item: Into<String>,
    {
        Self::connect_with(endpoints, Options::default()).await
    }

    /// Like [`Self::connect`], with options.
    ///
    /// # Errors
    /// As for [`Self::connect`].
    pub async fn connect_with<E>(endpoints: E, options: Options) -> Result<Self, Error>
    where
        E: IntoIterator,
        E::Item: Into<String>,
    {
        Self::connect_as(endpoints, &Credentials::default(), options).await
    }

    /// Like [`Self::connect_with`], for clusters with TLS and identity.
    ///
    /// # Errors
    /// As for [`Self::connect`], and [`Error::NotAuthenticated`].
    pub async fn connect_as<E>(
        endpoints: E,
        credentials: &Credentials,
        options: Options,
    ) -> Result<Self, Error>
    where
        E: IntoIterator,
        E::Item: Into<String>,
    {
        let addresses: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        let prefer_first = options.prefer_first;
        let endpoints = Endpoints::new(addresses, prefer_first, credentials, &mut SystemRandom)?;
        let (versions, retry_budget) = (VersionTracker::default(), RetryBudget::default());
        let client =
            Self { shared: Arc::new(Shared { endpoints, versions, retry_budget }), options };
        let reached = client.batch_get(Vec::<Bytes>::new()).await;
        reached.map_err(|error| error.with_tls_hint(credentials.security().is_enabled()))?;
        Ok(client)
    }

    /// A client with a different timeout that shares the connections of this one.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let options = Options { timeout, ..self.options };
        Self { shared: Arc::clone(&self.shared), options }
    }

    /// The options of this client.
    #[must_use]
    pub const fn options(&self) -> Options {
        self.options
    }

    /// The address of the gateway in use.
    #[must_use]
    pub fn endpoint(&self) -> String {
        self.shared.endpoints.current().address
    }

    /// The newest version this client has seen.
    #[must_use]
    pub fn seen_version(&self) -> Version {
        self.shared.versions.newest()
    }

    /// Reads a key. The read is linearizable: it returns every write that was acknowledged before the call started.
    ///
    /// # Errors
    /// See [`Error`]. A missing key is not an error.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Value>, Error> {
        self.get_in(key.into(), None).await
    }

    /// Reads a key at an earlier version. Versions are readable for the time set by `gc_retention`.
    ///
    /// # Errors
    /// `Invalid` if the version is too old or in the future. See [`Error`].
    pub async fn get_at(
        &self,
        key: impl Into<Bytes>,
        version: Version,
    ) -> Result<Option<Value>, Error> {
        let context = RequestContext { at_version: version.0, ..RequestContext::default() };
        self.get_in(key.into(), Some(context)).await
    }

    pub(crate) async fn get_in(
        &self,
        key: Bytes,
        context: Option<RequestContext>,
    ) -> Result<Option<Value>, Error> {
        limits::key(&key)?;
        let request = GetRequest { key, context };
        let response =
            self.read_unary(|mut rpc, call| async move { rpc.get(call).await }, &request).await?;
        let read = self.record_read_version(&response);
        Ok(self.record_value(read, response.into_inner()))
    }

    /// Records the version of a read, if the gateway returned it.
    fn record_read_version<T>(&self, response: &tonic::Response<T>) -> Option<Version> {
        version_in(response, READ_VERSION_METADATA).inspect(|it| self.record_session_version(*it))
    }

    /// Reads several keys at the same version. Values are in the order of the keys.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// let values = client.batch_get(["a", "b"]).await?;
    /// assert_eq!(values.len(), 2);
    /// # Ok(()) }
    /// ```
    ///
    /// See [`Error`]. Missing keys are not errors. If one key cannot be read, the call fails.
    pub async fn batch_get<K>(&self, keys: K) -> Result<Vec<Option<Value>>, Error>
    where
        K: IntoIterator,
        K::Item: Into<Bytes>,
    {
        self.batch_get_in(keys.into_iter().map(Into::into).collect(), None).await
    }

    pub(crate) async fn batch_get_in(
        &self,
        keys: Vec<Bytes>,
        context: Option<RequestContext>,
    ) -> Result<Vec<Option<Value>>, Error> {
        limits::keys(&keys)?;
        let count = keys.len();
        let request = BatchGetRequest { keys, context };
        let response = self
            .read_unary(|mut rpc, call| async move { rpc.batch_get(call).await }, &request)
            .await?;
        if let Some(seen) = version_in(&response, SEEN_VERSION_METADATA) {
            self.record_version(seen);
        }
        let read = self.record_read_version(&response);
        let values = response.into_inner().values;
        if values.len() != count {
            return Err(Error::Protocol("the number of values differs from the number of keys"));
        }
        Ok(values.into_iter().map(|value| self.record_value(read, value)).collect())
    }

    /// Writes a key. Returns the version of the write. An earlier time to live of the key ends; see
    /// [`Self::put_with_ttl`].
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Version, Error> {
        let (key, value) = (key.into(), value.into());
        self.send_put(PutRequest { key, value, ..PutRequest::default() }).await
    }

    /// Writes a key if a condition holds.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use rangedb_client::{Condition, Error};
    ///
    /// match client.put_if("lock", "mine", Condition::Absent).await {
    ///     Ok(version) => println!("taken at {version}"),
    ///     Err(Error::ConditionFailed { current }) => println!("held: {current:?}"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// `ConditionFailed` with the current value of the key. See [`Error`].
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<Version, Error> {
        let (key, value, condition) = (key.into(), value.into(), Some(condition.into()));
        self.send_put(PutRequest { key, value, condition, ..PutRequest::default() }).await
    }

    /// Sends a put. Its context is added here.
    pub(crate) async fn send_put(&self, request: PutRequest) -> Result<Version, Error> {
        limits::entry(&request.key, &request.value)?;
        let began = Instant::now();
        let written = self.write(|mut rpc, write, repeated, time| {
            let context = Some(write.context(repeated));
            let call = timed(PutRequest { context, ..request.clone() }, time);
            async move { rpc.put(call).await.map(|response| response.into_inner().version) }
        });
        self.with_current_value(request.key.clone(), began, written.await).await
    }

    /// Deletes a key. Succeeds if the key does not exist.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Version, Error> {
        self.delete_with(key.into(), None).await
    }

    /// Deletes a key if a condition holds.
    ///
    /// # Errors
    /// `ConditionFailed` with the current value of the key. See [`Error`].
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<Version, Error> {
        self.delete_with(key.into(), Some(condition)).await
    }

    async fn delete_with(
        &self,
        key: Bytes,
        condition: Option<Condition>,
    ) -> Result<Version, Error> {
        limits::key(&key)?;
        let began = Instant::now();
        let request = DeleteRequest { key, condition: condition.map(Into::into), context: None };
        let written = self.write(|mut rpc, write, repeated, time| {
            let context = Some(write.context(repeated));
            let call = timed(DeleteRequest { context, ..request.clone() }, time);
            async move { rpc.delete(call).await.map(|response| response.into_inner().version) }
        });
        self.with_current_value(request.key.clone(), began, written.await).await
    }

    /// Deletes all keys from `start` (inclusive) to `end` (exclusive; unbounded if empty), atomically and at one
    /// version.
    ///
    /// # Errors
    /// See [`Error`], especially [`Error::OutcomeUnknown`].
    pub async fn delete_range(
        &self,
        start: impl Into<Bytes>,
        end: impl Into<Bytes>,
    ) -> Result<Version, Error> {
        let (start, end) = (start.into(), end.into());
        limits::bounds(&start, &end)?;
        let request = DeleteRangeRequest { start, end, context: None };
        self.write(|mut rpc, write, repeated, time| {
            let context = Some(write.context(repeated));
            let call = timed(DeleteRangeRequest { context, ..request.clone() }, time);
            async move { rpc.delete_range(call).await.map(|response| response.into_inner().version) }
        })
        .await
    }

    /// Opens a stream for many concurrent operations.
    #[must_use]
    pub fn pipeline(&self) -> Pipeline {
        Pipeline::open(self.clone())
    }

    /// The generated client for the administration interface of the gateway in use.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), tonic::Status> {
    /// use rangedb_client::proto::ListNodesRequest;
    ///
    /// let nodes = client.admin().list_nodes(ListNodesRequest {}).await?.into_inner().nodes;
    /// # let _ = nodes; Ok(()) }
    /// ```
    #[must_use]
    pub fn admin(&self) -> AdminClient<AuthenticatedChannel> {
        AdminClient::new(self.shared.endpoints.current().channel)
            .max_decoding_message_size(RESPONSE_BYTES_MAX)
    }

    /// The generated client for the data interface of the gateway in use, without retries or failover.
    #[must_use]
    pub fn key_value(&self) -> KeyValueClient<AuthenticatedChannel> {
        key_value(&self.shared.endpoints.current())
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    pub(crate) fn retry_budget(&self) -> &RetryBudget {
        &self.shared.retry_budget
    }

    pub(crate) fn record_version(&self, version: Version) {
        self.shared.versions.update_newest(version);
    }

    // `attempt` is a closure that returns a future and not an async closure. The futures of async closures cannot be
    // required to be `Send`, which callers need to spawn calls on tasks.
    async fn read_unary<M, T, F, A>(&self, attempt: F, message: &M) -> Result<Response<T>, Error>
    where
        M: Clone,
        F: Fn(KeyValueRpc, Request<M>) -> A,
        A: Future<Output = Result<Response<T>, Status>>,
    {
        self.read(move |rpc, time| {
            let response = attempt(rpc, timed(message.clone(), time));
            async move { response.await.map_err(classify_status) }
        })
        .await
    }

    /// Runs an idempotent call with retries.
    pub(crate) async fn read<T, F, A>(&self, attempt: F) -> Result<T, Error>
    where
        F: Fn(KeyValueRpc, Duration) -> A,
        A: Future<Output = Result<T, AttemptError>>,
    {
        self.repeat(|gateway, time| attempt(key_value(gateway), time))
            .await
            .map_err(|end| end.error)
    }

    /// Runs an idempotent call with retries and failover to other gateways.
    pub(crate) async fn repeat<T, F, A>(&self, attempt: F) -> Result<T, CallFailure>
    where
        F: Fn(&Gateway, Duration) -> A,
        A: Future<Output = Result<T, AttemptError>>,
    {
        self.repeat_with(self.attempts(), attempt).await
    }

    /// The retry policy of an idempotent call.
    pub(crate) fn attempts(&self) -> Attempts {
        Attempts::new(self.options.timeout, None)
    }

    /// Like [`Self::repeat`], with another retry policy.
    pub(crate) async fn repeat_with<T, F, A>(
        &self,
        mut attempts: Attempts,
        attempt: F,
    ) -> Result<T, CallFailure>
    where
        F: Fn(&Gateway, Duration) -> A,
        A: Future<Output = Result<T, AttemptError>>,
    {
        let endpoints = &self.shared.endpoints;
        let _open = self.shared.retry_budget.begin_call();
        loop {
            let gateway = endpoints.current();
            let time = attempts.attempt_time(endpoints.len());
            match attempt(&gateway, time).await {
                Ok(response) => {
                    gateway.mark_reached();
                    attempts.accepted(&self.shared.retry_budget);
                    return Ok(response);
                }
                Err(attempt_error) => {
                    let moved = self.handle_failure(&gateway, &mut attempts, attempt_error).await;
                    // A definite error may refer to the last attempt only.
                    let maybe_applied = attempts.maybe_applied();
                    moved.map_err(|error| CallFailure { error, maybe_applied })?;
                }
            }
        }
    }

    /// Runs a write with retries. All attempts have the same request id.
    async fn write<F, A>(&self, attempt: F) -> Result<Version, Error>
    where
        F: Fn(KeyValueRpc, WriteId, bool, Duration) -> A,
        A: Future<Output = Result<u64, Status>>,
    {
        let endpoints = &self.shared.endpoints;
        let write = self.new_write().await;
        let mut attempts = Attempts::new(self.options.timeout, Some(write));
        let _open = self.shared.retry_budget.begin_call();
        loop {
            let gateway = endpoints.current();
            let time = attempts.attempt_time(endpoints.len());
            match attempt(key_value(&gateway), write, attempts.maybe_applied(), time).await {
                Ok(version) => {
                    gateway.mark_reached();
                    attempts.accepted(&self.shared.retry_budget);
                    self.record_version(Version(version));
                    self.record_session_version(Version(version));
                    return Ok(Version(version));
                }
                Err(status) => {
                    self.handle_failure(&gateway, &mut attempts, classify_status(status)).await?;
                }
            }
        }
    }

    async fn handle_failure(
        &self,
        gateway: &Gateway,
        attempts: &mut Attempts,
        attempt_error: AttemptError,
    ) -> Result<(), Error> {
        let attempt_error = match attempt_error {
            AttemptError::NotApplied(Error::NoGateway { message, refused }) => {
                match self.shared.endpoints.connect_error(gateway, refused, &message) {
                    // A retry cannot help, unless an earlier attempt was sent.
                    error @ Error::NoGateway { refused: true, .. } if !attempts.maybe_applied() => {
                        AttemptError::Final(error)
                    }
                    error => AttemptError::NotApplied(error),
                }
            }
            AttemptError::Final(Error::NoGateway { message, refused }) => {
                AttemptError::Final(self.shared.endpoints.connect_error(gateway, refused, &message))
            }
            attempt_error => attempt_error,
        };
        if !matches!(attempt_error, AttemptError::Final(_)) {
            self.shared.endpoints.switch_from(gateway);
        }
        attempts.failed(attempt_error, &self.shared.retry_budget).await
    }

    /// Creates the id for all attempts of a new write.
    pub(crate) async fn new_write(&self) -> WriteId {
        if !self.shared.versions.needs_renewal() {
            return WriteId::new(self.shared.versions.newest());
        }
        // Boxed, because the future of every write would otherwise have room for a read.
        Box::pin(self.renew_newest_version()).await;
        WriteId::new(self.shared.versions.before_write())
    }

    /// Fetches a recent version if the client was idle. With it, a write can be retried after a lost response. If it
    /// cannot be fetched, the write starts anyway.
    async fn renew_newest_version(&self) {
        if self.shared.versions.needs_renewal() {
            let timeout = RENEW_TIMEOUT.min(self.options.timeout / 2);
            let renewed = self.with_timeout(timeout).batch_get(Vec::<Bytes>::new()).await;
            if let Err(error) = renewed {
                tracing::debug!(%error, "could not fetch a recent version");
            }
        }
    }
}

/// Creates a request with a `grpc-timeout` header.
pub(crate) fn timed<M>(message: M, time: Duration) -> Request<M> {
    let mut request = Request::new(message);
    request.set_timeout(time);
    request
}

pub(crate) fn key_value(gateway: &Gateway) -> KeyValueRpc {
    KeyValueClient::new(gateway.channel.clone())
        .max_decoding_message_size(RESPONSE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn version_in<T>(response: &tonic::Response<T>, name: &str) -> Option<Version> {
    let text = response.metadata().get(name)?.to_str().ok()?;
    text.parse().ok().map(Version)
}

pub(crate) fn value_of(response: GetResponse) -> Option<Value> {
    response.found.then(|| Value {
        value: response.value,
        version: Version(response.version),
        expires_in: expires_in(response.ttl_ms),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt as _;

    fn sent<F: Future + Send + 'static>(_: F) {}

    /// Compiles only if calls can be spawned on tasks.
    #[test]
    fn calls_can_be_spawned() {
        let _ = |client: Client| {
            sent(async move {
                let pipeline = client.pipeline();
                let _ = client.batch_get(["k"]).await;
                let _ = client.get("k").await;
                let _ = client.put("k", "v").await;
                let _ = client.delete("k").await;
                let _ = client.delete_range("k", "l").await;
                let _ = client.range(crate::RangeQuery::all()).await;
                let _ = client.count(crate::RangeQuery::all()).await;
                let _ = client.set_ttl("k", Duration::from_secs(1)).await;
                if let Ok(mut changes) = client.watch(crate::WatchQuery::all()).await {
                    let _ = changes.next().await;
                }
                let _ = Client::connect(["h:1"]).await;
                let _ = pipeline.put("k", "v").await;
                let _ = pipeline.get("k").await;
            });
        };
    }
}
