//! Secondary indexes as administrators see them.
//!
//! The state of an index is computed from the reports of the nodes.

use super::Services;
use crate::leader::view::View;
use crate::leader::{LeaderState, index_to_wire};
use crate::state::{Command, Index, IndexDefinition, State, StoredKey};
use rangedb_planner::Liveness;
use rangedb_proto::v1 as wire;
use rangedb_query::{FieldPath, QueryError};
use rangedb_types::{MonotonicTime, NodeId, Span};
use std::collections::BTreeMap;
use tonic::Status;

/// Of a field in an error.
const SHOWN_CHARACTERS_MAX: usize = 100;

fn status(index: &Index, state: &State, view: &View, now: MonotonicTime) -> wire::IndexStatus {
    let (span, mut replicas) = (Span::of_prefix(&index.definition.prefix.0), BTreeMap::new());
    for replica in state.ranges_overlapping(&span).flat_map(|range| &range.replicas) {
        *replicas.entry(replica.node_id).or_insert(0) += 1;
    }
    let mut status = wire::IndexStatus { index: Some(index_to_wire(index)), ..Default::default() };
    let dead_after = state.node_dead_after();
    for (node_id, count) in replicas {
        status.replicas += count;
        if view.liveness(node_id, now, dead_after) == Liveness::Up {
            add_node(&mut status, view, (node_id, count), index.id);
        } else {
            status.down_replicas += count;
        }
    }
    let waiting = status.replicas - status.down_replicas - status.ready_replicas;
    status.ready = waiting == 0 && status.ready_replicas > 0;
    status
}

/// Adds the report of a node that has `count` replicas in the range map. Its own count differs while ranges change.
fn add_node(status: &mut wire::IndexStatus, view: &View, (node_id, count): (NodeId, u64), id: u64) {
    let Some(progress) = view.index_progress(node_id, id) else { return };
    let waiting = progress.replicas.saturating_sub(progress.ready_replicas);
    status.ready_replicas += count.saturating_sub(waiting).min(progress.ready_replicas);
    status.entries += progress.entries;
    if !progress.problem.is_empty() {
        status.problems.push(format!("node {node_id}: {}", progress.problem));
    }
}

/// All indexes, ordered by name.
pub(super) fn list(leader: &LeaderState) -> Vec<wire::IndexStatus> {
    leader.with_state(|state, view, now| {
        state.indexes().map(|index| status(index, state, view, now)).collect()
    })
}

/// The one way to write a field, so that equal definitions have equal texts.
fn canonical_field(field: &str) -> Result<String, Status> {
    FieldPath::parse(field).map(|path| path.to_string()).map_err(|error| {
        let why = match error {
            QueryError::Sql { message, .. } | QueryError::Parameters(message) => message,
        };
        let field: String = field.chars().take(SHOWN_CHARACTERS_MAX).collect();
        Status::invalid_argument(format!(
            "`{field}` cannot be indexed: {why}; write a field as in a query, such as customer.id, or \"Installed-Size\" with its quotes"
        ))
    })
}

pub(super) async fn create(
    services: &Services,
    request: wire::CreateIndexRequest,
) -> Result<wire::IndexStatus, Status> {
    let leader = services.confirmed_leader_state().await?;
    let wire::CreateIndexRequest { name, prefix, fields } = request;
    let fields = fields.iter().map(|field| canonical_field(field)).collect::<Result<_, _>>()?;
    let definition =
        IndexDefinition { name: name.clone(), prefix: StoredKey(prefix.into()), fields };
    services.propose(Command::CreateIndex(definition)).await?;
    tracing::info!(index = name, "an index was created");
    let created = leader.with_state(|state, view, now| {
        let index = state.indexes().find(|index| index.definition.name == name)?;
        Some(status(index, state, view, now))
    });
    created.ok_or_else(|| Status::not_found("the index was created, and dropped again"))
}

pub(super) async fn remove(services: &Services, name: String) -> Result<(), Status> {
    services.confirmed_leader_state().await?;
    services.propose(Command::DropIndex { name: name.clone() }).await?;
    tracing::info!(index = name, "an index was dropped");
    Ok(())
}
