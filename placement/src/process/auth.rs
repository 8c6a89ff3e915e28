//! What access control needs from placement itself: a key that signs tokens, and the first administrator.
//!
//! Runs on every member: the leader proposes the records, and each member writes the file, because any of them may be
//! lost. The key is derived from the cluster's secret, which is in each of these data folders in any case.
//!
//! A crash loses nothing: every round compares the records and the file with what they should be.

use crate::consensus::Consensus;
use crate::state::{Command, State};
use rangedb_auth::{ADMIN_ROLE, ApiKey, ApiKeyRecord, Change, Secret};
use rangedb_host::{SystemRandom, blocking, poll_pause};
use rangedb_service::atomic_file;
use rangedb_types::Random as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The file in the data folder that holds the first admin key.
const FIRST_ADMIN_FILE: &str = "first-admin-key";
/// A signing key is used for this time.
const SIGNING_KEY_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Time between two rounds while the metadata does not change, and the shortest time.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);
const ROUND_PAUSE: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(3);

/// Keeps the records and the file up to date.
pub(crate) async fn maintain(
    consensus: Arc<Consensus>,
    data_dir: PathBuf,
    first_admin: Option<String>,
) {
    let mut revisions = consensus.revisions();
    let mut written = None;
    loop {
        revisions.mark_unchanged();
        if consensus.leadership().borrow().is_leader {
            propose_missing(&consensus, first_admin.as_deref()).await;
        }
        let wanted = consensus.read(first_admin_key);
        if written.as_ref() != Some(&wanted) {
            let (folder, key) = (data_dir.clone(), wanted.clone());
            match blocking(move || write_file(&folder, key.as_ref())).await {
                Ok(()) => written = Some(wanted),
                Err(error) => {
                    tracing::error!(%error, file = FIRST_ADMIN_FILE, "cannot write the first admin key");
                }
            }
        }
        poll_pause(ROUND_PAUSE).await;
        tokio::select! {
            () = tokio::time::sleep(ROUND_INTERVAL) => {}
            changed = revisions.changed() => if changed.is_err() { return },
        }
    }
}

async fn propose_missing(consensus: &Consensus, first_admin: Option<&str>) {
    // A new leader must have applied all earlier commands; before that, records may only seem to be missing.
    if consensus.confirm_leadership(Instant::now() + TIMEOUT).await.is_err() {
        return;
    }
    let user = consensus.read(|state| missing_user(state, first_admin?));
    for change in user.into_iter().chain(consensus.read(missing_changes)) {
        let proposed = consensus.propose(Command::ChangeAuth(change), Instant::now() + TIMEOUT);
        if let Err(error) = proposed.await {
            tracing::debug!(%error, "a record of access control was not stored; the next round repeats it");
        }
    }
}

/// The cluster's secret, which signs transaction tokens as well.
fn cluster_secret(state: &State) -> Option<&[u8]> {
    state.token_key().map(|key| key.as_bytes())
}

/// The user of the setting `first_admin`. Once there are other users or API keys, it may be deleted for good.
fn missing_user(state: &State, name: &str) -> Option<Change> {
    let is_founded = cluster_secret(state).is_some();
    let has_logins = state.auth().users().next().is_some()
        || state.auth().api_keys().any(|(_, key)| key.first_admin.is_none());
    (is_founded && !has_logins).then(|| Change::PutUser {
        name: name.to_owned(),
        password_hash: None,
        roles: Some(vec![ADMIN_ROLE.to_owned()]),
        rate_limit: None,
        create: true,
        if_generation: None,
    })
}

fn missing_changes(state: &State) -> Vec<Change> {
    let mut changes = Vec::new();
    // The oracle's clock, because those of the members may differ. It is zero until the first timestamp.
    let now = state.timestamps_until().physical_ms() / 1000;
    let Some(secret) = cluster_secret(state).filter(|_| now > 0) else { return changes };
    let newest = state.auth().signing_keys().map(|(_, key)| key.created_at).max();
    if newest.is_none_or(|created_at| created_at + SIGNING_KEY_LIFETIME.as_secs() <= now) {
        // The ids are in the order of time.
        changes.push(Change::AddSigningKey {
            id: format!("{now:012}"),
            secret: Secret::random(&mut SystemRandom),
            now,
        });
    }
    let level = state.levels().active;
    // An administrator without a password may be older than the level at which it counts.
    let served = state.auth().first_admin_key().filter(|_| state.auth().has_admin_user(level));
    changes.extend(served.map(|id| Change::DeleteApiKey { id: id.to_owned() }));
    if !state.auth().has_admin(level) {
        let number = SystemRandom.next_u64();
        let key = ApiKey::derived(secret, number);
        let record = ApiKeyRecord {
            secret_hash: Secret(key.hash()),
            roles: vec![ADMIN_ROLE.to_owned()],
            description: "creates the first administrator".to_owned(),
            created_at: now,
            expires_at: 0,
            rate_limit: 0,
            first_admin: Some(number),
        };
        changes.push(Change::CreateApiKey { id: key.id().to_owned(), key: record });
    }
    changes
}

/// The first admin key, while it exists.
fn first_admin_key(state: &State) -> Option<ApiKey> {
    let number = state.auth().api_keys().find_map(|(_, key)| key.first_admin)?;
    Some(ApiKey::derived(cluster_secret(state)?, number))
}

/// Writes the file, or removes it if there is no key.
fn write_file(data_dir: &Path, key: Option<&ApiKey>) -> io::Result<()> {
    let path = data_dir.join(FIRST_ADMIN_FILE);
    let Some(key) = key else {
        return match std::fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        };
    };
    atomic_file::replace(&path, format!("{}\n", key.reveal()).as_bytes())?;
    tracing::info!(path = %path.display(), "wrote the key for creating the first administrator");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Response;
    use rangedb_types::{FeatureLevel, Timestamp};
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_new_cluster_gets_a_signing_key_and_a_first_administrator() {
        let mut state = State::default();
        assert!(missing_changes(&state).is_empty(), "there is neither a secret nor a time");
        state.apply(&Command::SetTokenKey { key: "a1".repeat(32) });
        state.apply(&Command::ExtendTimestamps { until: Timestamp::new(1_000_000, 0) });
        let missing = missing_changes(&state);
        assert_eq!(missing.len(), 2);
        for change in missing {
            let (response, _) = state.apply(&Command::ChangeAuth(change));
            assert!(matches!(response, Response::Done { .. }), "{response:?}");
        }
        assert!(missing_changes(&state).is_empty());
        let week = SIGNING_KEY_LIFETIME.as_secs() * 1000;
        state.apply(&Command::ExtendTimestamps { until: Timestamp::new(1_000_000 + week, 0) });
        assert!(matches!(missing_changes(&state)[..], [Change::AddSigningKey { .. }]));
    }

    #[test]
    fn only_a_cluster_without_users_gets_the_first_admin() {
        let mut state = State::default();
        state.apply(&Command::SetTokenKey { key: "a1".repeat(32) });
        let change = missing_user(&state, "ann").unwrap();
        state.apply(&Command::ChangeAuth(change));
        let user = state.auth().user("ann").unwrap();
        assert_eq!(user.roles, [ADMIN_ROLE]);
        assert!(user.password_hash.0.is_empty());
        assert_eq!(missing_user(&state, "bob"), None);
    }

    #[test]
    fn a_first_admin_that_an_api_key_has_replaced_stays_deleted() {
        let mut state = State::default();
        state.apply(&Command::SetTokenKey { key: "a1".repeat(32) });
        state.apply(&Command::ExtendTimestamps { until: Timestamp::new(1_000_000, 0) });
        for change in missing_changes(&state) {
            state.apply(&Command::ChangeAuth(change));
        }
        let mut key = state.auth().api_keys().next().unwrap().1.clone();
        key.first_admin = None;
        let changes = [
            missing_user(&state, "ann").unwrap(),
            Change::CreateApiKey { id: ApiKey::derived(b"other", 1).id().to_owned(), key },
            Change::DeleteUser { name: "ann".to_owned(), at_ms: None },
        ];
        for change in changes {
            let (response, _) = state.apply(&Command::ChangeAuth(change));
            assert!(matches!(response, Response::Done { .. }), "{response:?}");
        }
        assert_eq!(missing_user(&state, "ann"), None);
    }

    #[test]
    fn level_6_ends_the_first_key_of_a_cluster_whose_administrator_has_no_password() {
        let mut state = State::default();
        state.apply(&Command::SetTokenKey { key: "a1".repeat(32) });
        state.apply(&Command::ExtendTimestamps { until: Timestamp::new(1_000_000, 0) });
        state.apply(&Command::ChangeAuth(missing_user(&state, "ann").unwrap()));
        for (level, has_key) in [(FeatureLevel::FIFTH, true), (FeatureLevel::SIXTH, false)] {
            state.apply(&Command::SetTargetLevel { level });
            state.apply(&Command::ActivateLevel { level });
            for change in missing_changes(&state) {
                state.apply(&Command::ChangeAuth(change));
            }
            assert_eq!(first_admin_key(&state).is_some(), has_key);
            assert!(missing_changes(&state).is_empty());
        }
    }

    #[test]
    fn the_file_is_private_and_ends_with_the_key() {
        let folder = tempfile::tempdir().unwrap();
        let key = ApiKey::derived(b"secret", 1);
        write_file(folder.path(), Some(&key)).unwrap();
        let path = folder.path().join(FIRST_ADMIN_FILE);
        assert_eq!(std::fs::read_to_string(&path).unwrap().trim(), key.reveal());
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        write_file(folder.path(), None).unwrap();
        assert!(!path.exists());
        write_file(folder.path(), None).unwrap();
    }
}
