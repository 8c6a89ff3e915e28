//! `/query`: a query, whose result is one document or a stream of lines.
//!
//! Invariants: cells keep their text, so no number is rounded; memory for a text is reserved before it is made; a
//! stream that does not end with `end` or `error` was cut off.

use super::call::Call;
use super::entries::LINES_TYPE;
use super::parameters::{At, MaxAgeMs};
use super::problem::{Document, Problem};
use super::{Rest, answer, body, keys, list};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use futures::stream::{self, BoxStream, StreamExt as _};
use rangedb_gateway_core::errors::Failure;
use rangedb_json::{ENTRY_BYTES, QueryJson, StatisticsJson, VersionNumber, string_bytes_max};
use rangedb_proto::LATEST_METADATA;
use rangedb_proto::internal::gateway::queries_server::Queries as _;
use rangedb_proto::v1::{
    ExecuteRequest, ExecuteResponse, QueryRequest, QueryResponse, QueryRow, QueryStatistics,
};
use rangedb_service::calls::{
    CallMemory, CallReservation, GrowthTurn, RESERVATION_TIMEOUT, ResponseReservation,
};
use serde::Serialize;
use serde_json::value::RawValue;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use utoipa::ToSchema;

/// Maximum length of the rows of one document. A stream has no limit.
const ROWS_BYTES_MAX: usize = 16 << 20;
/// Length of the line of a row beside its cells.
const ROW_BYTES: usize = r#"{"row":[]}"#.len() + 1;

/// The result of a query. All rows show the snapshot of `version`.
#[derive(Serialize, ToSchema)]
#[schema(as = QueryResult)]
struct ResultJson<'a> {
    columns: Vec<String>,
    /// A value for each column. Integers may exceed 2^53, and bytes that are not UTF-8 are `{"base64": "…"}`.
    #[schema(value_type = Vec<Vec<serde_json::Value>>)]
    rows: &'a RawValue,
    version: VersionNumber,
    statistics: StatisticsJson,
    /// Likely mistakes, such as a field that no row has. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    notices: Vec<String>,
    /// Asks for the next page, if the request had a `cursor`. Absent after the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

/// A line of a stream. The first one has `columns`, and the last one `end` or `error`; a stream without either was cut
/// off.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = QueryLine)]
enum LineJson<'a> {
    Columns {
        columns: Vec<String>,
        version: VersionNumber,
    },
    Row {
        #[schema(value_type = Vec<serde_json::Value>)]
        row: &'a RawValue,
    },
    End {
        end: bool,
        statistics: StatisticsJson,
        /// Likely mistakes, such as a field that no row has. Absent if there are none.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        notices: Vec<String>,
        /// Asks for the next page, if the request had a `cursor`. Absent after the last page.
        #[serde(skip_serializing_if = "Option::is_none")]
        cursor: Option<String>,
    },
    Error {
        error: &'a Document,
    },
}

/// Runs a SELECT, EXPLAIN or DESCRIBE over the JSON values of a prefix, at one version. docs/develop/queries.md has the
/// language.
#[utoipa::path(post, path = "/query", operation_id = "query", params(At, MaxAgeMs), request_body = QueryJson,
    responses(
        (status = 200, description = "The result; with `Accept: application/x-ndjson` a stream of lines",
            content((ResultJson = "application/json"), (LineJson = "application/x-ndjson"))),
        (status = 400, description = "With the `field` `sql`, `detail` begins with `line L, column C: `"),
        (status = 413, description = "The query meets a limit, or its result is too large for one document"),
    ))]
pub async fn query(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &["at", "max_age_ms"])?;
    let context = keys::read_context(&call.query)?;
    let QueryJson { sql, parameters, no_index, cursor, latest } =
        body::receive_json(&call, body, &rest.memory).await?;
    let parameters = parameters.into_iter().map(|json| json.get().to_owned()).collect();
    let query = Some(QueryRequest { sql, parameters, context, no_index });
    let mut request = call.request(ExecuteRequest { query, cursor });
    if latest {
        request.metadata_mut().insert(LATEST_METADATA, MetadataValue::from_static("true"));
    }
    let mut response = rest.key_value.execute(request).await.map_err(problem_of)?;
    let received = response.extensions_mut().remove::<ResponseReservation>().unwrap_or_default();
    let parts = Parts { parts: response.into_inner(), received, memory: rest.memory.clone() };
    if list::accepts_lines(&call.headers) {
        return Ok(parts.into_lines());
    }
    parts.into_document().await
}

/// A query writes nothing, so its timeout leaves no outcome unknown.
fn problem_of(status: Status) -> Problem {
    if status.code() == Code::DeadlineExceeded {
        return Problem::new(StatusCode::GATEWAY_TIMEOUT, "timeout", status.message());
    }
    status.into()
}

/// The responses of the service.
struct Parts {
    parts: BoxStream<'static, Result<ExecuteResponse, Status>>,
    /// The memory of those that have arrived.
    received: ResponseReservation,
    memory: CallMemory,
}

impl Parts {
    /// The next part, and the rest of its response.
    async fn next_part(&mut self) -> Result<Option<(QueryResponse, ExecuteResponse)>, Problem> {
        let response = self.parts.next().await.transpose().map_err(problem_of)?;
        Ok(response.map(|mut response| (response.part.take().unwrap_or_default(), response)))
    }

    /// Each part becomes text at once, because short rows take many times more memory as messages.
    async fn into_document(mut self) -> Result<Response, Problem> {
        let (mut rows, mut reserved) = (String::from("["), CallReservation::default());
        let (mut rest, mut last) = (QueryResponse::default(), ExecuteResponse::default());
        let mut turn = None;
        while let Some((part, extras)) = self.next_part().await? {
            last = extras;
            let more = rows_bytes_max(&part);
            self.reserve_rows(&mut reserved, &mut turn, rows.len() + more).await?;
            rows.reserve_exact(more);
            for row in part.rows {
                rows.extend((rows.len() > 1).then_some(','));
                append_row(&mut rows, &row);
            }
            rest.columns.extend(part.columns);
            (rest.version, rest.statistics) = (part.version, part.statistics.or(rest.statistics));
            drop(self.received.take());
        }
        rows.push(']');
        let length = rows.len() + other_bytes_max(&rest, &last);
        let result = ResultJson {
            columns: rest.columns,
            rows: as_json(&rows)?,
            version: VersionNumber(rest.version),
            statistics: statistics_json(rest.statistics.ok_or_else(Failure::unexpected_answer)?),
            notices: last.notices,
            cursor: last.cursor,
        };
        answer::document(&result, length, &self.memory).await
    }

    // A stream is not `Sync`, so a shared reference to it cannot wait in a handler.
    async fn reserve_rows(
        &mut self,
        reserved: &mut CallReservation,
        turn: &mut Option<GrowthTurn>,
        bytes: usize,
    ) -> Result<(), Problem> {
        if bytes > ROWS_BYTES_MAX {
            let message = format!(
                "the result has more than {} MiB; add a LIMIT, or ask for a stream with the header Accept: {LINES_TYPE}",
                ROWS_BYTES_MAX >> 20
            );
            return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message));
        }
        if self.memory.is_short() && !self.memory.may_grow(reserved.bytes(), turn) {
            return Err(Failure::Overloaded.into());
        }
        let deadline = Instant::now() + RESERVATION_TIMEOUT;
        Ok(self.memory.extend(reserved, bytes as u64, deadline).await.map_err(Failure::from)?)
    }

    fn into_lines(self) -> Response {
        let sent = ResponseReservation::of_stream();
        let lines = stream::unfold(Some((self, sent.clone())), |state| async move {
            let (mut parts, sent) = state?;
            match parts.next_lines(&sent).await {
                Ok(lines) => Some((lines?, Some((parts, sent)))),
                Err(problem) => {
                    let mut line = Vec::new();
                    answer::write_line(&mut line, &LineJson::Error { error: problem.document() });
                    Some((line, None))
                }
            }
        });
        answer::stream(LINES_TYPE, lines, sent)
    }

    /// The lines of the next part that has any; `None` after the last one.
    async fn next_lines(&mut self, sent: &ResponseReservation) -> Result<Option<Vec<u8>>, Problem> {
        while let Some((part, extras)) = self.next_part().await? {
            let length = rows_bytes_max(&part) + other_bytes_max(&part, &extras);
            let reservation = answer::reserve(&self.memory, length).await?;
            let text = lines_of(part, extras, length)?;
            drop(self.received.take());
            if !text.is_empty() {
                sent.add(reservation);
                return Ok(Some(text));
            }
        }
        Ok(None)
    }
}

fn lines_of(
    part: QueryResponse,
    extras: ExecuteResponse,
    bytes_max: usize,
) -> Result<Vec<u8>, Failure> {
    let (mut text, mut cells) = (Vec::with_capacity(bytes_max), String::new());
    if !part.columns.is_empty() {
        let version = VersionNumber(part.version);
        answer::write_line(&mut text, &LineJson::Columns { columns: part.columns, version });
    }
    for row in part.rows {
        cells.clear();
        append_row(&mut cells, &row);
        drop(row);
        answer::write_line(&mut text, &LineJson::Row { row: as_json(&cells)? });
    }
    if let Some(statistics) = part.statistics {
        let ExecuteResponse { notices, cursor, .. } = extras;
        let statistics = statistics_json(statistics);
        answer::write_line(&mut text, &LineJson::End { end: true, statistics, notices, cursor });
    }
    Ok(text)
}

fn append_row(text: &mut String, row: &QueryRow) {
    text.push('[');
    for (at, cell) in row.cells.iter().enumerate() {
        text.extend((at > 0).then_some(','));
        text.push_str(cell);
    }
    text.push(']');
}

fn as_json(text: &str) -> Result<&RawValue, Failure> {
    serde_json::from_str(text)
        .map_err(|error| Failure::Internal { message: format!("a cell is not JSON: {error}") })
}

fn statistics_json(statistics: QueryStatistics) -> StatisticsJson {
    let QueryStatistics { rows_examined, ranges, bytes_received, indexes } = statistics;
    StatisticsJson { rows_examined, ranges, bytes_received, indexes }
}

fn rows_bytes_max(part: &QueryResponse) -> usize {
    let cells = part.rows.iter().flat_map(|row| &row.cells);
    part.rows.len() * ROW_BYTES + cells.map(|cell| cell.len() + 1).sum::<usize>()
}

fn other_bytes_max(part: &QueryResponse, extras: &ExecuteResponse) -> usize {
    let indexes = part.statistics.iter().flat_map(|statistics| &statistics.indexes);
    let names = part.columns.iter().chain(indexes).chain(&extras.notices).chain(&extras.cursor);
    let quoted = |name: &String| string_bytes_max(name.as_bytes()) + r#""","#.len();
    3 * ENTRY_BYTES + names.map(quoted).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_keep_the_text_of_cells_and_are_not_longer_than_estimated() {
        let cells = ["123456789012345678901234567890", r#"{"a":[1.50]}"#].map(str::to_owned);
        let most = u64::MAX;
        let part = QueryResponse {
            columns: vec!["n".to_owned(), "\"".to_owned()],
            rows: vec![QueryRow { cells: cells.to_vec() }],
            version: most,
            statistics: Some(QueryStatistics {
                rows_examined: most,
                ranges: most,
                bytes_received: most,
                indexes: vec!["by-n".to_owned()],
            }),
        };
        let (notices, cursor) = (vec!["\"".repeat(500)], Some("c".repeat(500)));
        let extras = ExecuteResponse { part: None, notices, cursor };
        let bytes_max = rows_bytes_max(&part) + other_bytes_max(&part, &extras);
        let text = String::from_utf8(lines_of(part, extras, bytes_max).unwrap()).unwrap();
        assert!(text.len() <= bytes_max, "{text}");
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], format!(r#"{{"columns":["n","\""],"version":"{most}"}}"#));
        assert_eq!(lines[1], r#"{"row":[123456789012345678901234567890,{"a":[1.50]}]}"#);
        assert!(lines[2].starts_with(r#"{"end":true,"statistics":{"#) && lines.len() == 3);
    }
}
