//! Reads a gateway's change of users, roles or API keys.

use super::Services;
use super::status::rejection_status;
use crate::state::Rejection;
use rangedb_auth::Change;
use rangedb_proto::internal::v1::ChangeAuthRequest;
use rangedb_types::FeatureLevel;
use tonic::Status;

/// The change to propose. From feature level 2 on the state machine checks its condition. Before, only the leader
/// does, and misses changes that are not applied yet.
pub(super) fn checked_change(
    services: &Services,
    request: &ChangeAuthRequest,
) -> Result<Change, Status> {
    let level = services.leader_state()?.levels().borrow().active;
    let change: Change = serde_json::from_str(&request.change)
        .map_err(|_| Status::invalid_argument("this release does not know the change"))?;
    let mut conditional = change.clone();
    match &mut conditional {
        Change::PutUser { if_generation, .. } if request.if_generation.is_some() => {
            *if_generation = request.if_generation;
        }
        _ => return Ok(change),
    }
    if level >= FeatureLevel::SECOND {
        return Ok(conditional);
    }
    let decided = services.consensus.read(|state| state.auth().decide(&conditional, 0));
    decided.map(|_| change).map_err(|rejection| rejection_status(&Rejection::Auth(rejection)))
}
