//! Reads a gateway's change of users, roles or API keys, and restores the users of etcd stores.

use super::Services;
use crate::state::{Command, Response};
use rangedb_auth::{Author, Change, Secret, StoreChange, StoreUsers};
use rangedb_host::SystemRandom;
use rangedb_proto::internal::v1::{ChangeAuthRequest, ImportStoreUsersRequest};
use rangedb_types::FeatureLevel;
use tonic::Status;

/// The change to propose, with the condition that the state machine checks.
pub(super) fn parse_change(request: &ChangeAuthRequest) -> Result<Change, Status> {
    let mut change: Change = serde_json::from_str(&request.change)
        .map_err(|_| Status::invalid_argument("this release does not know the change"))?;
    if let Change::PutUser { if_generation, .. } = &mut change {
        *if_generation = request.if_generation.or(*if_generation);
    }
    Ok(change)
}

/// Returns what was left out, and why. A store that required a login does so again, also without its users.
pub(super) async fn import_store_users(
    services: &Services,
    request: ImportStoreUsersRequest,
) -> Result<Option<String>, Status> {
    services.confirmed_leader_state().await?;
    let source = super::convert::backed_up_state(&request.snapshot)?;
    let mut users = source.auth().store(&request.prefix);
    if users == StoreUsers::default() {
        return Ok(None);
    }
    let subject = format!("the users of the etcd store `{}`", request.into.escape_ascii());
    let was_closed = services.consensus.read(|it| it.auth().store(&request.into).awaits_users);
    users.requires_login |= was_closed;
    let restore = |users| replace_store_users(services, &request.into, users);
    let requires_login = users.requires_login;
    restore(StoreUsers { requires_login, awaits_users: requires_login, ..StoreUsers::default() })
        .await?;
    users.awaits_users = requires_login && users.signing_key.is_none();
    if services.consensus.read(|it| it.levels().active < FeatureLevel::SIXTH) {
        // Older members would drop it, and their state would differ.
        users.users.values_mut().for_each(|user| user.etcd_hash = None);
    }
    // Tokens of the source must not be valid here.
    users.signing_key = users.signing_key.map(|_| Secret::random(&mut SystemRandom));
    let refusal = if request.with_secrets {
        restore(users).await?
    } else {
        Some("they need an encrypted backup".to_owned())
    };
    Ok(refusal.map(|why| format!("{subject}, because {why}")))
}

/// Returns why that was refused.
async fn replace_store_users(
    services: &Services,
    prefix: &[u8],
    users: StoreUsers,
) -> Result<Option<String>, Status> {
    let (prefix, change) = (prefix.to_vec(), StoreChange::Restore(users));
    let command = Command::ChangeAuth(Change::OfStore { prefix, author: Author::Cluster, change });
    match services.execute(command).await? {
        Response::Rejected(rejection) => Ok(Some(rejection.to_string())),
        _ => Ok(None),
    }
}
