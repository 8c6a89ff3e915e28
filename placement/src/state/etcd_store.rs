//! The stores of the etcd API, stored under `_/cluster/etcd_stores/<prefix>`. Feature level 2.
//!
//! Invariants: a store overlaps no other store, and no key space whose rules refuse, evict or expire keys. From feature
//! level 4 on, a prefix that has required a login does so until it is opened, also after the removal of its store.

use super::meta::{Change, put};
use super::{Keyspace, Rejection, State, StoredKey};
use rangedb_auth::{Author, StoreChange, StoreUsers};
use rangedb_jobs::claims::{ClaimKind, conflict, overlaps};
use rangedb_types::key::SYSTEM_PREFIX;
use rangedb_types::{FeatureLevel, Timestamp};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The stores, by their escaped prefixes.
pub const ETCD_STORES: &str = "_/cluster/etcd_stores/";
const STORES_MAX: usize = 100;
const PREFIX_BYTES_MAX: usize = 256;
/// Kubernetes expects from five to ten minutes of history.
const RETENTION_MS_DEFAULT: u64 = 15 * 60_000;
const RETENTION_MS: RangeInclusive<u64> = 1_000..=30 * 86_400_000;

/// The keys with a prefix that gateways serve by the etcd API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EtcdStore {
    pub prefix: StoredKey,
    /// Replaced versions are kept at least this long.
    pub retention_ms: u64,
    /// The revision of the metadata at which it was added, restored or rewound.
    pub id: u64,
}

impl EtcdStore {
    /// Its versions are kept from here on, when the oracle's time is `now`.
    pub const fn retention_start(&self, now: Timestamp) -> Timestamp {
        Timestamp::new(now.physical_ms().saturating_sub(self.retention_ms), 0)
    }
}

pub(super) fn meta_key(prefix: &[u8]) -> String {
    format!("{ETCD_STORES}{}", prefix.escape_ascii())
}

pub(super) const fn removes_or_refuses_keys(keyspace: &Keyspace) -> bool {
    keyspace.bytes_max > 0 || keyspace.ttl_default_ms > 0
}

/// The same users without a required login. Only etcd's own call undoes an `auth enable`.
fn opened(prefix: &[u8], users: StoreUsers) -> Result<StoreUsers, Rejection> {
    if users.signing_key.is_some() {
        let why = format!(
            "the etcd store `{}` has its own users, and is not closed; `etcdctl auth disable` ends its logins",
            prefix.escape_ascii()
        );
        return Err(Rejection::EtcdStore { why });
    }
    Ok(StoreUsers { requires_login: false, awaits_users: false, ..users })
}

impl State {
    /// All stores, ordered by prefix.
    pub fn etcd_stores(&self) -> Vec<EtcdStore> {
        let mut stores: Vec<EtcdStore> = self.checked_records(ETCD_STORES);
        stores.sort_by(|a, b| a.prefix.0.cmp(&b.prefix.0));
        stores
    }

    /// Adds a store, or changes its retention. `retention_ms` 0 is the default, or what the store has.
    pub(super) fn add_etcd_store(
        &self,
        prefix: &StoredKey,
        retention_ms: u64,
        new_id: bool,
    ) -> Result<Change, Rejection> {
        let (own, others): (Vec<_>, Vec<_>) =
            self.etcd_stores().into_iter().partition(|store| store.prefix == *prefix);
        if let Some(why) = self.store_refusal(&prefix.0, retention_ms, &others) {
            return Err(Rejection::EtcdStore { why });
        }
        self.replication()
            .check_claim(ClaimKind::EtcdStore, &prefix.0)
            .map_err(Rejection::Replication)?;
        let mut store = own.into_iter().next().unwrap_or_else(|| EtcdStore {
            prefix: prefix.clone(),
            retention_ms: RETENTION_MS_DEFAULT,
            id: self.revision() + 1,
        });
        if new_id {
            store.id = self.revision() + 1;
        }
        if retention_ms > 0 {
            store.retention_ms = retention_ms;
        }
        Ok(put(meta_key(&prefix.0), &store))
    }

    /// A rewind can bring the keys back, so the prefix of a store that required a login stays closed.
    pub(super) fn remove_etcd_store(&self, prefix: &[u8]) -> Vec<Change> {
        let stays_closed =
            self.levels.active >= FeatureLevel::FOURTH && self.auth.store(prefix).requires_login;
        let users =
            if stays_closed { self.closing(prefix) } else { self.auth.store_removal(prefix) };
        [vec![(meta_key(prefix), None)], users].concat()
    }

    /// Closing does nothing to a store that is listed, so a late repetition cannot undo what followed its creation.
    pub(super) fn set_etcd_store_closed(
        &self,
        prefix: &[u8],
        is_closed: bool,
    ) -> Result<Vec<Change>, Rejection> {
        let users = self.auth.store(prefix);
        if !is_closed {
            return self.replace_store_users(prefix, opened(prefix, users)?);
        }
        if self.has_etcd_store(prefix) {
            return Ok(Vec::new());
        }
        match self.store_refusal(prefix, 0, &self.etcd_stores()) {
            Some(why) => Err(Rejection::EtcdStore { why }),
            None => Ok(self.closing(prefix)),
        }
    }

    /// For a state from a backup without secrets, which has kept only that its stores require a login.
    pub(super) fn close_etcd_stores_without_users(&self) -> Vec<Change> {
        let mut changes: Vec<Change> = Vec::new();
        for store in &self.etcd_stores() {
            let users = self.auth.store(&store.prefix.0);
            let lacks_users = users.requires_login && users.signing_key.is_none();
            if lacks_users && self.levels.active >= FeatureLevel::FOURTH {
                changes.extend(self.closing(&store.prefix.0));
            }
        }
        changes
    }

    fn closing(&self, prefix: &[u8]) -> Vec<Change> {
        self.replace_store_users(prefix, StoreUsers::closed())
            .expect("no limit refuses records without users")
    }

    pub fn has_etcd_store(&self, prefix: &[u8]) -> bool {
        self.meta(&meta_key(prefix)).is_some()
    }

    fn replace_store_users(
        &self,
        prefix: &[u8],
        users: StoreUsers,
    ) -> Result<Vec<Change>, Rejection> {
        let (prefix, change) = (prefix.to_vec(), StoreChange::Restore(users));
        let change = rangedb_auth::Change::OfStore { prefix, author: Author::Cluster, change };
        self.auth.decide(&change, self.revision() + 1, self.levels.active).map_err(Rejection::Auth)
    }

    /// Only a store that exists has users, so a later one with its prefix inherits none.
    pub(super) fn change_auth(
        &self,
        change: &rangedb_auth::Change,
    ) -> Result<Vec<Change>, Rejection> {
        if let rangedb_auth::Change::OfStore { prefix, .. } = change
            && !self.has_etcd_store(prefix)
        {
            let why = format!("there is no etcd store `{}`", prefix.escape_ascii());
            return Err(Rejection::EtcdStore { why });
        }
        self.decide_auth(change).map_err(Rejection::Auth)
    }

    /// Why there can be no such store; `None` if there can.
    fn store_refusal(
        &self,
        prefix: &[u8],
        retention_ms: u64,
        others: &[EtcdStore],
    ) -> Option<String> {
        let mut claims = self.local_claims();
        claims.retain(|claim| claim.kind != ClaimKind::EtcdStore || claim.prefix != prefix);
        Some(if !(1..=PREFIX_BYTES_MAX).contains(&prefix.len()) {
            format!("the prefix of an etcd store has from 1 to {PREFIX_BYTES_MAX} bytes")
        } else if overlaps(prefix, SYSTEM_PREFIX) {
            "keys that begin with `_/` belong to the system; choose a prefix that excludes them"
                .to_owned()
        } else if retention_ms != 0 && !RETENTION_MS.contains(&retention_ms) {
            "the retention of an etcd store is from 1 second to 30 days".to_owned()
        } else if let Some(claim) = conflict(&claims, ClaimKind::EtcdStore, prefix) {
            claim.refusal(ClaimKind::EtcdStore)
        } else if others.len() >= STORES_MAX {
            format!("there are too many etcd stores; at most {STORES_MAX} are allowed")
        } else {
            return None;
        })
    }

    /// Refuses rules that would apply a byte limit or a time to live to a store.
    pub(super) fn check_beside_etcd_stores(&self, keyspace: &Keyspace) -> Result<(), Rejection> {
        let wanted = ClaimKind::LimitedKeyspace;
        match conflict(&self.local_claims(), wanted, &keyspace.prefix.0) {
            Some(claim) if removes_or_refuses_keys(keyspace) => {
                Err(Rejection::EtcdStore { why: claim.refusal(wanted) })
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Response};

    fn apply(state: &mut State, command: &Command) -> String {
        match state.apply(command).0 {
            Response::Rejected(rejection) => rejection.to_string(),
            _ => "done".to_owned(),
        }
    }

    fn add(state: &mut State, prefix: &str, retention_ms: u64) -> String {
        apply(
            state,
            &Command::AddEtcdStore {
                prefix: StoredKey(prefix.into()),
                retention_ms,
                new_id: false,
            },
        )
    }

    fn expiring(prefix: &str) -> Command {
        let rules = serde_json::json!({
            "prefix": StoredKey(prefix.into()), "bytes_max": 0, "eviction": "none", "ttl_default_ms": 5_000
        });
        Command::SetKeyspace(serde_json::from_value(rules).unwrap())
    }

    #[test]
    fn a_store_keeps_its_id_and_retention_until_it_is_removed() {
        let mut state = State::default();
        assert_eq!(add(&mut state, "e/", 0), "done");
        let first = state.etcd_stores().remove(0);
        assert_eq!(first.retention_ms, RETENTION_MS_DEFAULT);
        add(&mut state, "e/", 5_000);
        add(&mut state, "e/", 0);
        assert_eq!(state.etcd_stores(), [EtcdStore { retention_ms: 5_000, ..first.clone() }]);
        assert_eq!(state.keyspace_bounds(), [b"e/", b"e0"]);
        apply(&mut state, &Command::RemoveEtcdStore { prefix: first.prefix.clone() });
        assert!(state.etcd_stores().is_empty() && state.keyspace_bounds().is_empty());
        add(&mut state, "e/", 0);
        assert_ne!(state.etcd_stores()[0].id, first.id);
    }

    #[test]
    fn a_store_that_loses_its_users_is_closed_from_level_4() {
        let prefix = || StoredKey("e/".into());
        let change = |author, change| {
            Command::ChangeAuth(rangedb_auth::Change::OfStore {
                prefix: prefix().0,
                author,
                change,
            })
        };
        for (level, left) in [
            (FeatureLevel::THIRD, StoreUsers::default()),
            (FeatureLevel::FOURTH, StoreUsers::closed()),
        ] {
            let mut state = State::default();
            state.levels.active = level;
            add(&mut state, "e/", 0);
            let users = StoreUsers { requires_login: true, ..StoreUsers::default() };
            apply(&mut state, &change(Author::Cluster, StoreChange::Restore(users)));
            let recovered = state.next_generation(1).unwrap();
            assert_eq!(recovered.auth.store(b"e/").awaits_users, left.awaits_users);
            apply(&mut state, &Command::RemoveEtcdStore { prefix: prefix() });
            add(&mut state, "e/", 0);
            assert_eq!(state.auth.store(b"e/"), left);
            let by_guest = apply(&mut state, &change(Author::Guest, StoreChange::Disable));
            assert_eq!(by_guest == "done", !left.awaits_users, "{by_guest}");
            for is_closed in [false, true] {
                apply(&mut state, &Command::SetEtcdStoreClosed { prefix: prefix(), is_closed });
                assert_eq!(state.auth.store(b"e/"), StoreUsers::default());
            }
        }
    }

    #[test]
    fn a_store_overlaps_nothing_that_would_remove_its_keys() {
        let mut state = State::default();
        add(&mut state, "e/1/", 0);
        apply(&mut state, &expiring("sessions/"));
        for (prefix, retention_ms, words) in [
            ("", 0, "from 1 to 256"),
            ("_", 0, "system"),
            ("f/", 999, "1 second"),
            ("e/", 0, "`e/1/`"),
            ("e/1/x", 0, "`e/1/`"),
            ("sessions/e/", 0, "`sessions/`"),
        ] {
            let why = add(&mut state, prefix, retention_ms);
            assert!(why.contains(words), "{prefix}: {why}");
        }
        for prefix in ["e", "e/1/", "e/1/k"] {
            assert!(apply(&mut state, &expiring(prefix)).contains("etcd store `e/1/`"));
        }
        assert_eq!(state.etcd_stores().len(), 1);
    }
}
