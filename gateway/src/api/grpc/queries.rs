//! The public `Queries` service.
//!
//! The steps of a query are: permission, deadline, version, responses. The permission is checked again, and the rate
//! limit is charged, before each step, also of a query that returns nothing for long.

use super::KeyValueService;
use super::call_timer::CallTimer;
use crate::api::read_options::outside_copies;
use crate::auth::{Authorized, OpenCall, authorized};
use crate::query::{EXPLAIN_COLUMNS, QueryReader};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_gateway_core::dispatch::QueryPage;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::metrics::Method;
use rangedb_proto::internal::v1::NodeQuery;
use rangedb_proto::v1::queries_server::Queries;
use rangedb_proto::v1::{QueryRequest, QueryResponse, QueryRow, QueryStatistics};
use rangedb_query::{Query, QueryError};
use rangedb_service::calls::ResponseReservation;
use rangedb_service::traces::{self, TraceContext};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

/// After this time without rows, an empty response is sent, so that clients can tell a long query from a lost one.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// The service. It reads with the settings of `KeyValue`.
pub struct QueryService(Arc<KeyValueService>);

/// A query whose result is being sent.
struct OpenQuery {
    reader: QueryReader,
    allowed: OpenCall<QueryRequest>,
    /// Until the first response.
    columns: Vec<String>,
    has_stepped: bool,
    reservation: ResponseReservation,
}

impl QueryService {
    pub const fn new(key_value: Arc<KeyValueService>) -> Self {
        Self(key_value)
    }

    async fn open(&self, request: Authorized<QueryRequest>) -> Result<OpenQuery, Failure> {
        let deadline = self.0.page_deadline(request.metadata())?;
        let (caller, request) = request.into_parts();
        let query = Query::parse(&request.sql, &request.parameters).map_err(|error| {
            let is_of_text = matches!(error, QueryError::Sql { .. });
            Failure::invalid(if is_of_text { "sql" } else { "parameters" }, error.to_string())
        })?;
        let context = request.context.as_ref();
        if context.is_some_and(|context| !context.transaction.is_empty()) {
            let message = "a query is no part of a transaction; use at_version to read a snapshot";
            return Err(Failure::invalid("context.transaction", message));
        }
        let dispatcher = Arc::clone(&self.0.dispatcher);
        let mut at = self.0.read_options(&caller, context, deadline.deadline()).await?;
        if at.version.is_zero() {
            at.version = dispatcher.timestamp(deadline.deadline()).await?;
        }
        let at =
            outside_copies(&caller, at, |it| query.span().is_some_and(|span| span.overlaps(it)))?;
        let columns = match query.is_explain() {
            true => EXPLAIN_COLUMNS.map(str::to_owned).to_vec(),
            false => query.columns().to_vec(),
        };
        let wire = NodeQuery {
            sql: request.sql.clone(),
            parameters: request.parameters.clone(),
            no_index: request.no_index,
            bytes_max: self.0.limits.page_bytes,
            ..NodeQuery::default()
        };
        Ok(OpenQuery {
            reader: QueryReader::new(dispatcher, query, QueryPage { wire, at }, deadline),
            allowed: OpenCall::new(caller, request),
            columns,
            has_stepped: false,
            reservation: ResponseReservation::of_stream(),
        })
    }
}

impl OpenQuery {
    /// The next response, which has rows, is the last one, or shows that the query is still running.
    fn next_response(&mut self) -> BoxFuture<'_, Result<QueryResponse, Failure>> {
        let next = async move {
            let began = Instant::now();
            let step = loop {
                if std::mem::replace(&mut self.has_stepped, true) {
                    self.allowed.check().await?;
                }
                let step = self.reader.step().await?;
                if step.is_last || !step.rows.is_empty() || began.elapsed() >= SILENCE_MAX {
                    break step;
                }
            };
            self.reservation.add(step.reservation);
            let version = self.reader.fix_version().0;
            let report = self.reader.report();
            Ok(QueryResponse {
                columns: std::mem::take(&mut self.columns),
                rows: step.rows.into_iter().map(|cells| QueryRow { cells }).collect(),
                version,
                statistics: step.is_last.then(|| QueryStatistics {
                    rows_examined: report.rows_examined,
                    ranges: report.ranges,
                    bytes_received: report.bytes_received,
                    indexes: report.indexes.keys().cloned().collect(),
                }),
            })
        };
        next.boxed()
    }
}

/// The query, unless this response or failure ends it.
fn unless_ended(
    (query, call): (OpenQuery, CallTimer),
    response: Result<&QueryResponse, &Failure>,
) -> Option<(OpenQuery, CallTimer)> {
    match response {
        Ok(response) if response.statistics.is_none() => return Some((query, call)),
        Ok(_) => call.record(Code::Ok),
        Err(failure) => call.record(failure.code()),
    }
    None
}

#[tonic::async_trait]
impl Queries for QueryService {
    type QueryStream = BoxStream<'static, Result<QueryResponse, Status>>;

    async fn query(
        &self,
        request: Request<QueryRequest>,
    ) -> Result<Response<Self::QueryStream>, Status> {
        let call = CallTimer::start(Method::Query);
        let opened = async {
            let mut query = authorized(request, |request| self.open(request)).await?;
            let first = query.next_response().await?;
            Ok::<_, Failure>((query, first))
        };
        let (query, first) = match opened.await {
            Ok(opened) => opened,
            Err(failure) => return call.finish(Err(failure)),
        };
        let (reservation, trace) = (query.reservation.clone(), TraceContext::current());
        let rest =
            stream::unfold(unless_ended((query, call), Ok(&first)), move |open| async move {
                let (mut query, call) = open?;
                let next = traces::within(trace, query.next_response()).await;
                let open = unless_ended((query, call), next.as_ref());
                Some((next.map_err(Status::from), open))
            });
        let mut response = Response::new(stream::iter([Ok(first)]).chain(rest).boxed());
        response.extensions_mut().insert(reservation);
        Ok(response)
    }
}
