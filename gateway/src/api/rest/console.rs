//! `/console/api`: what the console shows about the cluster. It changes with the pages, so `openapi.json` leaves it out.
//!
//! Only administrators get it.

use super::call::Call;
use super::json::invalid_member;
use super::problem::Problem;
use super::{Rest, RouteTable, answer, body, erased};
use crate::api::console::{
    NewIndex, backups_json, conflicts_json, costs_json, index_json, overview_json, range_map_json,
    replication_json,
};
use crate::auth::Authorized;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use rangedb_diagnosis::Survey;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::internal::gateway::admin_server::Admin as _;
use rangedb_proto::internal::gateway::backups_server::Backups as _;
use rangedb_proto::internal::gateway::replication_server::Replication as _;
use rangedb_proto::v1::{
    ClusterStatusRequest, GetBackupStatusRequest, GetReplicationStatusRequest,
    ListCallCostsRequest, ListContendedKeysRequest, ListIndexesRequest,
};
use std::sync::Arc;
use tonic::Status;

/// The memory that is reserved for a document, and in addition for each process in it.
const DOCUMENT_BYTES: usize = 192 << 10;
const PROCESS_BYTES: usize = 4 << 10;

pub(super) fn routes() -> RouteTable {
    vec![
        ("/console/api/overview", get(erased(overview))),
        ("/console/api/ranges", get(erased(ranges))),
        ("/console/api/conflicts", get(erased(conflicts))),
        ("/console/api/costs", get(erased(costs))),
        ("/console/api/backups", get(erased(backups))),
        ("/console/api/replication", get(erased(replication))),
        ("/console/api/events", get(erased(events))),
        ("/console/api/indexes", get(erased(indexes)).post(erased(create_index))),
    ]
}

async fn overview(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let survey = survey(&rest, &call).await?;
    answer::document(&overview_json(&survey), document_bytes(&survey), &rest.memory).await
}

async fn ranges(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, _) = Call::new(request, &["first", "count"])?;
    let first: usize = call.query.parse_value("first")?.unwrap_or_default();
    let count: usize = call.query.parse_value("count")?.unwrap_or(usize::MAX);
    let survey = survey(&rest, &call).await?;
    let cluster = survey.cluster.as_ref();
    let cluster = cluster.map_err(|why| Failure::PlacementUnavailable { why: why.clone() })?;
    let map = range_map_json(cluster, &survey.lost_nodes(), first, count);
    answer::document(&map, document_bytes(&survey), &rest.memory).await
}

async fn conflicts(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    Authorized::check(call.request(ListContendedKeysRequest {}))?;
    let listed = rest.surveyor.contended_keys().await.ok_or_else(stopping)?;
    answer::document(&conflicts_json(&listed), DOCUMENT_BYTES, &rest.memory).await
}

async fn costs(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let listed = rest.admin.list_call_costs(call.request(ListCallCostsRequest {})).await?;
    answer::document(&costs_json(listed.get_ref()), DOCUMENT_BYTES, &rest.memory).await
}

async fn backups(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let status = rest.backups.get_backup_status(call.request(GetBackupStatusRequest {})).await?;
    answer::document(&backups_json(status.get_ref()), DOCUMENT_BYTES, &rest.memory).await
}

async fn replication(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let request = call.request(GetReplicationStatusRequest {});
    let status = rest.replication.get_replication_status(request).await?;
    answer::document(&replication_json(status.get_ref()), DOCUMENT_BYTES, &rest.memory).await
}

async fn events(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let survey = survey(&rest, &call).await?;
    let bytes = document_bytes(&survey);
    let events = rest.surveyor.events(survey).await.ok_or_else(stopping)?;
    answer::document(&*events, bytes, &rest.memory).await
}

async fn indexes(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let listed = rest.admin.list_indexes(call.request(ListIndexesRequest {})).await?;
    let indexes: Vec<_> = listed.get_ref().indexes.iter().map(index_json).collect();
    answer::document(&indexes, DOCUMENT_BYTES, &rest.memory).await
}

async fn create_index(
    State(rest): State<Arc<Rest>>,
    request: Request,
) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let index: NewIndex = body::receive_short_json(&call, body, &rest.memory).await?;
    let request = call.request(index.into_request().map_err(invalid_member)?);
    rest.admin.create_index(request).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// All calls of a survey need the same permission as its first one.
async fn survey(rest: &Rest, call: &Call) -> Result<Arc<Survey>, Problem> {
    Authorized::check(call.request(ClusterStatusRequest {}))?;
    rest.surveyor.survey().await.ok_or_else(stopping)
}

fn stopping() -> Problem {
    Status::unavailable("this server is stopping; use another one").into()
}

fn document_bytes(survey: &Survey) -> usize {
    DOCUMENT_BYTES + PROCESS_BYTES * survey.processes.len()
}
