//! The public `Queries` service.
//!
//! The steps of a query are: permission, deadline, version, responses. The permission is checked again, and the rate
//! limit is charged, before each step, also of a query that returns nothing for long.

use super::KeyValueService;
use super::watch::flag_of;
use crate::api::cursors::Cursors;
use crate::api::read_options::outside_copies;
use crate::auth::{Authorized, OpenCall};
use crate::query::{EXPLAIN_COLUMNS, QueryReader, QueryRows};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use rangedb_gateway_core::dispatch::QueryPage;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::{CallTimer, Method};
use rangedb_proto::LATEST_METADATA;
use rangedb_proto::internal::gateway::queries_server::Queries;
use rangedb_proto::internal::v1::NodeQuery;
use rangedb_proto::v1::consistency::Level;
use rangedb_proto::v1::{
    ExecuteRequest, ExecuteResponse, QueryRequest, QueryResponse, QueryRow, QueryStatistics,
    RequestContext,
};
use rangedb_query::{Dialect, Query, QueryError, Sample};
use rangedb_service::calls::ResponseReservation;
use rangedb_service::traces::{self, TraceContext};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

/// After this time without rows, an empty response is sent, so that clients can tell a long query from a lost one.
const SILENCE_MAX: Duration = Duration::from_secs(1);

type Responses = BoxStream<'static, Result<ExecuteResponse, Status>>;

/// A query whose result is being sent.
struct OpenQuery {
    reader: QueryReader,
    /// Of `DESCRIBE`. It takes the rows of the reader.
    sample: Option<Sample>,
    /// The last response gets the cursor that continues the result.
    wants_cursor: bool,
    cursors: Cursors,
    allowed: OpenCall<QueryRequest>,
    /// Until the first response.
    columns: Vec<String>,
    has_stepped: bool,
    reservation: ResponseReservation,
}

impl KeyValueService {
    /// `cursor` is as in [`ExecuteRequest`].
    async fn run_query(
        &self,
        request: Request<QueryRequest>,
        cursor: Option<String>,
    ) -> Result<Response<Responses>, Status> {
        let mut call = CallTimer::start(Method::Query).logged_in(&self.dispatcher.costs);
        let opened = pin!(async {
            let mut query = self.open_query(Authorized::check(request)?, cursor).await?;
            let first = query.next_response().await?;
            Ok::<_, Failure>((query, first))
        });
        let opened = call.counting(opened).await;
        let (query, first) = match opened {
            Ok(opened) => opened,
            Err(failure) => return call.finish(Err(failure)),
        };
        let (reservation, trace) = (query.reservation.clone(), TraceContext::current());
        let rest =
            stream::unfold(unless_ended((query, call), Ok(&first)), move |open| async move {
                let (mut query, mut call) = open?;
                let next = traces::within(trace, call.counting(query.next_response())).await;
                let open = unless_ended((query, call), next.as_ref());
                Some((next.map_err(Status::from), open))
            });
        let mut response = Response::new(stream::iter([Ok(first)]).chain(rest).boxed());
        response.extensions_mut().insert(reservation);
        Ok(response)
    }

    async fn open_query(
        &self,
        request: Authorized<QueryRequest>,
        mut cursor: Option<String>,
    ) -> Result<OpenQuery, Failure> {
        let cursors = self.cursors();
        if let Some(cursor) = cursor.as_mut().filter(|cursor| !cursor.is_empty()) {
            *cursor = cursors.open(cursor).await?;
        }
        let deadline = self.page_deadline(request.metadata())?;
        let is_latest = flag_of(request.metadata().get(LATEST_METADATA), LATEST_METADATA)?;
        let (caller, request) = request.into_parts();
        let dialect = Dialect::of(self.dispatcher.levels.active());
        let (query, context) = parse(&request, dialect, cursor.as_deref(), is_latest)?;
        let dispatcher = Arc::clone(&self.dispatcher);
        let mut at = self.read_options(&caller, Some(&context), deadline.deadline()).await?;
        if at.version.is_zero() {
            at.version = dispatcher.timestamp(deadline.deadline()).await?;
        }
        let at =
            outside_copies(&caller, at, |it| query.span().is_some_and(|span| span.overlaps(it)))?;
        let (columns, sample) = (columns_of(&query), query.is_describe.then(Sample::default));
        let reader = if query.is_describe {
            QueryReader::of_text(dispatcher, query.sample_query(), dialect, at, deadline)?
        } else {
            let wire = NodeQuery {
                sql: request.sql.clone(),
                parameters: request.parameters.clone(),
                no_index: request.no_index,
                bytes_max: self.limits.page_bytes,
                ..NodeQuery::default()
            };
            QueryReader::new(dispatcher, query, QueryPage { wire, at }, deadline)
        };
        Ok(OpenQuery {
            reader,
            sample,
            wants_cursor: cursor.is_some(),
            cursors,
            allowed: OpenCall::new(caller, request),
            columns,
            has_stepped: false,
            reservation: ResponseReservation::of_stream(),
        })
    }
}

/// The query from its cursor on, and the context in which it is read.
fn parse(
    request: &QueryRequest,
    dialect: Dialect,
    cursor: Option<&str>,
    is_latest: bool,
) -> Result<(Query, RequestContext), Failure> {
    let mut query = Query::parse(&request.sql, &request.parameters, dialect).map_err(|error| {
        let is_of_text = matches!(error, QueryError::Sql { .. });
        Failure::invalid(if is_of_text { "sql" } else { "parameters" }, error.to_string())
    })?;
    let mut context = request.context.clone().unwrap_or_default();
    if !context.transaction.is_empty() {
        let message = "a query is no part of a transaction; use at_version to read a snapshot";
        return Err(Failure::invalid("context.transaction", message));
    }
    if let Some(cursor) = cursor.filter(|cursor| !cursor.is_empty()) {
        let version = query.continue_after(cursor);
        let version = version.map_err(|error| Failure::invalid("cursor", error.to_string()))?.0;
        if is_latest {
            return Ok((query, context));
        }
        if context.at_version != 0 && context.at_version != version {
            let message =
                "the cursor has another version than the one that is asked for; leave that one out";
            return Err(Failure::invalid("cursor", message));
        }
        context.at_version = version;
        // A maximum age has chosen the version of the first page.
        context.consistency.take_if(|it| matches!(it.level, Some(Level::Stale(_))));
    }
    Ok((query, context))
}

fn columns_of(query: &Query) -> Vec<String> {
    if query.is_describe {
        Sample::COLUMNS.map(str::to_owned).to_vec()
    } else if query.is_explain {
        EXPLAIN_COLUMNS.map(str::to_owned).to_vec()
    } else {
        query.columns.clone()
    }
}

impl OpenQuery {
    /// The next response, which has rows, is the last one, or shows that the query is still running.
    fn next_response(&mut self) -> BoxFuture<'_, Result<ExecuteResponse, Failure>> {
        let next = async move {
            let began = Instant::now();
            let step = loop {
                let step = self.step().await?;
                if step.is_last || !step.rows.is_empty() || began.elapsed() >= SILENCE_MAX {
                    break step;
                }
            };
            self.reservation.add(step.reservation);
            let version = self.reader.fix_version().0;
            let report = self.reader.report();
            let part = Some(QueryResponse {
                columns: std::mem::take(&mut self.columns),
                rows: step.rows.into_iter().map(|cells| QueryRow { cells }).collect(),
                version,
                statistics: step.is_last.then(|| QueryStatistics {
                    rows_examined: report.rows_examined,
                    ranges: report.ranges,
                    bytes_received: report.bytes_received,
                    indexes: report.indexes.keys().cloned().collect(),
                }),
            });
            let mut response = ExecuteResponse { part, ..ExecuteResponse::default() };
            if step.is_last {
                self.add_extras(&mut response);
            }
            if let Some(plain) = response.cursor.take() {
                response.cursor = Some(self.cursors.seal(plain).await?);
            }
            Ok(response)
        };
        next.boxed()
    }

    async fn step(&mut self) -> Result<QueryRows, Failure> {
        if std::mem::replace(&mut self.has_stepped, true) {
            self.allowed.check().await?;
        }
        let step = self.reader.step().await?;
        let Some(sample) = &mut self.sample else { return Ok(step) };
        for row in &step.rows {
            // A reader that began again would repeat the row.
            self.reader.fix_version();
            sample.add(row);
        }
        if !(step.is_last || sample.is_full()) {
            return Ok(QueryRows::default());
        }
        Ok(QueryRows { rows: sample.description(), is_last: true, ..step })
    }

    fn add_extras(&self, last: &mut ExecuteResponse) {
        if let Some(sample) = &self.sample {
            last.notices.extend(sample.notices());
            return;
        }
        if self.wants_cursor {
            last.cursor = self.reader.cursor();
        }
        last.notices.extend(self.reader.notices());
    }
}

/// The query, unless this response or failure ends it.
fn unless_ended(
    (query, call): (OpenQuery, CallTimer<'static>),
    response: Result<&ExecuteResponse, &Failure>,
) -> Option<(OpenQuery, CallTimer<'static>)> {
    match response.map(|response| &response.part) {
        Ok(Some(part)) if part.statistics.is_none() => return Some((query, call)),
        Ok(_) => call.record(Code::Ok),
        Err(failure) => call.record(failure.code()),
    }
    None
}

impl Queries for KeyValueService {
    type QueryStream = BoxStream<'static, Result<QueryResponse, Status>>;
    type ExecuteStream = Responses;

    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<Self::QueryStream>, Status> {
        let responses = self.run_query(request, None).await?;
        Ok(responses.map(|all| all.map_ok(|response| response.part.unwrap_or_default()).boxed()))
    }

    async fn execute(
        &self,
        request: Request<ExecuteRequest>,
    ) -> Result<Response<Self::ExecuteStream>, Status> {
        let (metadata, extensions, ExecuteRequest { query, cursor }) = request.into_parts();
        let request = Request::from_parts(metadata, extensions, query.unwrap_or_default());
        self.run_query(request, cursor).await
    }
}
