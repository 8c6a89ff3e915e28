//! `/console/api`: what the console shows about the cluster. It changes with the pages, so `openapi.json` leaves it out.
//!
//! Only administrators get it.

use super::call::Call;
use super::problem::Problem;
use super::{Rest, answer};
use crate::api::console::{backups_json, overview_json, range_map_json, replication_json};
use crate::auth::Authorized;
use axum::Router;
use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::get;
use rangedb_diagnosis::Survey;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::backups_server::Backups as _;
use rangedb_proto::v1::replication_server::Replication as _;
use rangedb_proto::v1::{
    ClusterStatusRequest, GetBackupStatusRequest, GetReplicationStatusRequest,
};
use std::sync::Arc;
use tonic::Status;

/// The memory that is reserved for a document, and in addition for each process in it.
const DOCUMENT_BYTES: usize = 192 << 10;
const PROCESS_BYTES: usize = 4 << 10;

pub fn routes() -> Router<Arc<Rest>> {
    Router::new()
        .route("/console/api/overview", get(overview))
        .route("/console/api/ranges", get(ranges))
        .route("/console/api/backups", get(backups))
        .route("/console/api/replication", get(replication))
}

async fn overview(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, _) = Call::new(request, &[])?;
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

async fn backups(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, _) = Call::new(request, &[])?;
    let status = rest.backups.get_backup_status(call.request(GetBackupStatusRequest {})).await?;
    answer::document(&backups_json(status.get_ref()), DOCUMENT_BYTES, &rest.memory).await
}

async fn replication(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, _) = Call::new(request, &[])?;
    let request = call.request(GetReplicationStatusRequest {});
    let status = rest.replication.get_replication_status(request).await?;
    answer::document(&replication_json(status.get_ref()), DOCUMENT_BYTES, &rest.memory).await
}

/// All calls of a survey need the same permission as its first one.
async fn survey(rest: &Rest, call: &Call) -> Result<Arc<Survey>, Problem> {
    Authorized::check(call.request(ClusterStatusRequest {}))?;
    let survey = rest.surveyor.survey().await;
    survey.ok_or_else(|| Status::unavailable("this server is stopping; use another one").into())
}

fn document_bytes(survey: &Survey) -> usize {
    DOCUMENT_BYTES + PROCESS_BYTES * survey.processes.len()
}
