//! All users, roles, API keys and signing keys of a cluster, as an index of the stored records.

use crate::records::{
    API_KEYS, BUILT_IN_ROLES, DELETED_USERS, LOGOUTS, ROLES, SIGNING_KEYS, USERS, set_record,
};
use crate::store::{StoreUsers, split_key, store_name};
use crate::{ADMIN_ROLE, Action, ApiKeyRecord, Grant, RoleRecord, SigningKeyRecord, UserRecord};
use rangedb_types::FeatureLevel;
use std::collections::BTreeMap;

/// The new value of a record as JSON; `None` removes it.
pub type RecordChange = (String, Option<String>);

/// A record that this program cannot read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record `{key}` cannot be read: {why}")]
pub struct CorruptRecord {
    pub key: String,
    pub why: String,
}

/// The records by their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Directory {
    pub(crate) users: BTreeMap<String, UserRecord>,
    pub(crate) roles: BTreeMap<String, RoleRecord>,
    pub(crate) api_keys: BTreeMap<String, ApiKeyRecord>,
    pub(crate) signing_keys: BTreeMap<String, SigningKeyRecord>,
    /// The Unix time in milliseconds at which a user with this name was last deleted.
    pub(crate) deleted_users: BTreeMap<String, u64>,
    /// The tokens that were logged out, with the Unix time in seconds at which they expire.
    pub(crate) logouts: BTreeMap<String, u64>,
    /// The etcd stores that have records.
    pub(crate) stores: BTreeMap<String, StoreUsers>,
}

impl Directory {
    /// Fails at the first record that cannot be read.
    pub fn new<'a>(
        records: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, CorruptRecord> {
        let mut directory = Self::default();
        for (key, json) in records {
            directory.update(key, Some(json))?;
        }
        Ok(directory)
    }

    /// Stores or removes one record. Keys of a later release are ignored. A corrupt record is refused, and changes
    /// nothing.
    pub fn update(&mut self, key: &str, json: Option<&str>) -> Result<(), CorruptRecord> {
        let result = if let Some(name) = key.strip_prefix(USERS) {
            set_record(&mut self.users, name, json)
        } else if let Some(name) = key.strip_prefix(ROLES) {
            set_record(&mut self.roles, name, json)
        } else if let Some(id) = key.strip_prefix(API_KEYS) {
            set_record(&mut self.api_keys, id, json)
        } else if let Some(id) = key.strip_prefix(SIGNING_KEYS) {
            set_record(&mut self.signing_keys, id, json)
        } else if let Some(name) = key.strip_prefix(DELETED_USERS) {
            set_record(&mut self.deleted_users, name, json)
        } else if let Some(name) = key.strip_prefix(LOGOUTS) {
            set_record(&mut self.logouts, name, json)
        } else if let Some((store, rest)) = split_key(key) {
            let updated = self.stores.entry(store.to_owned()).or_default().update(rest, json);
            if self.stores[store] == StoreUsers::default() {
                self.stores.remove(store);
            }
            updated
        } else {
            Ok(())
        };
        result.map_err(|error| CorruptRecord { key: key.to_owned(), why: error.to_string() })
    }

    /// The users and roles of the etcd store with this prefix.
    pub fn store(&self, prefix: &[u8]) -> StoreUsers {
        self.stores.get(&store_name(prefix)).cloned().unwrap_or_default()
    }

    /// The changes that remove all records of an etcd store.
    pub fn store_removal(&self, prefix: &[u8]) -> Vec<RecordChange> {
        self.store(prefix).records(&store_name(prefix)).into_keys().map(|key| (key, None)).collect()
    }

    pub fn user(&self, name: &str) -> Option<&UserRecord> {
        self.users.get(name)
    }

    pub fn users(&self) -> impl Iterator<Item = (&str, &UserRecord)> {
        self.users.iter().map(|(name, user)| (name.as_str(), user))
    }

    pub fn api_key(&self, id: &str) -> Option<&ApiKeyRecord> {
        self.api_keys.get(id)
    }

    pub fn api_keys(&self) -> impl Iterator<Item = (&str, &ApiKeyRecord)> {
        self.api_keys.iter().map(|(id, key)| (id.as_str(), key))
    }

    pub fn signing_keys(&self) -> impl Iterator<Item = (&str, &SigningKeyRecord)> {
        self.signing_keys.iter().map(|(id, key)| (id.as_str(), key))
    }

    /// True if administrators have created users, roles or API keys, in the cluster or in an etcd store.
    pub fn has_users(&self) -> bool {
        !self.users.is_empty()
            || !self.roles.is_empty()
            || self.api_keys.values().any(|key| key.first_admin.is_none())
            || self.stores.values().any(|it| !it.users.is_empty() || !it.roles.is_empty())
    }

    /// All roles with their grants, the built-in ones first.
    pub fn roles(&self) -> Vec<(&str, Vec<Grant>)> {
        let built_in =
            BUILT_IN_ROLES.map(|(name, action)| (name, vec![Grant { action, prefix: Vec::new() }]));
        let stored = self.roles.iter().map(|(name, role)| (name.as_str(), role.grants.clone()));
        built_in.into_iter().chain(stored).collect()
    }

    /// The grants of a role; empty if it does not exist.
    pub fn grants_of(&self, role: &str) -> Vec<Grant> {
        if let Some((_, action)) = BUILT_IN_ROLES.iter().find(|(name, _)| *name == role) {
            return vec![Grant { action: *action, prefix: Vec::new() }];
        }
        self.roles.get(role).map(|role| role.grants.clone()).unwrap_or_default()
    }

    /// The role and its grant that allow an action on a key; the shortest prefix if there are several.
    pub fn deciding_grant<'a>(
        &self,
        roles: &'a [String],
        action: Action,
        key: &[u8],
    ) -> Option<(&'a str, Grant)> {
        let grants = roles
            .iter()
            .flat_map(|role| self.grants_of(role).into_iter().map(move |it| (role.as_str(), it)));
        grants
            .filter(|(_, grant)| grant.action >= action && key.starts_with(&grant.prefix))
            .min_by_key(|(_, grant)| grant.prefix.len())
    }

    /// True if one of the roles may do everything.
    pub(crate) fn is_admin(&self, roles: &[String]) -> bool {
        let allows_all = |grant: &Grant| grant.action == Action::Admin && grant.prefix.is_empty();
        roles.iter().any(|role| role == ADMIN_ROLE || self.grants_of(role).iter().any(allows_all))
    }

    /// The id of the key that creates the first administrator, while it exists.
    pub fn first_admin_key(&self) -> Option<&str> {
        self.api_keys().find(|(_, key)| key.first_admin.is_some()).map(|(id, _)| id)
    }

    /// True if a user can administer the cluster. One without a password counts from feature level 6 on.
    pub fn has_admin_user(&self, level: FeatureLevel) -> bool {
        let counts =
            |user: &UserRecord| level >= FeatureLevel::SIXTH || !user.password_hash.0.is_empty();
        self.users.values().any(|user| counts(user) && self.is_admin(&user.roles))
    }

    /// True if a user can administer the cluster, or an API key that does not expire.
    pub fn has_admin(&self, level: FeatureLevel) -> bool {
        let is_admin = |key: &ApiKeyRecord| key.expires_at == 0 && self.is_admin(&key.roles);
        self.has_admin_user(level) || self.api_keys.values().any(is_admin)
    }
}
