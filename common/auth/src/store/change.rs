//! Changes of a store's users and roles, by etcd's rules.

use super::{GrantedKeys, ROOT, StoreGrant, StoreUsers};
use crate::records::{GRANTS_MAX, PREFIX_BYTES_MAX, ROLES_OF_ONE_MAX, Secret, UserRecord};
use serde::{Deserialize, Serialize};

/// Common names of certificates have up to 64 characters of any kind.
const NAME_BYTES_MAX: usize = 256;

/// Who asks for a change. It is checked again with the change, because the gateway's records may have been behind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Author {
    /// An administrator of the cluster.
    Cluster,
    /// Any caller of a store that requires no login.
    Guest,
    Root {
        name: String,
        generation: u64,
    },
}

/// A call of etcd's service `Auth`, or a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum StoreChange {
    Enable {
        signing_key: Secret,
    },
    Disable,
    AddUser {
        name: String,
        password_hash: Secret,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        etcd_hash: Option<Secret>,
    },
    DeleteUser {
        name: String,
    },
    SetPassword {
        name: String,
        password_hash: Secret,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        etcd_hash: Option<Secret>,
    },
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    AddRole {
        name: String,
    },
    DeleteRole {
        name: String,
    },
    Grant {
        role: String,
        grant: StoreGrant,
    },
    Revoke {
        role: String,
        keys: GrantedKeys,
    },
    Restore(StoreUsers),
    /// Adds the hash for etcd to a password that lacks it, unless that was replaced meanwhile. Feature level 6.
    AddEtcdHash {
        name: String,
        password_hash: Secret,
        etcd_hash: Secret,
    },
}

/// Why a change was refused. Clients of etcd get these texts unchanged, and recognise etcd's own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum StoreRejection {
    #[error("etcdserver: root user does not exist")]
    NoRootUser,
    #[error("etcdserver: root user does not have root role")]
    NoRootRole,
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    #[error("etcdserver: user name already exists")]
    UserExists,
    #[error("etcdserver: user name not found")]
    UnknownUser,
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    #[error("etcdserver: role name already exists")]
    RoleExists,
    #[error("etcdserver: role name not found")]
    UnknownRole,
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// The store would lose its root, or a grant has no keys.
    #[error("etcdserver: invalid auth management")]
    InvalidManagement,
    #[error("the caller has lost its permission during this call; log in again")]
    Superseded,
    #[error("rangedb: a name has at most {NAME_BYTES_MAX} bytes, and no control characters")]
    InvalidName,
    #[error("rangedb: a user has at most {ROLES_OF_ONE_MAX} roles")]
    TooManyRoles,
    #[error(
        "rangedb: a role has at most {GRANTS_MAX} permissions, whose keys have at most {PREFIX_BYTES_MAX} bytes"
    )]
    RoleTooLarge,
}

fn require(holds: bool, otherwise: StoreRejection) -> Result<(), StoreRejection> {
    if holds { Ok(()) } else { Err(otherwise) }
}

fn check_name(name: &str, if_empty: StoreRejection) -> Result<(), StoreRejection> {
    require(!name.is_empty(), if_empty)?;
    let is_valid = name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control);
    require(is_valid, StoreRejection::InvalidName)
}

impl StoreUsers {
    /// The records after a change that gets this revision.
    pub(crate) fn after(
        mut self,
        author: &Author,
        change: &StoreChange,
        revision: u64,
    ) -> Result<Self, StoreRejection> {
        let is_permitted = match author {
            Author::Cluster => true,
            Author::Guest => self.signing_key.is_none() && !self.awaits_users,
            Author::Root { name, generation } => {
                self.has_role(name, ROOT) && self.users[name].generation == *generation
            }
        };
        require(is_permitted, StoreRejection::Superseded)?;
        self.apply(change.clone(), revision)?;
        let keeps_root = self.signing_key.is_none() || self.has_role(ROOT, ROOT);
        require(keeps_root, StoreRejection::InvalidManagement).map(|()| self)
    }

    fn apply(&mut self, change: StoreChange, revision: u64) -> Result<(), StoreRejection> {
        match change {
            StoreChange::Enable { signing_key } => self.enable(signing_key)?,
            StoreChange::Disable => {
                (self.requires_login, self.awaits_users, self.signing_key) = (false, false, None);
                self.end_sessions(revision);
            }
            StoreChange::AddUser { name, password_hash, etcd_hash } => {
                check_name(&name, StoreRejection::UserEmpty)?;
                let (roles, generation) = (Vec::new(), revision);
                let user =
                    UserRecord { password_hash, etcd_hash, roles, generation, rate_limit: 0 };
                require(self.users.insert(name, user).is_none(), StoreRejection::UserExists)?;
            }
            StoreChange::DeleteUser { name } => {
                self.users.remove(&name).ok_or(StoreRejection::UnknownUser)?;
            }
            StoreChange::SetPassword { name, password_hash, etcd_hash } => {
                let user = self.user(&name)?;
                // A user who was added without a password never gets one.
                if !user.password_hash.0.is_empty() {
                    (user.password_hash, user.generation) = (password_hash, revision);
                    user.etcd_hash = etcd_hash;
                }
            }
            StoreChange::AddEtcdHash { name, password_hash, etcd_hash } => {
                let user = self.user(&name)?;
                if user.password_hash == password_hash {
                    user.etcd_hash = Some(etcd_hash);
                }
            }
            StoreChange::GrantRole { user, role } => self.grant_role(&user, role)?,
            StoreChange::RevokeRole { user, role } => {
                let roles = &mut self.user(&user)?.roles;
                roles.remove(
                    roles.binary_search(&role).map_err(|_| StoreRejection::RoleNotGranted)?,
                );
            }
            StoreChange::AddRole { name } => {
                check_name(&name, StoreRejection::RoleEmpty)?;
                require(self.roles.insert(name, Vec::new()).is_none(), StoreRejection::RoleExists)?;
            }
            StoreChange::DeleteRole { name } => self.delete_role(&name)?,
            StoreChange::Grant { role, grant } => self.grant(&role, grant)?,
            StoreChange::Revoke { role, keys } => self.revoke(&role, &keys)?,
            StoreChange::Restore(restored) => {
                *self = restored;
                self.end_sessions(revision);
            }
        }
        Ok(())
    }

    fn user(&mut self, name: &str) -> Result<&mut UserRecord, StoreRejection> {
        self.users.get_mut(name).ok_or(StoreRejection::UnknownUser)
    }

    fn enable(&mut self, signing_key: Secret) -> Result<(), StoreRejection> {
        require(self.users.contains_key(ROOT), StoreRejection::NoRootUser)?;
        require(self.has_role(ROOT, ROOT), StoreRejection::NoRootRole)?;
        (self.requires_login, self.awaits_users) = (true, false);
        self.signing_key.get_or_insert(signing_key);
        Ok(())
    }

    fn end_sessions(&mut self, revision: u64) {
        self.users.values_mut().for_each(|user| user.generation = revision);
    }

    fn grant_role(&mut self, user: &str, role: String) -> Result<(), StoreRejection> {
        let exists = role == ROOT || self.roles.contains_key(&role);
        let roles = &mut self.user(user)?.roles;
        require(exists, StoreRejection::UnknownRole)?;
        if let Err(place) = roles.binary_search(&role) {
            roles.insert(place, role);
        }
        require(roles.len() <= ROLES_OF_ONE_MAX, StoreRejection::TooManyRoles)
    }

    fn delete_role(&mut self, name: &str) -> Result<(), StoreRejection> {
        require(name != ROOT || self.signing_key.is_none(), StoreRejection::InvalidManagement)?;
        self.roles.remove(name).ok_or(StoreRejection::UnknownRole)?;
        self.users.values_mut().for_each(|user| user.roles.retain(|role| role != name));
        Ok(())
    }

    /// Replaces an earlier grant of the same keys.
    fn grant(&mut self, role: &str, grant: StoreGrant) -> Result<(), StoreRejection> {
        let GrantedKeys { key, range_end } = &grant.keys;
        let has_keys = matches!(range_end[..], [] | [0]) || key < range_end;
        require(has_keys, StoreRejection::InvalidManagement)?;
        require(key.len().max(range_end.len()) <= PREFIX_BYTES_MAX, StoreRejection::RoleTooLarge)?;
        let grants = self.roles.get_mut(role).ok_or(StoreRejection::UnknownRole)?;
        match grants.binary_search_by(|it| it.keys.cmp(&grant.keys)) {
            Ok(place) => grants[place] = grant,
            Err(place) => grants.insert(place, grant),
        }
        require(grants.len() <= GRANTS_MAX, StoreRejection::RoleTooLarge)
    }

    fn revoke(&mut self, role: &str, keys: &GrantedKeys) -> Result<(), StoreRejection> {
        let grants = self.roles.get_mut(role).ok_or(StoreRejection::UnknownRole)?;
        let place = grants.iter().position(|it| it.keys == *keys);
        grants.remove(place.ok_or(StoreRejection::PermissionNotGranted)?);
        Ok(())
    }
}
