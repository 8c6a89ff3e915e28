//! Queries: a subset of SQL over JSON values. Invariant: a parameter never becomes a part of the text.

use crate::client::RESPONSE_BYTES_MAX;
use crate::locator::Target;
use crate::range::{StreamError, first_message, fix_version, next_message};
use crate::read::needs_leader;
use crate::{Client, Consistency, Error, Row, Version};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use rangedb_proto::LATEST_METADATA;
use rangedb_proto::v1::queries_client::QueriesClient;
use rangedb_proto::v1::{ExecuteRequest, ExecuteResponse, QueryRequest, QueryRow};
use serde::Serialize;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::metadata::MetadataValue;
use tonic::{Request, Streaming};

/// A `SELECT`, `EXPLAIN` or `DESCRIBE` with the values of its parameters. `docs/develop/queries.md` has the language.
///
/// ```
/// use rangedb_client::Query;
///
/// let orders = Query::new(r#"SELECT _key FROM "orders/" WHERE customer = $1 AND total > $2"#).bind("ann").bind(100);
/// # let _ = orders;
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Query {
    sql: String,
    /// JSON texts, or why a value has none.
    parameters: Vec<Result<String, String>>,
    no_index: bool,
    cursor: Option<String>,
    latest: bool,
    at: Version,
    consistency: Consistency,
}

impl Query {
    /// Text of users belongs into parameters, never into `sql`.
    #[must_use]
    pub fn new(sql: impl Into<String>) -> Self {
        Self { sql: sql.into(), ..Self::default() }
    }

    /// Sets the next of `$1`, `$2` and so on to the JSON of a value: text, a number, a `bool`, `None`, or for `IN ($1)`
    /// a list. A float that is not finite is `NULL`. For bytes use [`Query::bind_bytes`].
    #[must_use]
    pub fn bind(mut self, value: impl Serialize) -> Self {
        self.parameters.push(serde_json::to_string(&value).map_err(|error| error.to_string()));
        self
    }

    /// Sets the next parameter to a string of any bytes, such as a key or a prefix.
    #[must_use]
    pub fn bind_bytes(self, bytes: impl AsRef<[u8]>) -> Self {
        match std::str::from_utf8(bytes.as_ref()) {
            Ok(text) => self.bind(text),
            Err(_) => {
                self.bind_json(format!(r#"{{"base64":"{}"}}"#, BASE64.encode(bytes.as_ref())))
            }
        }
    }

    /// Sets the next parameter to a value that is JSON already, such as a [`Row::json`]. The server checks it.
    #[must_use]
    pub fn bind_json(mut self, json: impl Into<String>) -> Self {
        self.parameters.push(Ok(json.into()));
        self
    }

    /// Scans every range, also if an index fits. A result is the same, but a scan may meet more rows of a wrong type.
    #[must_use]
    pub const fn no_index(mut self) -> Self {
        self.no_index = true;
        self
    }

    /// Asks for one page of `LIMIT` rows: with `""` for the first page, and then with the [`Rows::cursor`] of the
    /// previous one. The text and the parameters stay the same, except for `LIMIT`. All pages have the version of the
    /// first one, so a cursor expires with that version.
    #[must_use]
    pub fn cursor(mut self, cursor: impl Into<String>) -> Self {
        self.cursor = Some(cursor.into());
        self
    }

    /// Continues the [cursor](Self::cursor) in the latest data, so that it never expires. Pages may then miss or repeat
    /// rows.
    #[must_use]
    pub const fn latest(mut self) -> Self {
        self.latest = true;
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
}

impl From<&str> for Query {
    fn from(sql: &str) -> Self {
        Self::new(sql)
    }
}

impl From<String> for Query {
    fn from(sql: String) -> Self {
        Self::new(sql)
    }
}

/// The work that a query has taken.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueryStatistics {
    /// The rows that storage nodes have read to evaluate the filter.
    pub rows_examined: u64,
    /// The ranges that were asked.
    pub ranges: u64,
    /// The size of the answers of storage nodes.
    pub bytes_received: u64,
    /// The indexes that at least one range has used.
    pub indexes: Vec<String>,
}

type Responses = BoxStream<'static, Result<ExecuteResponse, Error>>;

/// The rows of a query, all at the same version. They are fetched as fast as they are consumed. After a long pause of
/// the consumer or the failure of a gateway, the query runs again at that version, and continues after the rows so far.
/// The stream ends after an error.
pub struct Rows {
    columns: Arc<[String]>,
    version: Version,
    statistics: Option<QueryStatistics>,
    notices: Vec<String>,
    cursor: Option<String>,
    ready: std::vec::IntoIter<QueryRow>,
    /// `None` after the end.
    responses: Option<Responses>,
}

impl Rows {
    /// The names of the columns, which differ from each other.
    #[must_use]
    pub fn columns(&self) -> &[String] {
        &self.columns
    }

    /// The version of the read.
    #[must_use]
    pub const fn version(&self) -> Version {
        self.version
    }

    /// Known at the latest when the stream has ended without an error.
    #[must_use]
    pub const fn statistics(&self) -> Option<&QueryStatistics> {
        self.statistics.as_ref()
    }

    /// Likely mistakes in the query, such as a field that no row has. Known when the stream has ended.
    #[must_use]
    pub fn notices(&self) -> &[String] {
        &self.notices
    }

    /// The [`Query::cursor`] of the next page. Known when the stream has ended; `None` after the last page.
    #[must_use]
    pub fn cursor(&self) -> Option<&str> {
        self.cursor.as_deref()
    }

    fn take_response(&mut self, response: ExecuteResponse) {
        let part = response.part.unwrap_or_default();
        (self.notices, self.cursor) = (response.notices, response.cursor);
        self.ready = part.rows.into_iter();
        if let Some(it) = part.statistics {
            self.statistics = Some(QueryStatistics {
                rows_examined: it.rows_examined,
                ranges: it.ranges,
                bytes_received: it.bytes_received,
                indexes: it.indexes,
            });
        }
    }
}

impl std::fmt::Debug for Rows {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut rows = f.debug_struct("Rows");
        rows.field("columns", &self.columns).field("version", &self.version).finish_non_exhaustive()
    }
}

impl Stream for Rows {
    type Item = Result<Row, Error>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let rows = self.get_mut();
        loop {
            if let Some(row) = rows.ready.next() {
                return Poll::Ready(Some(Row::new(Arc::clone(&rows.columns), row.cells)));
            }
            let Some(responses) = &mut rows.responses else { return Poll::Ready(None) };
            let error = match ready!(responses.poll_next_unpin(context)) {
                Some(Ok(response)) => {
                    rows.take_response(response);
                    continue;
                }
                Some(Err(error)) => Some(error),
                None if rows.statistics.is_some() => None,
                None => Some(Error::Protocol("a query has no end")),
            };
            rows.responses = None;
            return Poll::Ready(error.map(Err));
        }
    }
}

impl Client {
    /// Runs a query over the JSON values of a prefix, at one version. The timeout of the client applies to each part
    /// of the result.
    ///
    /// ```no_run
    /// # async fn run(client: rangedb_client::Client) -> Result<(), rangedb_client::Error> {
    /// use futures::TryStreamExt as _;
    /// use rangedb_client::Query;
    ///
    /// let sql = r#"SELECT state, count(*) AS orders FROM "orders/" WHERE customer = $1 GROUP BY state"#;
    /// let mut rows = client.query(Query::new(sql).bind("ann")).await?;
    /// while let Some(row) = rows.try_next().await? {
    ///     println!("{}: {}", row.get::<String>("state")?, row.get::<u64>("orders")?);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if the text is wrong, with an [`Error::query_position`], or if the query meets a limit. See [`Error`].
    /// Errors of later parts are returned by the stream.
    pub async fn query(&self, query: impl Into<Query>) -> Result<Rows, Error> {
        let Query { sql, parameters, no_index, cursor, latest, at, consistency } = query.into();
        let parameters = parameters.into_iter().collect::<Result<_, _>>().map_err(|why| {
            let message = format!("a parameter has no form in JSON: {why}");
            Error::Invalid { field: "parameters".to_owned(), message }
        })?;
        let context = self.complete_session(consistency).await.context_at(self, at);
        let query = Some(QueryRequest { sql, parameters, context, no_index });
        let mut request = ExecuteRequest { query, cursor };
        let (mut first, stream) = self.open_query(&request, latest).await?;
        let part = first.part.as_mut().ok_or(Error::Protocol("a query returned no columns"))?;
        let version = self.record_outcome(part.version);
        fix_version(&mut request.query.get_or_insert_default().context, version);
        let columns = std::mem::take(&mut part.columns).into();
        let mut parts = Parts {
            client: self.clone(),
            request,
            latest,
            stream: Some(stream),
            count: 0,
            last_row: None,
            repeated: 0,
            may_continue: true,
            is_complete: false,
        };
        let first = parts.accept(first)?;
        let responses = stream::try_unfold(parts, |mut parts| async move {
            Ok(parts.next().await?.map(|response| (response, parts)))
        });
        let mut rows = Rows {
            columns,
            version,
            statistics: None,
            notices: Vec::new(),
            cursor: None,
            ready: Vec::new().into_iter(),
            responses: Some(responses.boxed()),
        };
        rows.take_response(first);
        Ok(rows)
    }

    /// Returns the first response, and the stream of the others.
    async fn open_query(
        &self,
        request: &ExecuteRequest,
        latest: bool,
    ) -> Result<(ExecuteResponse, Streaming<ExecuteResponse>), Error> {
        // Only the gateway knows the keys of a query.
        let context = request.query.as_ref().and_then(|it| it.context.as_ref());
        let target = needs_leader(context).then_some(Target::Anywhere);
        let opened = self.repeat(self.attempts().with_target(target), |gateway, time, _| {
            let rpc = QueriesClient::new(gateway.channel.clone());
            let mut rpc = rpc.max_decoding_message_size(RESPONSE_BYTES_MAX);
            let mut call = Request::new(request.clone());
            if latest {
                call.metadata_mut().insert(LATEST_METADATA, MetadataValue::from_static("true"));
            }
            // Without a `grpc-timeout` header, because the whole query may take longer than one part.
            async move { first_message(rpc.execute(call), time).await }
        });
        let (first, stream) = opened.await.map_err(|end| end.error)?;
        Ok((first.unwrap_or_default(), stream))
    }
}

/// The responses of a query, over as many streams as it takes. A result has one order at one version, so a later stream
/// runs the query again, and the rows that have arrived before are skipped.
struct Parts {
    client: Client,
    /// It names the version.
    request: ExecuteRequest,
    latest: bool,
    stream: Option<Streaming<ExecuteResponse>>,
    /// The number of rows that were passed on, and the last one.
    count: usize,
    last_row: Option<QueryRow>,
    /// How many of them the present stream has yet to repeat.
    repeated: usize,
    /// False while a later stream has brought no new row. It then gets no successor.
    may_continue: bool,
    is_complete: bool,
}

impl Parts {
    async fn next(&mut self) -> Result<Option<ExecuteResponse>, Error> {
        let response = match next_message(&mut self.stream, self.client.options().timeout).await {
            Ok(response) => response,
            Err(_) if self.is_complete => None,
            Err(StreamError::Broken(_)) if self.may_continue => {
                let opening = Box::pin(self.client.open_query(&self.request, self.latest));
                let (first, stream) = opening.await?;
                (self.stream, self.repeated, self.may_continue) = (Some(stream), self.count, false);
                Some(first)
            }
            Err(StreamError::Broken(error) | StreamError::Final(error)) => return Err(error),
        };
        response.map(|response| self.accept(response)).transpose()
    }

    fn accept(&mut self, mut response: ExecuteResponse) -> Result<ExecuteResponse, Error> {
        let part = response.part.get_or_insert_default();
        let skipped = self.repeated.min(part.rows.len());
        let last_skipped = part.rows.drain(..skipped).next_back();
        self.repeated -= skipped;
        self.is_complete = part.statistics.is_some();
        let differs = match self.repeated {
            0 => last_skipped.is_some() && last_skipped != self.last_row,
            _ => self.is_complete,
        };
        if differs {
            let message = "the query was interrupted, and had other rows when it was repeated";
            return Err(Error::Unavailable { message: message.to_owned() });
        }
        if let Some(last) = part.rows.last() {
            self.count += part.rows.len();
            (self.last_row, self.may_continue) = (Some(last.clone()), true);
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_exact_json() {
        let query = Query::new("").bind("a'\"").bind(i128::MIN).bind([Some(1.5), None]);
        let query = query.bind_bytes("é").bind_bytes(b"\xff");
        let texts: Vec<String> = query.parameters.into_iter().map(Result::unwrap).collect();
        let smallest = i128::MIN.to_string();
        assert_eq!(texts, [r#""a'\"""#, &smallest, "[1.5,null]", r#""é""#, r#"{"base64":"/w=="}"#]);
    }
}
