//! The calls that read and change the users and roles of the store. Their rules are in `rangedb_auth`.

use super::{Client, Port};
use crate::encoding::{Method, decode};
use crate::wire::permission::Type;
use crate::{Call, Error, wire};
use bytes::Bytes;
use rangedb_auth::{
    GrantedKeys, PASSWORD_BYTES_MAX, ROOT, Secret, StoreChange, StoreGrant, StoreRejection,
};
use rangedb_etcd_snapshot::{Logins, Permission, Role, User, UserOptions};
use rangedb_gateway_core::errors::Failure;
use rangedb_host::SystemRandom;
use tonic::Code;

/// A longer request cannot be valid, and is kept out of the log of placement.
const REQUEST_BYTES_MAX: usize = 8 << 10;

impl Port {
    pub(super) async fn change_users(
        &self,
        method: Method,
        (caller, call): (&dyn Client, &Call),
        request: Bytes,
    ) -> Result<wire::AuthChangeResponse, Error> {
        let author = caller.may_administer()?;
        self.store.backend.store_id()?;
        if request.len() > REQUEST_BYTES_MAX {
            return Err(Error::RequestTooLarge);
        }
        let change = match method {
            Method::UserAdd => {
                let wire::AuthUserAddRequest { name, password, options, hashed_password } =
                    decode(request)?;
                let (password_hash, etcd_hash) = match options {
                    Some(options) if options.no_password => (Secret::default(), None),
                    _ => self.hash_password(call, password, &hashed_password).await?,
                };
                StoreChange::AddUser { name, password_hash, etcd_hash }
            }
            Method::UserChangePassword => {
                let wire::AuthUserChangePasswordRequest { name, password, hashed_password } =
                    decode(request)?;
                let (password_hash, etcd_hash) =
                    self.hash_password(call, password, &hashed_password).await?;
                StoreChange::SetPassword { name, password_hash, etcd_hash }
            }
            _ => to_change(method, request)?,
        };
        let target =
            format!("{} {}", self.store.keys().prefix().escape_ascii(), target_of(&change));
        caller.record_change(method.audited_name(), target).await?;
        self.parts.access.change_users(author, change, call.deadline).await.map_err(to_refusal)?;
        Ok(wire::AuthChangeResponse { header: Some(self.store.header(0)) })
    }

    async fn hash_password(
        &self,
        call: &Call,
        password: String,
        hashed: &str,
    ) -> Result<(Secret, Option<Secret>), Error> {
        if !hashed.is_empty() {
            return Err(Error::other(
                Code::InvalidArgument,
                "`hashedPassword` is not offered; send `password`",
            ));
        }
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            let why = format!(
                "a password has 1 to {PASSWORD_BYTES_MAX} bytes; for none, use --no-password"
            );
            return Err(Error::other(Code::InvalidArgument, why));
        }
        Ok(self.parts.access.hash_password(password, call.deadline).await?)
    }

    pub(super) fn user_list(
        &self,
        caller: &dyn Client,
    ) -> Result<wire::AuthUserListResponse, Error> {
        caller.may_administer()?;
        let users = self.parts.access.store_users()?.records().users.keys().cloned().collect();
        Ok(wire::AuthUserListResponse { header: Some(self.store.header(0)), users })
    }

    pub(super) fn role_list(&self, caller: &dyn Client) -> Result<wire::AuthRolesResponse, Error> {
        caller.may_administer()?;
        let roles = self.parts.access.store_users()?.records().roles.keys().cloned().collect();
        Ok(wire::AuthRolesResponse { header: Some(self.store.header(0)), roles })
    }

    /// The users and roles for a snapshot; `None` if the store requires no login. A caller that only reads the store gets
    /// no hashes of passwords, which it could try to guess.
    pub(super) fn snapshot_logins(&self, caller: &dyn Client) -> Result<Option<Logins>, Error> {
        let store = self.parts.access.store_users()?;
        if !store.requires_login() {
            return Ok(None);
        }
        let gets_hashes = caller.administers();
        let mut users = Vec::new();
        for (name, user) in &store.records().users {
            let options = UserOptions { no_password: user.password_hash.0.is_empty() };
            let password_hash =
                user.etcd_hash.clone().filter(|_| gets_hashes).unwrap_or_default().0;
            users.push(User {
                name: name.clone(),
                password_hash,
                roles: user.roles.clone(),
                options,
            });
        }
        // A closed store has no root user, which etcd requires for administration.
        if let Err(place) = users.binary_search_by(|user| user.name.as_str().cmp(ROOT)) {
            let (name, options) = (ROOT.to_owned(), UserOptions { no_password: false });
            let roles = vec![name.clone()];
            users.insert(place, User { name, password_hash: String::new(), roles, options });
        }
        let roles = store.records().roles.iter().map(|(name, grants)| {
            let permissions = grants.iter().map(from_grant).map(|it| Permission {
                perm_type: it.perm_type,
                key: it.key,
                range_end: it.range_end,
            });
            Role { name: name.clone(), permissions: permissions.collect() }
        });
        Ok(Some(Logins { users, roles: roles.collect() }))
    }

    /// Users may ask about themselves.
    pub(super) fn user_get(
        &self,
        caller: &dyn Client,
        request: wire::AuthNameRequest,
    ) -> Result<wire::AuthRolesResponse, Error> {
        if caller.store_user().as_ref() != Some(&request.name) {
            caller.may_administer()?;
        }
        let store = self.parts.access.store_users()?;
        let user = store.records().users.get(&request.name);
        let roles = user.ok_or_else(|| missing(&StoreRejection::UnknownUser))?.roles.clone();
        Ok(wire::AuthRolesResponse { header: Some(self.store.header(0)), roles })
    }

    /// Users may ask about their own roles.
    pub(super) fn role_get(
        &self,
        caller: &dyn Client,
        request: wire::AuthRoleRequest,
    ) -> Result<wire::AuthRoleGetResponse, Error> {
        let store = self.parts.access.store_users()?;
        if !caller.store_user().is_some_and(|user| store.records().has_role(&user, &request.role)) {
            caller.may_administer()?;
        }
        let grants = store.records().roles.get(&request.role);
        let grants = grants.ok_or_else(|| missing(&StoreRejection::UnknownRole))?;
        let perm = grants.iter().map(from_grant).collect();
        Ok(wire::AuthRoleGetResponse { header: Some(self.store.header(0)), perm })
    }
}

/// The changes without a password.
fn to_change(method: Method, request: Bytes) -> Result<StoreChange, Error> {
    let name = |request| decode(request).map(|it: wire::AuthNameRequest| it.name);
    Ok(match method {
        Method::AuthEnable => {
            StoreChange::Enable { signing_key: Secret::random(&mut SystemRandom) }
        }
        Method::AuthDisable => StoreChange::Disable,
        Method::UserDelete => StoreChange::DeleteUser { name: name(request)? },
        Method::UserGrantRole => {
            let wire::AuthUserGrantRoleRequest { user, role } = decode(request)?;
            StoreChange::GrantRole { user, role }
        }
        Method::UserRevokeRole => {
            let wire::AuthUserRevokeRoleRequest { name, role } = decode(request)?;
            StoreChange::RevokeRole { user: name, role }
        }
        Method::RoleAdd => StoreChange::AddRole { name: name(request)? },
        Method::RoleDelete => {
            StoreChange::DeleteRole { name: decode::<wire::AuthRoleRequest>(request)?.role }
        }
        Method::RoleGrantPermission => {
            let wire::AuthRoleGrantPermissionRequest { name, perm } = decode(request)?;
            StoreChange::Grant { role: name, grant: to_grant(perm)? }
        }
        Method::RoleRevokePermission => {
            let wire::AuthRoleRevokePermissionRequest { role, key, range_end } = decode(request)?;
            StoreChange::Revoke {
                role,
                keys: GrantedKeys { key: key.into(), range_end: range_end.into() },
            }
        }
        _ => return Err(Error::other(Code::Internal, "the call has reached the wrong handler")),
    })
}

fn to_grant(permission: Option<wire::Permission>) -> Result<StoreGrant, Error> {
    let code = Code::InvalidArgument;
    let Some(wire::Permission { perm_type, key, range_end }) = permission else {
        return Err(Error::Other { code, message: "etcdserver: permission not given".to_owned() });
    };
    let kind = Type::try_from(perm_type)
        .map_err(|_| Error::other(code, "`permType` is READ, WRITE or READWRITE"))?;
    let keys = GrantedKeys { key: key.into(), range_end: range_end.into() };
    Ok(StoreGrant { keys, reads: kind != Type::Write, writes: kind != Type::Read })
}

fn from_grant(grant: &StoreGrant) -> wire::Permission {
    let GrantedKeys { key, range_end } = grant.keys.clone();
    wire::Permission {
        perm_type: type_of(grant).into(),
        key: key.into(),
        range_end: range_end.into(),
    }
}

const fn type_of(grant: &StoreGrant) -> Type {
    match (grant.reads, grant.writes) {
        (true, true) => Type::Readwrite,
        (false, true) => Type::Write,
        (_, false) => Type::Read,
    }
}

/// What a change concerns, for the audit log.
fn target_of(change: &StoreChange) -> String {
    let text = |keys: &GrantedKeys| {
        format!("{} {}", keys.key.escape_ascii(), keys.range_end.escape_ascii())
    };
    match change {
        StoreChange::Enable { .. } | StoreChange::Disable | StoreChange::Restore(_) => {
            String::new()
        }
        StoreChange::AddUser { name, .. }
        | StoreChange::AddEtcdHash { name, .. }
        | StoreChange::DeleteUser { name }
        | StoreChange::SetPassword { name, .. }
        | StoreChange::AddRole { name }
        | StoreChange::DeleteRole { name } => name.clone(),
        StoreChange::GrantRole { user, role } | StoreChange::RevokeRole { user, role } => {
            format!("{user} role {role}")
        }
        StoreChange::Grant { role, grant } => {
            format!("{role} {} {}", type_of(grant).as_str_name(), text(&grant.keys))
        }
        StoreChange::Revoke { role, keys } => format!("{role} {}", text(keys)),
    }
}

fn missing(rejection: &StoreRejection) -> Error {
    Error::Other { code: Code::FailedPrecondition, message: rejection.to_string() }
}

fn to_refusal(failure: Failure) -> Error {
    match failure {
        // The codes of a `StoreRejection`, whose text is made for etcd's clients.
        Failure::ChangeRefused {
            code: code @ (Code::InvalidArgument | Code::FailedPrecondition),
            message,
        } => Error::Other { code, message },
        // The change may have been made.
        Failure::PlacementUnavailable { .. } => Error::Timeout,
        failure => failure.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_begins_with_the_name_of_the_system_whose_rule_it_is() {
        for (code, message, start) in [
            (Code::FailedPrecondition, StoreRejection::UserExists.to_string(), "etcdserver: user"),
            (Code::InvalidArgument, StoreRejection::RoleEmpty.to_string(), "etcdserver: role"),
            (Code::InvalidArgument, StoreRejection::InvalidName.to_string(), "rangedb: a name"),
            (Code::ResourceExhausted, "too many users".to_owned(), "rangedb: too many"),
        ] {
            let refusal = to_refusal(Failure::ChangeRefused { code, message });
            assert!(refusal.code() == code && refusal.to_string().starts_with(start), "{refusal}");
        }
    }
}
