//! Links and exports as gateways see them.

use super::convert::json;
use super::holds::now;
use super::{Services, keyspaces};
use crate::state::{Command, Keyspace, State};
use rangedb_jobs::links::{Change, Records};
use rangedb_proto::internal::v1 as wire;
use rangedb_types::Timestamp;
use tonic::Status;

/// The records, and the credentials of the link with this id if it exists.
pub(super) fn list(state: &State, link_id: u64) -> wire::ReplicationRecords {
    // Each cluster chooses its own tiers and histories.
    let is_shared = |it: &&Keyspace| {
        it.bytes_max > 0 || it.ttl_default_ms > 0 || (it.tier.is_none() && it.history.is_none())
    };
    let shared = |it: &Keyspace| keyspaces::to_wire(&Keyspace { history: None, ..it.clone() });
    wire::ReplicationRecords {
        links: state.links().iter().map(json).collect(),
        exports: state.exports().iter().map(json).collect(),
        keyspaces: state.keyspaces().filter(is_shared).map(shared).collect(),
        credentials: state.link_credentials(link_id).as_ref().map(json).unwrap_or_default(),
    }
}

pub(super) async fn change(
    services: &Services,
    request: wire::ChangeReplicationRequest,
) -> Result<wire::ReplicationRecords, Status> {
    let leader = services.leader_state()?;
    let change: Change = serde_json::from_str(&request.change)
        .map_err(|_| Status::invalid_argument("`change` is no change of a link or an export"))?;
    let now = now(services).await?;
    let change = services.consensus.read(|state| state.checked_replication_change(change, now));
    services.propose(Command::ChangeReplication { change: Box::new(change), now }).await?;
    // At once, because a node serves no key while it lacks the guard of a copy.
    services.consensus.read(|state| leader.write_guards.publish(state));
    Ok(services.consensus.read(|state| list(state, request.credentials_of)))
}

/// Stops the replication that began before a storage node was made to use an outdated data folder at `since_ms`.
pub(super) async fn accept_outdated(services: &Services, since_ms: u64) -> Result<(), Status> {
    let change = Box::new(Change::AcceptOutdated { since: Timestamp::new(since_ms, 0) });
    // Not a new timestamp: after a recovery the oracle waits for the nodes.
    let now = services.consensus.read(|state| {
        let is_needed = state.replication() != Records::default();
        is_needed.then(|| state.timestamps_until())
    });
    let Some(now) = now else { return Ok(()) };
    services.propose(Command::ChangeReplication { change, now }).await.map(drop)
}
