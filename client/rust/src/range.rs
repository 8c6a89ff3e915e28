//! Range reads.

use crate::attempts::TimeShare;
use crate::client::{key_value, timed};
use crate::error::{AttemptError, Error, classify_status};
use crate::read::target_of;
use crate::sharing::{FirstAttempt, listed};
use crate::value::expires_in;
use crate::{Client, Consistency, Version, limits};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use rangedb_proto::v1::consistency::Level;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_proto::v1::pipeline_result::Result as OperationResult;
use rangedb_proto::v1::{
    KeyValueEntry, PipelineResult, RangeRequest, RangeResponse, RequestContext,
};
use rangedb_types::{Span, is_before_end};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::{Response, Status, Streaming};

/// A read without a limit, or with a larger one, is a call of its own.
const SHARED_LIMIT_MAX: i64 = 1_000;

/// The keys to read, and how to read them.
///
/// ```
/// use rangedb_client::RangeQuery;
///
/// let last_ten = RangeQuery::prefix("/packages/").reverse().limit(10).keys_only();
/// # let _ = last_ten;
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeQuery {
    start: Bytes,
    end: Bytes,
    /// Counts only after [`Self::narrowed`].
    after: Bytes,
    /// Both are empty, unless the query lists a directory.
    prefix: Bytes,
    delimiter: Bytes,
    limit: u32,
    reverse: bool,
    pub(crate) keys_only: bool,
    at: Version,
    consistency: Consistency,
}

impl RangeQuery {
    /// All keys.
    #[must_use]
    pub fn all() -> Self {
        Self::default()
    }

    /// The keys from `start` (inclusive) to `end` (exclusive; unbounded if empty).
    #[must_use]
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: end.into(), ..Self::default() }
    }

    /// The keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = rangedb_types::key::prefix_end(&start).into();
        Self { start, end, ..Self::default() }
    }

    /// One level of the keys with this prefix, as in S3. All keys that are equal up to the first delimiter after the prefix
    /// become one entry: their common prefix, which ends with the delimiter and has [`Version::ZERO`] and no value. The
    /// delimiter has at most 16 bytes; an empty one groups nothing.
    ///
    /// A transaction refuses the query if it has written one of those keys, and its commit checks all of them.
    #[must_use]
    pub fn directory(prefix: impl Into<Bytes>, delimiter: impl Into<Bytes>) -> Self {
        let (all, delimiter): (Self, Bytes) = (Self::prefix(prefix), delimiter.into());
        if delimiter.is_empty() {
            return all;
        }
        Self { prefix: all.start.clone(), delimiter, ..all }
    }

    /// Only the keys that follow this one in the order of the read: pass the last key of a page to get the next page.
    /// Whatever the key is, the read stays within its prefix or bounds. An empty key asks for the first page.
    #[must_use]
    pub fn after(mut self, key: impl Into<Bytes>) -> Self {
        self.after = key.into();
        self
    }

    /// Maximum number of entries; 0 means no limit.
    #[must_use]
    pub const fn limit(mut self, limit: u32) -> Self {
        self.limit = limit;
        self
    }

    /// Reads in descending order.
    #[must_use]
    pub const fn reverse(mut self) -> Self {
        self.reverse = true;
        self
    }

    /// Reads at an earlier version. Versions are readable for the time set by `gc_retention`.
    #[must_use]
    pub const fn at(mut self, version: Version) -> Self {
        self.at = version;
        self
    }

    /// The consistency of the read.
    #[must_use]
    pub const fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Returns empty values.
    #[must_use]
    pub const fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    /// The query with the bounds that `after` leaves; `None` if it leaves no key.
    pub(crate) fn narrowed(&self) -> Option<Self> {
        if self.after.is_empty() {
            return Some(self.clone());
        }
        let all = Span { start: self.start.to_vec(), end: self.end.to_vec() };
        let Span { start, end } = all.after(&self.after, self.reverse)?;
        Some(Self { start: start.into(), end: end.into(), after: Bytes::new(), ..self.clone() })
    }

    pub(crate) fn is_delimited(&self) -> bool {
        !self.delimiter.is_empty()
    }

    /// Refuses a delimiter if a transaction has written a key of the query. Only its other keys could tell whether a
    /// deletion empties a directory, and they are not read.
    pub(crate) fn check_own_writes(&self, has_written: bool) -> Result<(), Error> {
        if self.is_delimited() && has_written {
            let message = "a read with a delimiter cannot show the transaction's own writes; list before writing under its prefix";
            return Err(invalid_delimiter(message));
        }
        Ok(())
    }

    /// Start and exclusive end; an empty end is unbounded.
    pub(crate) fn bounds(&self) -> (Bytes, Bytes) {
        (self.start.clone(), self.end.clone())
    }

    /// The same read of other keys.
    pub(crate) fn with_bounds(&self, Span { start, end }: Span) -> Self {
        Self { start: start.into(), end: end.into(), ..self.clone() }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && is_before_end(key, &self.end)
    }

    /// Splits the query into the one for the whole span, its limit and its order.
    pub(crate) fn split(mut self) -> (Self, usize, bool) {
        let limit = if self.limit == 0 { usize::MAX } else { self.limit as usize };
        let reverse = std::mem::take(&mut self.reverse);
        self.limit = 0;
        (self, limit, reverse)
    }

    pub(crate) fn into_request(self, client: &Client) -> RangeRequest {
        let context = self.consistency.context_at(client, self.at);
        RangeRequest {
            start: self.start,
            end: self.end,
            limit: self.limit.into(),
            reverse: self.reverse,
            keys_only: self.keys_only,
            context,
            count_only: false,
            prefix: self.prefix,
            delimiter: self.delimiter,
        }
    }
}

fn invalid_delimiter(message: &str) -> Error {
    Error::Invalid { field: "delimiter".to_owned(), message: message.to_owned() }
}

/// One entry of a range read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    /// Empty for keys-only reads.
    pub value: Bytes,
    /// Zero for a common prefix of [`RangeQuery::directory`], and otherwise for the own write of a transaction.
    pub version: Version,
    /// The time that was left at the version of the read. `None`: the key does not expire, or the transaction that
    /// reads has written it.
    pub expires_in: Option<Duration>,
}

impl From<KeyValueEntry> for Entry {
    fn from(entry: KeyValueEntry) -> Self {
        Self {
            key: entry.key,
            value: entry.value,
            version: Version(entry.version),
            expires_in: expires_in(entry.ttl_ms),
        }
    }
}

/// The entries of a range read, in order and all at the same version. They are fetched as fast as they are consumed.
/// After a long pause of the consumer or the failure of a gateway, the read continues where it was, as long as its
/// version is kept. The stream ends after an error.
pub struct Entries {
    version: Version,
    entries: Pin<Box<dyn Stream<Item = Result<Entry, Error>> + Send>>,
}

impl Entries {
    /// The version of the read.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }
}

impl std::fmt::Debug for Entries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Entries").field("version", &self.version).finish_non_exhaustive()
    }
}

impl Stream for Entries {
    type Item = Result<Entry, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.entries.as_mut().poll_next(context)
    }
}

impl Client {
    /// Reads a span of keys as a stream.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use futures::TryStreamExt as _;
    /// use rangedb_client::RangeQuery;
    ///
    /// let mut entries = client.range(RangeQuery::prefix("user/").limit(100)).await?;
    /// while let Some(entry) = entries.try_next().await? {
    ///     println!("{:?} = {:?}", entry.key, entry.value);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// The bounds contain no key, or no gateway served the first page in time. Errors of later pages are returned by
    /// the stream.
    pub async fn range(&self, query: RangeQuery) -> Result<Entries, Error> {
        let narrowed = query.narrowed();
        let is_past_end = narrowed.is_none();
        // Servers refuse empty bounds, but a read without entries still has a version.
        let query = narrowed.unwrap_or_else(|| query.limit(1).keys_only());
        let mut read = self.range_in(query, None).await?;
        if is_past_end {
            read.entries = Box::pin(stream::empty());
        }
        Ok(read)
    }

    pub(crate) async fn range_in(
        &self,
        query: RangeQuery,
        context: Option<RequestContext>,
    ) -> Result<Entries, Error> {
        limits::bounds(&query.start, &query.end)?;
        let consistency = self.complete_session(query.consistency).await;
        let query = query.consistency(consistency);
        let request = query.into_request(self);
        let request = RangeRequest { context: context.or(request.context), ..request };
        self.read_range(request, None).await
    }

    /// `carried` is the result of the read, if the Begin of its transaction has carried it.
    pub(crate) async fn read_range(
        &self,
        request: RangeRequest,
        carried: Option<PipelineResult>,
    ) -> Result<Entries, Error> {
        let Opened { first, stream, has_more } = match carried.and_then(Opened::of_shared) {
            Some(opened) => opened,
            None => self.open_range(&request, is_small(&request)).await?,
        };
        let (client, version) = (self.clone(), self.record_outcome(first.version));
        let mut pages =
            Pages { client, request, version, stream, has_more, last_key: None, count: 0 };
        let first = pages.accept(first)?;
        let rest = stream::try_unfold(pages, |mut pages| async move {
            Ok(pages.next().await?.map(|page| (page, pages)))
        });
        let pages = stream::iter([Ok::<_, Error>(first)]).chain(rest);
        let entries =
            pages.map_ok(|page| stream::iter(page).map(Entry::from).map(Ok)).try_flatten();
        Ok(Entries { version, entries: Box::pin(entries) })
    }

    async fn open_range(&self, request: &RangeRequest, may_share: bool) -> Result<Opened, Error> {
        let first = FirstAttempt::new(self, may_share);
        // A longer read is likely to have several leaders.
        let target = target_of(&request.start, request.context.as_ref()).filter(|_| may_share);
        let opened = self.repeat(self.attempts().with_target(target), |gateway, time, _| {
            let mut shared =
                first.share(gateway, time, &|| listed(Operation::Range(request.clone())));
            let mut rpc = key_value(gateway);
            async move {
                let answer = shared.answer().await.transpose().map_err(classify_status)?;
                if let Some(opened) = answer.and_then(Opened::of_shared) {
                    return Ok(opened);
                }
                // Without a `grpc-timeout` header, because the whole read may take longer than one page.
                let (first, stream) =
                    first_message(rpc.range(request.clone()), shared.time).await?;
                let no_page = AttemptError::Final(Error::Protocol("a range read returned no page"));
                Ok::<_, AttemptError>(Opened {
                    first: first.ok_or(no_page)?,
                    stream: Some(stream),
                    has_more: false,
                })
            }
        });
        opened.await.map_err(|end| end.error)
    }

    /// Counts the keys of a span at one version, without transferring them. The time that it takes depends on their
    /// number: set the timeout of the client accordingly, or use [`Self::count_to_end`].
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// let users = client.count(rangedb_client::RangeQuery::prefix("user/")).await?;
    /// # let _ = users; Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if the query has a limit. See [`Error`].
    pub async fn count(&self, query: RangeQuery) -> Result<u64, Error> {
        let Some(query) = query.narrowed() else { return Ok(0) };
        let request = self.count_request(query).await?;
        let attempts = self.attempts().with_time_share(TimeShare::Long);
        let counted = self.repeat(attempts, |gateway, time, _| {
            let (mut rpc, request) = (key_value(gateway), timed(request.clone(), time));
            async move { first_message(rpc.range(request), time).await }
        });
        self.take_count(counted.await.map_err(|end| end.error)?.0)
    }

    /// Like [`Self::count`], and runs as long as it makes progress: the gateway's `request_timeout` limits each page of
    /// keys, and the timeout of the client only the retries.
    ///
    /// # Errors
    /// As for [`Self::count`].
    pub async fn count_to_end(&self, query: RangeQuery) -> Result<u64, Error> {
        let Some(query) = query.narrowed() else { return Ok(0) };
        let request = self.count_request(query).await?;
        let (shared, mut attempts) = (self.shared(), self.attempts());
        loop {
            let gateway = shared.endpoints.current();
            let mut rpc = key_value(&gateway);
            // The pings of the connection detect a gateway that has failed.
            match async { rpc.range(request.clone()).await?.into_inner().message().await }.await {
                Ok(counted) => return self.take_count(counted),
                Err(status) => {
                    self.handle_failure(&gateway, &mut attempts, classify_status(status)).await?;
                }
            }
        }
    }

    async fn count_request(&self, query: RangeQuery) -> Result<RangeRequest, Error> {
        if query.is_delimited() {
            return Err(invalid_delimiter("a read that counts has no delimiter"));
        }
        limits::bounds(&query.start, &query.end)?;
        let consistency = self.complete_session(query.consistency).await;
        Ok(RangeRequest { count_only: true, ..query.consistency(consistency).into_request(self) })
    }

    fn take_count(&self, counted: Option<RangeResponse>) -> Result<u64, Error> {
        let counted = counted.ok_or(Error::Protocol("a range read returned no page"))?;
        self.record_outcome(counted.version);
        Ok(counted.count)
    }
}

/// True if the read may be part of a shared request.
pub(crate) fn is_small(request: &RangeRequest) -> bool {
    (1..=SHARED_LIMIT_MAX).contains(&request.limit)
}

/// The first page of a range read, and where the others come from.
struct Opened {
    first: RangeResponse,
    /// `None` after a shared request.
    stream: Option<Streaming<RangeResponse>>,
    /// The shared request has left entries, which need another call.
    has_more: bool,
}

impl Opened {
    /// `None` unless the result is a page after which the read can end or go on.
    fn of_shared(result: PipelineResult) -> Option<Self> {
        let Some(OperationResult::Range(first)) = result.result else { return None };
        let has_more = result.more;
        (!has_more || !first.entries.is_empty()).then_some(Self { first, stream: None, has_more })
    }
}

/// Opens a stream and reads its first message, both in the given time.
pub(crate) async fn first_message<T>(
    open: impl Future<Output = Result<Response<Streaming<T>>, Status>>,
    time: Duration,
) -> Result<(Option<T>, Streaming<T>), AttemptError> {
    let first = async {
        let mut messages = open.await?.into_inner();
        let first = messages.message().await?;
        Ok::<_, Status>((first, messages))
    };
    match tokio::time::timeout(time, first).await {
        Ok(opened) => opened.map_err(classify_status),
        Err(_) => Err(AttemptError::lost("the deadline passed before a response")),
    }
}

/// Why a stream has no next message.
pub(crate) enum StreamError {
    Final(Error),
    /// Another stream may continue the read. A gateway cuts one that is not read for a while.
    Broken(Error),
}

/// The next message; `None` at the end. After the end or an error, `stream` is `None`.
pub(crate) async fn next_message<T>(
    stream: &mut Option<Streaming<T>>,
    time: Duration,
) -> Result<Option<T>, StreamError> {
    let Some(mut open) = stream.take() else { return Ok(None) };
    let broken = |message| StreamError::Broken(Error::Unavailable { message });
    let received = tokio::time::timeout(time, open.message()).await;
    let received = received.map_err(|_| broken("no further page in time".to_owned()))?;
    let message = received.map_err(|status| match classify_status(status) {
        AttemptError::Final(error) => StreamError::Final(error),
        AttemptError::NotApplied(error) => StreamError::Broken(error),
        AttemptError::MaybeApplied(message, _) => broken(message),
    })?;
    *stream = message.is_some().then_some(open);
    Ok(message)
}

/// Makes the context of a read name the version that the read has got.
pub(crate) fn fix_version(context: &mut Option<RequestContext>, version: Version) {
    let context = context.get_or_insert_default();
    context.consistency.take_if(|it| matches!(it.level, Some(Level::Stale(_))));
    if context.transaction.is_empty() {
        context.at_version = version.0;
    }
}

/// The pages of a range read, over as many streams as it takes.
struct Pages {
    client: Client,
    /// The request of the present stream.
    request: RangeRequest,
    version: Version,
    stream: Option<Streaming<RangeResponse>>,
    /// As in [`Opened`].
    has_more: bool,
    /// The last key of the present stream, and the number of its entries.
    last_key: Option<Bytes>,
    count: i64,
}

impl Pages {
    async fn next(&mut self) -> Result<Option<Vec<KeyValueEntry>>, Error> {
        let page = match next_message(&mut self.stream, self.client.step_timeout()).await {
            Ok(page) => match self.last_key.take_if(|_| std::mem::take(&mut self.has_more)) {
                Some(last_key) => Box::pin(self.open_after(&last_key)).await?,
                None => page,
            },
            Err(StreamError::Final(error)) => return Err(error),
            // Only a stream that has made progress gets a successor.
            Err(StreamError::Broken(error)) => match self.last_key.take() {
                Some(last_key) => Box::pin(self.open_after(&last_key)).await?,
                None => return Err(error),
            },
        };
        page.map(|page| self.accept(page)).transpose()
    }

    fn accept(&mut self, page: RangeResponse) -> Result<Vec<KeyValueEntry>, Error> {
        if !self.request.delimiter.is_empty() && !page.delimited {
            let message = "the gateway ignores the delimiter; it runs an older release".to_owned();
            return Err(Error::NotImplemented { message });
        }
        self.count += page.entries.len() as i64;
        self.last_key = page.entries.last().map(|it| it.key.clone()).or(self.last_key.take());
        Ok(page.entries)
    }

    /// The first page of a stream for the rest of the read; `None` if no rest is left.
    async fn open_after(&mut self, key: &[u8]) -> Result<Option<RangeResponse>, Error> {
        let (request, count) = (&mut self.request, std::mem::take(&mut self.count));
        let span = Span { start: request.start.to_vec(), end: request.end.to_vec() };
        let rest = span.after(key, request.reverse).filter(|_| request.limit != count);
        let Some(Span { start, end }) = rest else { return Ok(None) };
        (request.start, request.end) = (start.into(), end.into());
        request.limit = (request.limit - count).max(0);
        fix_version(&mut request.context, self.version);
        let mut opened = self.client.open_range(request, false).await?;
        if opened.first.version != self.version.0 {
            // A transaction at read committed has no snapshot, so the rest is read outside it.
            opened.stream = None;
            request.context = None;
            fix_version(&mut request.context, self.version);
            opened = self.client.open_range(request, false).await?;
        }
        self.stream = opened.stream;
        Ok(Some(opened.first))
    }
}
