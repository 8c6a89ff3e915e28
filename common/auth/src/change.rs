//! Changes of the records, and the rules for them.
//!
//! Invariants: a role in use exists; a cluster with an administrator keeps one; the first admin key ends with the first
//! other administrator.

use crate::directory::{Directory, RecordChange};
use crate::records::{
    ALL_STORES_BYTES_MAX, API_KEYS, API_KEYS_MAX, DESCRIPTION_BYTES_MAX, GRANTS_MAX, ROLES,
    ROLES_MAX, ROLES_OF_ONE_MAX, SIGNING_KEYS, STORE_BYTES_MAX, USERS, USERS_MAX, from_base64,
    is_valid_name, to_base64,
};
use crate::store::{Author, StoreChange, StoreRejection, StoreUsers, store_name};
use crate::token::TOKEN_LIFETIME_MAX;
use crate::{
    ApiKeyRecord, BUILT_IN_ROLES, Grant, RoleRecord, Secret, SigningKeyRecord, UserRecord,
};
use rangedb_types::FeatureLevel;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A change of users, roles, API keys or signing keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Change {
    /// Creates a user, or changes the given fields of one. A new password ends the tokens of the old one.
    PutUser {
        name: String,
        password_hash: Option<Secret>,
        roles: Option<Vec<String>>,
        rate_limit: Option<u32>,
        /// The user must not exist yet.
        create: bool,
        /// For a change of the caller's own password: the generation with which the caller was recognised.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        if_generation: Option<u64>,
    },
    DeleteUser {
        name: String,
        /// The Unix time up to which certificates with this name end. Feature level 6.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        at_ms: Option<u64>,
    },
    /// Restores what the deletion of a user has left. Feature level 6.
    EndCertificates {
        name: String,
        at_ms: u64,
    },
    /// Makes one token of a user invalid. The times are in Unix seconds. Feature level 6.
    LogOut {
        name: String,
        token_id: u64,
        expires_at: u64,
        now: u64,
    },
    /// Makes all tokens of a user invalid.
    RevokeTokens {
        name: String,
    },
    PutRole {
        name: String,
        grants: Vec<Grant>,
        /// The role must not exist yet.
        create: bool,
    },
    DeleteRole {
        name: String,
    },
    CreateApiKey {
        id: String,
        key: ApiKeyRecord,
    },
    DeleteApiKey {
        id: String,
    },
    /// Adds a key for new tokens, and removes those whose tokens have all expired. `now` is in Unix seconds.
    AddSigningKey {
        id: String,
        secret: Secret,
        now: u64,
    },
    /// Changes the users or roles of the etcd store with this prefix.
    OfStore {
        #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
        prefix: Vec<u8>,
        author: Author,
        change: StoreChange,
    },
}

/// Why a change was refused. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Rejection {
    #[error("`{0}` is not a name; use 1 to 64 letters, digits and . _ - @")]
    InvalidName(String),
    #[error("there is no user `{0}`")]
    UnknownUser(String),
    #[error("there is no role `{0}`; the built-in roles are admin, writer and reader")]
    UnknownRole(String),
    #[error("there is no API key `{0}`")]
    UnknownApiKey(String),
    #[error("`{0}` exists already")]
    Exists(String),
    #[error("the role `{0}` is built in and cannot be changed")]
    BuiltInRole(String),
    #[error("the role `{role}` is still used by {used_by}")]
    RoleInUse { role: String, used_by: String },
    #[error("nobody could administer the cluster after this; create another administrator first")]
    LastAdmin,
    #[error("at most {limit} {what} are allowed")]
    TooMany { what: String, limit: usize },
    #[error("a grant has a prefix that is too long")]
    InvalidGrant,
    #[error("the password or the tokens of `{0}` were replaced during this call; log in again")]
    Superseded(String),
    #[error(transparent)]
    OfStore(#[from] StoreRejection),
}

fn too_many(what: &str, limit: usize) -> Rejection {
    Rejection::TooMany { what: what.to_owned(), limit }
}

fn is_built_in(role: &str) -> bool {
    BUILT_IN_ROLES.iter().any(|(name, _)| *name == role)
}

pub(crate) fn put(prefix: &str, name: &str, record: &impl Serialize) -> RecordChange {
    let json = serde_json::to_string(record).expect("plain records have a JSON form");
    (format!("{prefix}{name}"), Some(json))
}

impl Directory {
    /// The new records after a change. `revision` is the one that the change gets; every change has its own. `level` is
    /// the active one.
    pub fn decide(
        &self,
        change: &Change,
        revision: u64,
        level: FeatureLevel,
    ) -> Result<Vec<RecordChange>, Rejection> {
        let mut changes = match change {
            Change::PutUser { name, create, .. } => {
                let user = put(USERS, name, &self.user_after(change, revision)?);
                let ended = self.end_forgotten_certificates(name).filter(|_| *create);
                ended.into_iter().chain([user]).collect()
            }
            Change::DeleteUser { name, at_ms } => {
                self.user(name).ok_or_else(|| Rejection::UnknownUser(name.clone()))?;
                let ended = at_ms.iter().flat_map(|at_ms| self.end_certificates(name, *at_ms));
                ended.chain([(format!("{USERS}{name}"), None)]).collect()
            }
            Change::EndCertificates { name, at_ms } => self.end_certificates(name, *at_ms),
            Change::LogOut { name, token_id, expires_at, now } => {
                self.log_out(name, (*token_id, *expires_at), *now, revision)?
            }
            Change::RevokeTokens { name } => {
                let user = self.user(name).ok_or_else(|| Rejection::UnknownUser(name.clone()))?;
                vec![put(USERS, name, &UserRecord { generation: revision, ..user.clone() })]
            }
            Change::PutRole { name, grants, create } => {
                self.check_role(name, grants, *create)?;
                vec![put(ROLES, name, &RoleRecord { grants: grants.clone() })]
            }
            Change::DeleteRole { name } => {
                self.check_unused(name)?;
                vec![(format!("{ROLES}{name}"), None)]
            }
            // The answer to an earlier attempt was lost.
            Change::CreateApiKey { id, key } if self.api_key(id) == Some(key) => Vec::new(),
            Change::CreateApiKey { id, key } => {
                self.check_api_key(id, key)?;
                vec![put(API_KEYS, id, key)]
            }
            Change::DeleteApiKey { id } => {
                self.api_key(id).ok_or_else(|| Rejection::UnknownApiKey(id.clone()))?;
                vec![(format!("{API_KEYS}{id}"), None)]
            }
            Change::AddSigningKey { id, secret, now } => self.add_signing_key(id, secret, *now),
            Change::OfStore { prefix, author, change } => {
                let after = self.store(prefix).after(author, change, revision)?;
                return self.replace_store(prefix, &after);
            }
        };
        self.keep_an_admin(&mut changes, level)?;
        Ok(changes)
    }

    /// The changes that add the roles, users and API keys of `source` that this directory lacks. A role of the same name
    /// with other grants is refused, and its users and keys are left out: they must not get other permissions.
    pub fn imports(&self, source: &Self) -> Vec<Change> {
        let differs = |name: &String| {
            self.roles.get(name).is_some_and(|own| source.roles.get(name) != Some(own))
        };
        let roles = source.roles.iter().filter(|(name, role)| self.roles.get(*name) != Some(role));
        let roles = roles.map(|(name, role)| Change::PutRole {
            name: name.clone(),
            grants: role.grants.clone(),
            create: true,
        });
        let users = source
            .users()
            .filter(|(name, user)| self.user(name).is_none() && !user.roles.iter().any(differs));
        let users = users.map(|(name, user)| Change::PutUser {
            name: name.to_owned(),
            password_hash: Some(user.password_hash.clone()),
            roles: Some(user.roles.clone()),
            rate_limit: Some(user.rate_limit),
            create: true,
            if_generation: None,
        });
        let keys = source.api_keys().filter(|(id, key)| {
            self.api_key(id).is_none()
                && key.first_admin.is_none()
                && !key.roles.iter().any(differs)
        });
        let keys =
            keys.map(|(id, key)| Change::CreateApiKey { id: id.to_owned(), key: key.clone() });
        roles.chain(users).chain(keys).collect()
    }

    /// The changes that give an etcd store these users. At a limit, its records can still be removed, and a login required.
    fn replace_store(
        &self,
        prefix: &[u8],
        after: &StoreUsers,
    ) -> Result<Vec<RecordChange>, Rejection> {
        let bytes = |records: &BTreeMap<String, String>| -> usize {
            records.iter().map(|(key, json)| key.len() + json.len()).sum()
        };
        let (name, before) = (store_name(prefix), self.store(prefix));
        let (old, new) = (before.records(&name), after.records(&name));
        if after.entries() > before.entries() {
            if bytes(&new) > STORE_BYTES_MAX {
                return Err(too_many("bytes of users and roles in one store", STORE_BYTES_MAX));
            }
            let all: usize = self.stores.iter().map(|(name, it)| bytes(&it.records(name))).sum();
            if all - bytes(&old) + bytes(&new) > ALL_STORES_BYTES_MAX {
                return Err(too_many(
                    "bytes of users and roles in all stores",
                    ALL_STORES_BYTES_MAX,
                ));
            }
        }
        let keys = old.keys().filter(|key| !new.contains_key(*key)).chain(new.keys());
        let changed = keys.filter(|key| old.get(*key) != new.get(*key));
        Ok(changed.map(|key| (key.clone(), new.get(key).cloned())).collect())
    }

    fn user_after(&self, change: &Change, revision: u64) -> Result<UserRecord, Rejection> {
        let Change::PutUser { name, password_hash, roles, rate_limit, create, if_generation } =
            change
        else {
            return Err(Rejection::InvalidName(String::new()));
        };
        let known = self.user(name);
        if let Some((user, generation)) = known.zip(*if_generation)
            && user.generation != generation
        {
            // Hashes are salted: the same one is from an earlier attempt of this change.
            let is_made = password_hash.as_ref() == Some(&user.password_hash);
            return if is_made {
                Ok(user.clone())
            } else {
                Err(Rejection::Superseded(name.clone()))
            };
        }
        if *create && known.is_some() {
            return Err(Rejection::Exists(name.clone()));
        }
        if known.is_none() {
            if !create {
                return Err(Rejection::UnknownUser(name.clone()));
            }
            if !is_valid_name(name) {
                return Err(Rejection::InvalidName(name.clone()));
            }
            if self.users.len() >= USERS_MAX {
                return Err(too_many("users", USERS_MAX));
            }
        }
        let new = UserRecord { generation: revision, ..UserRecord::default() };
        let mut user = known.cloned().unwrap_or(new);
        if let Some(hash) = password_hash {
            user.password_hash = hash.clone();
            user.generation = revision;
        }
        if let Some(roles) = roles {
            self.check_roles(roles)?;
            user.roles.clone_from(roles);
        }
        user.rate_limit = rate_limit.unwrap_or(user.rate_limit);
        Ok(user)
    }

    fn check_roles(&self, roles: &[String]) -> Result<(), Rejection> {
        if roles.len() > ROLES_OF_ONE_MAX {
            return Err(too_many("roles of one user or key", ROLES_OF_ONE_MAX));
        }
        let unknown = roles.iter().find(|it| !self.roles.contains_key(*it) && !is_built_in(it));
        unknown.map_or(Ok(()), |role| Err(Rejection::UnknownRole(role.clone())))
    }

    fn check_role(&self, name: &str, grants: &[Grant], create: bool) -> Result<(), Rejection> {
        if is_built_in(name) {
            return Err(Rejection::BuiltInRole(name.to_owned()));
        }
        let is_known = self.roles.contains_key(name);
        if !is_valid_name(name) {
            return Err(Rejection::InvalidName(name.to_owned()));
        }
        if create && is_known {
            return Err(Rejection::Exists(name.to_owned()));
        }
        if !is_known && self.roles.len() >= ROLES_MAX {
            return Err(too_many("roles", ROLES_MAX));
        }
        if grants.len() > GRANTS_MAX {
            return Err(too_many("grants of one role", GRANTS_MAX));
        }
        if grants.iter().all(Grant::is_valid) { Ok(()) } else { Err(Rejection::InvalidGrant) }
    }

    fn check_unused(&self, name: &str) -> Result<(), Rejection> {
        if is_built_in(name) {
            return Err(Rejection::BuiltInRole(name.to_owned()));
        }
        if !self.roles.contains_key(name) {
            return Err(Rejection::UnknownRole(name.to_owned()));
        }
        let has = |roles: &[String]| roles.iter().any(|role| role == name);
        let user = self.users().find(|(_, user)| has(&user.roles));
        let key = self.api_keys().find(|(_, key)| has(&key.roles));
        let used_by = user
            .map(|(name, _)| format!("the user `{name}`"))
            .or_else(|| key.map(|(id, _)| format!("the API key `{id}`")));
        match used_by {
            Some(used_by) => Err(Rejection::RoleInUse { role: name.to_owned(), used_by }),
            None => Ok(()),
        }
    }

    fn check_api_key(&self, id: &str, key: &ApiKeyRecord) -> Result<(), Rejection> {
        if !is_valid_name(id) {
            return Err(Rejection::InvalidName(id.to_owned()));
        }
        if self.api_keys.contains_key(id) {
            return Err(Rejection::Exists(id.to_owned()));
        }
        if self.api_keys.len() >= API_KEYS_MAX {
            return Err(too_many("API keys", API_KEYS_MAX));
        }
        if key.description.len() > DESCRIPTION_BYTES_MAX {
            return Err(too_many("bytes of a description", DESCRIPTION_BYTES_MAX));
        }
        self.check_roles(&key.roles)
    }

    fn add_signing_key(&self, id: &str, secret: &Secret, now: u64) -> Vec<RecordChange> {
        let mut changes = vec![put(
            SIGNING_KEYS,
            id,
            &SigningKeyRecord { secret: secret.clone(), created_at: now },
        )];
        // A key signs until the next one replaces it, which is some minutes after the next one was created.
        let lifetime = TOKEN_LIFETIME_MAX.as_secs() + crate::token::KEY_DELAY.as_secs();
        let mut successor = None;
        for (old, key) in self.signing_keys.iter().rev() {
            if successor.is_some_and(|created_at: u64| created_at + lifetime < now) {
                changes.push((format!("{SIGNING_KEYS}{old}"), None));
            }
            successor = Some(key.created_at);
        }
        changes
    }

    /// Refuses changes after which nobody is an administrator, and removes the first admin key when it has served.
    fn keep_an_admin(
        &self,
        changes: &mut Vec<RecordChange>,
        level: FeatureLevel,
    ) -> Result<(), Rejection> {
        let mut after = self.clone();
        for (key, json) in changes.iter() {
            after.update(key, json.as_deref()).map_err(|_| Rejection::InvalidGrant)?;
        }
        if self.has_admin(level) && !after.has_admin(level) {
            return Err(Rejection::LastAdmin);
        }
        // Not after an API key: its secret may have been lost on the way to the administrator. A gateway deletes the
        // first key when it sees that one in use.
        if after.has_admin_user(level) {
            let first = after.api_keys.iter().filter(|(_, key)| key.first_admin.is_some());
            changes.extend(first.map(|(id, _)| (format!("{API_KEYS}{id}"), None)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ADMIN_ROLE, ApiKey};

    const LEVEL: FeatureLevel = FeatureLevel::SIXTH;

    fn apply(directory: &mut Directory, change: &Change) -> Result<(), Rejection> {
        for (key, json) in directory.decide(change, 9, LEVEL)? {
            directory.update(&key, json.as_deref()).unwrap();
        }
        Ok(())
    }

    fn user(name: &str, roles: &[&str], create: bool) -> Change {
        Change::PutUser {
            name: name.to_owned(),
            password_hash: Some(Secret("hash".to_owned())),
            roles: Some(roles.iter().map(|&role| role.to_owned()).collect()),
            rate_limit: None,
            create,
            if_generation: None,
        }
    }

    fn api_key(id: u64, first_admin: Option<u64>) -> Change {
        let key = ApiKey::new(id, [1, 2]);
        let record = ApiKeyRecord {
            secret_hash: Secret(key.hash()),
            roles: vec![ADMIN_ROLE.to_owned()],
            description: String::new(),
            created_at: 0,
            expires_at: 0,
            rate_limit: 0,
            first_admin,
        };
        Change::CreateApiKey { id: key.id().to_owned(), key: record }
    }

    #[test]
    fn the_first_admin_key_ends_with_the_first_user_who_is_an_administrator() {
        let mut directory = Directory::default();
        let first =
            |directory: &Directory| directory.api_keys().any(|(_, key)| key.first_admin.is_some());
        apply(&mut directory, &api_key(1, Some(1))).unwrap();
        for change in [user("reader", &["reader"], true), api_key(2, None), api_key(2, None)] {
            apply(&mut directory, &change).unwrap();
            assert!(first(&directory) && directory.has_admin(LEVEL));
        }
        apply(&mut directory, &user("root", &[ADMIN_ROLE], true)).unwrap();
        assert!(!first(&directory) && directory.has_admin(LEVEL));
    }

    #[test]
    fn a_replaced_password_cannot_set_the_next_one() {
        let mut directory = Directory::default();
        apply(&mut directory, &user("a", &[], true)).unwrap();
        let own = |hash: &str, generation| Change::PutUser {
            name: "a".to_owned(),
            password_hash: Some(Secret(hash.to_owned())),
            roles: None,
            rate_limit: None,
            create: false,
            if_generation: Some(generation),
        };
        assert_eq!(
            apply(&mut directory, &own("new", 8)),
            Err(Rejection::Superseded("a".to_owned()))
        );
        apply(&mut directory, &own("new", 9)).unwrap();
        apply(&mut directory, &own("new", 8)).expect("a repeated attempt");
        assert!(!serde_json::to_string(&user("a", &[], true)).unwrap().contains("if_generation"));
    }

    #[test]
    fn the_last_administrator_stays() {
        let mut directory = Directory::default();
        apply(&mut directory, &user("root", &[ADMIN_ROLE], true)).unwrap();
        let delete = |name: &str| Change::DeleteUser { name: name.to_owned(), at_ms: None };
        assert_eq!(apply(&mut directory, &delete("root")), Err(Rejection::LastAdmin));
        assert_eq!(apply(&mut directory, &user("root", &[], false)), Err(Rejection::LastAdmin));
        apply(&mut directory, &user("other", &[ADMIN_ROLE], true)).unwrap();
        apply(&mut directory, &delete("root")).unwrap();
    }

    #[test]
    fn roles_in_use_exist() {
        let mut directory = Directory::default();
        let unknown = Rejection::UnknownRole("orders".to_owned());
        assert_eq!(apply(&mut directory, &user("a", &["orders"], true)), Err(unknown));
        let grants = vec!["write:/orders/".parse().unwrap()];
        let role = Change::PutRole { name: "orders".to_owned(), grants, create: true };
        apply(&mut directory, &role).unwrap();
        assert_eq!(apply(&mut directory, &role), Err(Rejection::Exists("orders".to_owned())));
        apply(&mut directory, &user("a", &["orders"], true)).unwrap();
        let delete = Change::DeleteRole { name: "orders".to_owned() };
        assert!(matches!(apply(&mut directory, &delete), Err(Rejection::RoleInUse { .. })));
        apply(&mut directory, &user("a", &[], false)).unwrap();
        apply(&mut directory, &delete).unwrap();
    }

    #[test]
    fn a_signing_key_is_kept_while_its_tokens_may_be_valid() {
        let mut directory = Directory::default();
        let add = |id: &str, now| Change::AddSigningKey {
            id: id.to_owned(),
            secret: Secret("s".to_owned()),
            now,
        };
        let lifetime = TOKEN_LIFETIME_MAX.as_secs();
        apply(&mut directory, &add("1", 0)).unwrap();
        apply(&mut directory, &add("2", 5 * lifetime)).unwrap();
        apply(&mut directory, &add("3", 5 * lifetime + 10)).unwrap();
        assert_eq!(directory.signing_keys().count(), 3);
        apply(&mut directory, &add("4", 9 * lifetime)).unwrap();
        let ids: Vec<_> = directory.signing_keys().map(|(id, _)| id).collect();
        assert_eq!(ids, ["3", "4"]);
    }
}
