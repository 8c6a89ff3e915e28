//! The client: its connections, and the loops that retry a call at any gateway.
//!
//! Other modules add the calls themselves to [`Client`].

use crate::allowance::{ALLOWANCE_MAX, DistanceAllowance};
use crate::attempts::{Attempts, TimeShare, deadline_after, preparation_time};
use crate::credentials::{AuthenticatedChannel, Credentials};
use crate::endpoints::{Endpoints, Gateway};
use crate::error::{AttemptError, CallFailure, Error, classify_status, refusing_cluster};
use crate::locator::Target;
use crate::retry_budget::RetryBudget;
use crate::routing::await_attempt;
use crate::version_tracker::VersionTracker;
use crate::{Version, WriteId};
use bytes::Bytes;
use futures::TryFutureExt as _;
use rangedb_grpc::CONNECT_TIMEOUT;
use rangedb_host::{SystemRandom, boxed};
use rangedb_proto::v1::BatchGetRequest;
use rangedb_proto::v1::key_value_client::KeyValueClient;
use rangedb_types::limits::MESSAGE_BYTES_MAX;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::RwLock;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Timeout, timeout};
use tonic::metadata::AsciiMetadataValue;
use tonic::{Request, Response, Status};

/// Metadata of a BatchGet response: a version below that of any write that starts later.
pub(crate) const SEEN_VERSION_METADATA: &str = "rangedb-seen-version";
/// Maximum delay of a write by fetching a recent version first, in a cluster without distance.
const RENEW_TIMEOUT: Duration = Duration::from_millis(500);
/// Minimum time for one step of a call that has several, such as the commit of a transaction, or the query for its
/// outcome. A step that begins shortly before the deadline would otherwise end with an unknown outcome.
const STEP_SHORTEST: Duration = Duration::from_millis(800);
/// How long a caller waits for the release of something that also expires.
const CLEAN_UP_WAIT: Duration = Duration::from_millis(400);
/// How long after its own timeouts the transport may take to report them.
const TRANSPORT_MARGIN: Duration = Duration::from_millis(200);
/// Maximum size of a response. A page may contain an entry of the maximum size beside 4 MiB of others.
pub(crate) const RESPONSE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;

pub(crate) type KeyValueRpc = KeyValueClient<AuthenticatedChannel>;

/// Options of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Timeout of one call, including retries. For range reads, timeout of each page.
    pub timeout: Duration,
    /// Maximum number of concurrent operations of one [`Pipeline`](crate::Pipeline); further ones wait. It reaches this
    /// number only while the cluster answers promptly.
    pub pipeline_operations_max: usize,
    /// Start with the first gateway of the list instead of a near one, send all calls there, and leave a gateway only when it fails.
    pub prefer_first: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(5), pipeline_operations_max: 4096, prefer_first: false }
    }
}

/// A client of a RangeDB cluster. Cheap to clone; clones share their connections.
///
/// It stays with the cluster that it reaches first. While another one answers at its endpoints, calls fail with
/// [`Error::Invalid`] for the field `endpoints`.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
    options: Options,
    /// The end of the call of which the calls of this client are the steps.
    deadline: Option<Instant>,
    /// See [`Client::fail_fast`].
    fails_fast: bool,
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) endpoints: Endpoints,
    pub(crate) versions: VersionTracker,
    pub(crate) retry_budget: RetryBudget,
    allowance: DistanceAllowance,
    uses_tls: bool,
    /// Locked for writing while a write fetches a recent version.
    renewal: RwLock<()>,
}

impl Shared {
    /// As [`Endpoints::settle_cluster`]. The wait for the other gateways shows their distance before any call has.
    pub(crate) async fn settle_cluster(
        &self,
        gateway: &Gateway,
        found: AsciiMetadataValue,
        time: Duration,
    ) -> Result<(), Error> {
        let began = Instant::now();
        let settled = self.endpoints.settle_cluster(gateway, found, time).await;
        self.allowance.record(began, Instant::now());
        settled
    }
}

impl Client {
    /// Connects to one of the gateways (`HOST:PORT`). Chooses at random among the nearest ones, and tries the others if
    /// that one does not respond. Retries until the timeout, so a program may start shortly before its database.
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
        let client = Self::connect_lazy(endpoints, credentials, options)?;
        client.ping().await?;
        Ok(client)
    }

    /// Like [`Self::connect_as`], but the first call connects. So it also succeeds while no gateway runs, and without a
    /// login.
    ///
    /// # Errors
    /// `InvalidEndpoint`.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub fn connect_lazy<E>(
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
        // All at once: with a silent name server, one lookup after the other would outlast a call.
        for index in 0..endpoints.len() {
            drop(rangedb_grpc::look_up(&endpoints.at(index).address, Duration::ZERO));
        }
        let (versions, retry_budget) = (VersionTracker::default(), RetryBudget::default());
        let uses_tls = credentials.security().is_enabled();
        let (allowance, renewal) = (DistanceAllowance::default(), RwLock::default());
        let shared =
            Arc::new(Shared { endpoints, versions, retry_budget, allowance, uses_tls, renewal });
        Ok(Self { shared, options, deadline: None, fails_fast: false })
    }

    /// Waits until a gateway responds, as [`Self::connect`] does.
    ///
    /// # Errors
    /// As for [`Self::connect_as`].
    pub async fn ping(&self) -> Result<(), Error> {
        self.fetch_version().await.map_err(|end| end.with_tls_hint(self.shared.uses_tls))
    }

    /// A client with the same connections, whose calls fail at once with [`Error::NoGateway`] if every address refuses
    /// connections and none has ever responded. For interactive tools, where that means a wrong address.
    #[must_use]
    pub fn fail_fast(&self) -> Self {
        Self { fails_fast: true, ..self.clone() }
    }

    /// A client with a different timeout that shares the connections of this one.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { options: Options { timeout, ..self.options }, ..self.clone() }
    }

    /// A client for the steps of a call that ends within `limit`. An earlier deadline stays.
    pub(crate) fn within(&self, limit: Duration) -> Self {
        let deadline = deadline_after(limit);
        Self {
            deadline: Some(self.deadline.map_or(deadline, |it| it.min(deadline))),
            ..self.clone()
        }
    }

    /// The timeout of a call or step that begins now.
    pub(crate) fn step_timeout(&self) -> Duration {
        let Some(deadline) = self.deadline else { return self.options.timeout };
        let left = deadline.saturating_duration_since(Instant::now());
        self.options.timeout.min(left.max(STEP_SHORTEST))
    }

    /// The time of eight round trips, if recent calls were slow.
    pub(crate) fn allowance(&self) -> Duration {
        self.shared.allowance.get()
    }

    /// Starts to release something that expires otherwise. The future only waits for it, and not for long.
    pub(crate) fn clean_up<F, R>(&self, release: F) -> Timeout<JoinHandle<()>>
    where
        F: FnOnce(Self) -> R,
        R: Future<Output = ()> + Send + 'static,
    {
        timeout(CLEAN_UP_WAIT, tokio::spawn(boxed(release(self.for_clean_up()))))
    }

    /// A client for one short call after another one has used up its time.
    pub(crate) fn for_clean_up(&self) -> Self {
        Self { deadline: None, ..self.with_timeout(CLEAN_UP_WAIT + ALLOWANCE_MAX) }
    }

    /// The options of this client.
    #[must_use]
    pub const fn options(&self) -> Options {
        self.options
    }

    /// The address of the gateway in use. Calls for keys may go to the gateway beside their leader instead.
    #[must_use]
    pub fn endpoint(&self) -> String {
        self.shared.endpoints.current().address
    }

    /// The newest version this client has seen.
    #[must_use]
    pub fn seen_version(&self) -> Version {
        self.shared.versions.newest()
    }

    /// The generated client for the data interface of the gateway in use, without retries or failover.
    #[must_use]
    pub fn key_value(&self) -> KeyValueClient<AuthenticatedChannel> {
        key_value(&self.shared.endpoints.current_raw())
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    pub(crate) fn endpoints(&self) -> &Endpoints {
        &self.shared.endpoints
    }

    pub(crate) fn retry_budget(&self) -> &RetryBudget {
        &self.shared.retry_budget
    }

    pub(crate) fn record_version(&self, version: Version) {
        self.shared.versions.update_newest(version);
    }

    /// Later stale reads of this client return at least this version.
    pub(crate) fn record_session_version(&self, version: Version) {
        self.shared.versions.update_session(version);
    }

    /// Records the version of a write or of a snapshot, which is also the newest one that this client knows.
    pub(crate) fn record_outcome(&self, version: u64) -> Version {
        self.record_version(Version(version));
        self.record_session_version(Version(version));
        Version(version)
    }

    /// Sends a request with retries. `stub` makes the generated client, and `send` calls its method.
    // `send` is a closure that returns a future and not an async closure. The futures of async closures cannot be
    // required to be `Send`, which callers need to spawn calls on tasks.
    pub(crate) async fn unary<S, M: Clone, T, A>(
        &self,
        attempts: Attempts,
        stub: fn(&Gateway) -> S,
        message: &M,
        send: impl Fn(S, Request<M>) -> A,
    ) -> Result<Response<T>, Error>
    where
        A: Future<Output = Result<Response<T>, Status>>,
    {
        let sent = self.repeat(attempts, move |gateway, time, _| {
            send(stub(gateway), timed(message.clone(), time)).map_err(classify_status)
        });
        sent.await.map_err(|end| end.error)
    }

    /// The retry policy of an idempotent call.
    pub(crate) fn attempts(&self) -> Attempts {
        Attempts::new(self.step_timeout(), None).with_allowance(self.allowance())
    }

    /// Runs a call with retries and failover. An attempt gets its gateway, its timeout, and whether an earlier one may have
    /// been applied.
    pub(crate) async fn repeat<T, F, A>(
        &self,
        mut attempts: Attempts,
        attempt: F,
    ) -> Result<T, CallFailure>
    where
        F: Fn(&Gateway, Duration, bool) -> A,
        A: Future<Output = Result<T, AttemptError>>,
    {
        if !attempts.is_begin
            && let Some(begin) = self.begin_enclosing()
            && let Err(error) = begin.await
        {
            return Err(CallFailure { error, maybe_applied: false, breakage: None });
        }
        let endpoints = &self.shared.endpoints;
        let _open = self.shared.retry_budget.begin_call();
        loop {
            let began = Instant::now();
            let (gateway, is_chosen) = endpoints.gateway_for(attempts.take_target(), began);
            let allowance = is_chosen.then(|| self.allowance());
            let time = attempts.attempt_time(endpoints.len());
            let sent = pin!(attempt(gateway, time, attempts.maybe_applied()));
            let ended = await_attempt(sent, attempt_limit(time), gateway, allowance).await;
            let attempt_error = match ended {
                Some(Ok(response)) => {
                    self.record_success(gateway, began);
                    attempts.accepted(&self.shared.retry_budget);
                    return Ok(response);
                }
                Some(Err(attempt_error)) => attempt_error,
                None => AttemptError::lost("no complete response in time"),
            };
            if let Err(error) = self.handle_failure(gateway, &mut attempts, attempt_error).await {
                // A definite error may refer to the last attempt only.
                let (maybe_applied, breakage) = (attempts.maybe_applied(), attempts.breakage());
                return Err(CallFailure { error, maybe_applied, breakage });
            }
        }
    }

    /// The retry policy of a new write, with the id of all its attempts.
    pub(crate) async fn write_attempts(
        &self,
        key: &Bytes,
        time_share: TimeShare,
    ) -> Result<Attempts, Error> {
        let (write, time_left) = self.new_write(key).await?;
        Ok(Attempts::new(time_left, Some(write))
            .with_time_share(time_share)
            .with_target(Some(Target::Leader(key.clone())))
            .with_allowance(self.allowance()))
    }

    pub(crate) fn key_replacements(&self) -> u32 {
        self.shared.endpoints.key.as_ref().map_or(0, |key| key.replacements())
    }

    fn record_success(&self, gateway: &Gateway, began: Instant) {
        let now = Instant::now();
        gateway.mark_reached(now);
        self.shared.allowance.record(began, now);
        self.shared.endpoints.survey_if(|choice| choice.is_survey_due(now));
    }

    pub(crate) async fn handle_failure(
        &self,
        gateway: &Gateway,
        attempts: &mut Attempts,
        attempt_error: AttemptError,
    ) -> Result<(), Error> {
        let attempt_error = match attempt_error {
            AttemptError::NotApplied(Error::NoGateway { message, refused }) => {
                match self.shared.endpoints.connect_error(gateway, refused, &message) {
                    error @ Error::NoGateway { refused: true, .. }
                        if self.fails_fast && !attempts.maybe_applied() =>
                    {
                        AttemptError::Final(error)
                    }
                    error => AttemptError::NotApplied(error),
                }
            }
            AttemptError::Final(Error::NoGateway { message, refused }) => {
                AttemptError::Final(self.shared.endpoints.connect_error(gateway, refused, &message))
            }
            AttemptError::NotApplied(Error::Other(status)) => {
                let left = attempts.deadline().saturating_duration_since(Instant::now());
                let unavailable = Error::Unavailable { message: status.message().to_owned() };
                match refusing_cluster(&status).filter(|_| !left.is_zero()) {
                    // Boxed, because the future of every call would otherwise have room for it.
                    Some(found) => {
                        let time = preparation_time(left);
                        let settled =
                            Box::pin(self.shared.settle_cluster(gateway, found, time)).await;
                        attempts.set_allowance(self.allowance());
                        match settled {
                            Ok(()) => return Ok(()),
                            Err(error) => AttemptError::Final(error),
                        }
                    }
                    None => AttemptError::NotApplied(unavailable),
                }
            }
            other => self.shared.endpoints.follow_key(other, &mut attempts.tried_key).await,
        };
        self.shared.endpoints.record_failure(gateway, &attempt_error);
        attempts.failed(attempt_error, &self.shared.retry_budget).await
    }

    /// Creates the id for all attempts of a new write, and returns the time for them. Fails without a seen version,
    /// because `commit_status` needs it to determine the outcome.
    async fn new_write(&self, key: &Bytes) -> Result<(WriteId, Duration), Error> {
        self.check_outside_keys([key])?;
        if !self.shared.versions.needs_renewal() {
            return Ok((WriteId::new(self.shared.versions.newest()), self.step_timeout()));
        }
        // Boxed, because the future of every write would otherwise have room for a read.
        Box::pin(async {
            let client = self.within(self.options.timeout);
            self.renew_newest_version().await;
            let seen = self.shared.versions.before_write();
            if !seen.is_zero() {
                return Ok((WriteId::new(seen), self.step_timeout()));
            }
            let seen = client.fetch_timestamp().await?;
            Ok((WriteId::new(seen), client.step_timeout()))
        })
        .await
    }

    /// Asks a gateway for a recent version, with a read of no keys.
    async fn fetch_version(&self) -> Result<(), CallFailure> {
        let read = self.repeat(self.attempts(), |gateway, time, _| {
            let (mut rpc, request) = (key_value(gateway), timed(BatchGetRequest::default(), time));
            async move { rpc.batch_get(request).await.map_err(classify_status) }
        });
        let response = read.await?;
        if let Some(seen) = version_in(&response, SEEN_VERSION_METADATA) {
            self.record_version(seen);
        }
        Ok(())
    }

    /// Concurrent writes wait for one renewal, and make their own only if that one fails.
    async fn renew_once(&self) -> Result<(), CallFailure> {
        let turn = self.shared.renewal.try_write().ok();
        if turn.is_none() {
            drop(self.shared.renewal.read().await);
        }
        if self.shared.versions.needs_renewal() { self.fetch_version().await } else { Ok(()) }
    }

    /// Fetches a recent version if the client was idle. With it, a write can be retried after a lost response. If it
    /// cannot be fetched, an older one may do.
    async fn renew_newest_version(&self) {
        if self.shared.versions.needs_renewal() {
            let time =
                (RENEW_TIMEOUT + self.allowance() / 4).min(preparation_time(self.options.timeout));
            let brief = self.with_timeout(time);
            // A connection that is being established would hold the read for longer.
            if let Ok(Err(end)) = timeout(time + TRANSPORT_MARGIN, brief.renew_once()).await {
                tracing::debug!(error = %end.error, "could not fetch a recent version");
            }
        }
    }
}

/// The time after which an attempt is abandoned. The timeout of its request covers neither the wait for a connection nor
/// the body of the response. One connection attempt gets its time, because its failure proves that nothing was sent.
fn attempt_limit(time: Duration) -> Duration {
    time.max(CONNECT_TIMEOUT) + TRANSPORT_MARGIN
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

pub(crate) fn version_in<T>(response: &tonic::Response<T>, name: &str) -> Option<Version> {
    let text = response.metadata().get(name)?.to_str().ok()?;
    text.parse().ok().map(Version)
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
