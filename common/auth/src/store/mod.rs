//! The users and roles of one etcd store.
//!
//! Invariants: grants name keys as the store's clients do, so none reaches outside it. The records have prefixes of their
//! own, which an older release ignores, so it cannot take them for users of the cluster.

mod change;

pub use change::{Author, StoreChange, StoreRejection};

use crate::records::{Secret, UserRecord, from_base64, set_record, to_base64};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Followed by the store's name and `/key`, `/users/<name>` or `/roles/<name>`.
const STORES: &str = "_/auth/stores/";
/// Followed by the name of each store that requires a login. These records are no secrets, so every backup has them.
pub const STORE_LOGINS: &str = "_/auth/store_logins/";
/// The value of such a record for a closed store; otherwise it is `true`. Older releases ignore the value.
const AWAITS_USERS: &str = "\"awaits_users\"";
/// The role that administers a store, and the user who must have it.
pub const ROOT: &str = "root";

/// The prefix of a store as it appears in the keys of records.
pub(crate) fn store_name(prefix: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(prefix)
}

/// The name of the store to which a record belongs, and the rest of its key.
pub(crate) fn split_key(key: &str) -> Option<(&str, &str)> {
    match key.strip_prefix(STORE_LOGINS) {
        Some(store) => Some((store, "")),
        None => key.strip_prefix(STORES)?.split_once('/'),
    }
}

/// Keys of a store in etcd's form: an empty `range_end` means only `key`, and a zero byte all keys from it on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GrantedKeys {
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    pub key: Vec<u8>,
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    pub range_end: Vec<u8>,
}

/// A permission of a store's role. As in etcd, writing does not include reading.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreGrant {
    pub keys: GrantedKeys,
    pub reads: bool,
    pub writes: bool,
}

/// The records of one store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreUsers {
    pub requires_login: bool,
    /// The store is closed: it may have the keys of one that required a login, and has had no `auth enable` itself.
    /// Invariant: then it requires a login, and has no signing key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_users: bool,
    /// Signs the tokens of these users. It exists while a login is required, unless a restore has left the users out.
    pub signing_key: Option<Secret>,
    pub users: BTreeMap<String, UserRecord>,
    /// The grants are ordered by their keys.
    pub roles: BTreeMap<String, Vec<StoreGrant>>,
}

impl StoreUsers {
    /// The records of a closed store without users.
    pub fn closed() -> Self {
        Self { requires_login: true, awaits_users: true, ..Self::default() }
    }

    /// Stores or removes the record whose key ends with `rest`.
    pub(crate) fn update(&mut self, rest: &str, json: Option<&str>) -> serde_json::Result<()> {
        match (rest, rest.split_once('/')) {
            ("", _) => {
                self.requires_login = json.is_some();
                self.awaits_users = json == Some(AWAITS_USERS);
            }
            ("key", _) => self.signing_key = json.map(serde_json::from_str).transpose()?,
            (_, Some(("users", name))) => set_record(&mut self.users, name, json)?,
            (_, Some(("roles", name))) => set_record(&mut self.roles, name, json)?,
            _ => {}
        }
        Ok(())
    }

    /// The keys and values under which the store with this name keeps them.
    pub(crate) fn records(&self, store: &str) -> BTreeMap<String, String> {
        fn json(record: &impl Serialize) -> String {
            serde_json::to_string(record).expect("plain records have a JSON form")
        }
        let key = self.signing_key.iter().map(|key| ("key".to_owned(), json(key)));
        let users = self.users.iter().map(|(name, user)| (format!("users/{name}"), json(user)));
        let roles = self.roles.iter().map(|(name, role)| (format!("roles/{name}"), json(role)));
        let mark = if self.awaits_users { AWAITS_USERS.to_owned() } else { json(&true) };
        let login = self.requires_login.then(|| (format!("{STORE_LOGINS}{store}"), mark));
        let own = key.chain(users).chain(roles);
        own.map(|(rest, json)| (format!("{STORES}{store}/{rest}"), json)).chain(login).collect()
    }

    /// The number of users, roles, granted roles and permissions.
    pub(crate) fn entries(&self) -> usize {
        let users = self.users.values().map(|user| 1 + user.roles.len());
        users.chain(self.roles.values().map(|grants| 1 + grants.len())).sum()
    }

    pub fn has_role(&self, user: &str, role: &str) -> bool {
        self.users.get(user).is_some_and(|user| user.roles.iter().any(|it| it == role))
    }
}
