//! The public `Auth` service: logins, and the administration of users, roles and API keys.
//!
//! Invariant: passwords and API keys are hashed before they leave the gateway, and are never logged.

use crate::auth::{AuditEvent, Auth, AuthRecords, Authorized, Caller, Outcome, Protected};
use rangedb_auth::{
    ADMIN_ROLE, Action, ApiKey, ApiKeyRecord, BUILT_IN_ROLES, Change, Grant, Identity, Principals,
    Secret, TOKEN_LIFETIME, UserRecord, hash_password,
};
use rangedb_gateway_core::admission::deadline;
use rangedb_gateway_core::errors::Failure;
use rangedb_host::{SystemClock, SystemRandom};
use rangedb_proto::internal::v1::ChangeAuthRequest;
use rangedb_proto::v1;
use rangedb_proto::v1::not_authenticated::Reason;
use rangedb_service::grpc::ConnectionInfo;
use rangedb_types::{FeatureGate, FeatureLevel, Random as _, WallClock as _};
use std::fmt::Display;
use std::net::IpAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Extensions, Request, Response, Status};

/// The service for users and administrators.
pub struct AuthService {
    pub auth: Arc<Auth>,
    pub levels: FeatureGate,
    pub request_timeout: Duration,
}

/// A call that changes records.
struct ChangeCall {
    caller: Caller,
    name: &'static str,
    address: Option<IpAddr>,
    deadline: Instant,
}

fn client_address(request: &Extensions) -> Option<IpAddr> {
    Some(request.get::<ConnectionInfo>()?.address?.ip())
}

fn not_available() -> Failure {
    let message =
        "this gateway requires no login: every caller may do everything. Start the cluster with \
                   --certs-dir to have users"
            .to_owned();
    Failure::NotAvailable { feature: "login", message }
}

fn login_refused() -> Failure {
    // The same for unknown users and wrong passwords.
    let message = "the user name or the password is wrong".to_owned();
    Failure::NotAuthenticated { reason: Reason::Invalid, message }
}

fn parse<T: FromStr<Err: Display>>(field: &'static str, text: &str) -> Result<T, Failure> {
    text.parse().map_err(|error: T::Err| Failure::invalid(field, error.to_string()))
}

fn to_grant(grant: &v1::Grant) -> Result<Grant, Failure> {
    let action = parse("grants.action", &grant.action)?;
    Failure::check_prefix("grants.prefix", &grant.prefix, grant.all_keys)?;
    Ok(Grant { action, prefix: grant.prefix.to_vec() })
}

fn from_grant(grant: &Grant) -> v1::Grant {
    let (action, all_keys) = (grant.action.to_string(), grant.prefix.is_empty());
    v1::Grant { action, prefix: grant.prefix.clone().into(), all_keys }
}

fn wire_user(name: &str, user: &UserRecord) -> v1::User {
    v1::User {
        name: name.to_owned(),
        roles: user.roles.clone(),
        rate_limit: user.rate_limit,
        has_password: !user.password_hash.0.is_empty(),
    }
}

fn wire_api_key(id: &str, key: &ApiKeyRecord) -> v1::ApiKey {
    v1::ApiKey {
        id: id.to_owned(),
        roles: key.roles.clone(),
        description: key.description.clone(),
        created_at: key.created_at,
        expires_at: key.expires_at,
        rate_limit: key.rate_limit,
    }
}

impl AuthService {
    /// Deletes the first admin key once another administrator's API key has been used.
    pub async fn end_first_key(self: Arc<Self>) {
        while let Ok(records) = self.records() {
            records.first_key_replaced.notified().await;
            let first = |it: Arc<Principals>| it.directory().first_admin_key().map(str::to_owned);
            let Some(id) = self.principals().ok().and_then(first) else { continue };
            let deadline = Instant::now() + self.request_timeout;
            // After a failure, the next use of that key repeats the attempt.
            if let Ok(revision) = self.propose(&Change::DeleteApiKey { id }, None, deadline).await {
                records.wait_for(revision, deadline).await;
            }
        }
    }

    fn records(&self) -> Result<&Arc<AuthRecords>, Failure> {
        self.auth.records.as_ref().ok_or_else(not_available)
    }

    fn principals(&self) -> Result<Arc<Principals>, Failure> {
        Ok(self.records()?.current()?.0)
    }

    /// Begins a call that changes records.
    fn begin<T: Protected>(&self, request: Request<T>) -> Result<(ChangeCall, T), Failure> {
        self.records()?;
        let request = Authorized::check(request)?;
        let address = client_address(request.extensions());
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let (caller, message) = request.into_parts();
        Ok((ChangeCall { caller, name: T::NAME, address, deadline }, message))
    }

    /// Records a change in the audit log, has placement make it, and waits until this gateway knows it.
    async fn make(&self, call: ChangeCall, change: Change) -> Result<(), Failure> {
        call.caller.record_change(call.name, &target_of(&change)).await?;
        let session = call.caller.session();
        let is_own = |name| matches!(session.identity(), Identity::User(own) if own == name);
        let if_generation = match &change {
            Change::PutUser { name, password_hash: Some(_), .. } if is_own(name) => {
                Some(session.generation())
            }
            _ => None,
        };
        let revision = self.propose(&change, if_generation, call.deadline).await?;
        self.records()?.wait_for(revision, call.deadline).await;
        Ok(())
    }

    /// Returns the revision of the change.
    pub(crate) async fn propose(
        &self,
        change: &Change,
        if_generation: Option<u64>,
        deadline: Instant,
    ) -> Result<u64, Failure> {
        let change = serde_json::to_string(change)
            .map_err(|error| Failure::Internal { message: error.to_string() })?;
        let attempt = |mut rpc: rangedb_placement_client::AdminRpc| {
            let change = change.clone();
            async move { rpc.change_auth(ChangeAuthRequest { change, if_generation }).await }
        };
        // All changes can be repeated. Creating something twice fails with "exists already", which the caller sees.
        let made = self.auth.cluster.placement.call_admin(attempt, deadline).await;
        Ok(made.map_err(|error| change_failure(error.into()))?.revision)
    }

    /// Checks the password too: with a stolen token alone, the password must not be changed.
    async fn check_own_password(
        &self,
        call: &ChangeCall,
        name: &str,
        password: String,
    ) -> Result<(), Failure> {
        let principals = self.principals()?;
        let user = principals.directory().user(name);
        let stored = user.map(|user| user.password_hash.0.clone()).filter(|hash| !hash.is_empty());
        if self.auth.verify_password((call.address, call.deadline), password, stored).await? {
            return Ok(());
        }
        let address = call.address.map(|address| address.to_string()).unwrap_or_default();
        self.auth.audit.record(AuditEvent::new(name, call.name, Outcome::LoginRefused, &address));
        let message = "`current_password` is wrong; an administrator can set a new password";
        Err(Failure::invalid("current_password", message))
    }

    /// The users, roles and API keys, if the caller may make this request.
    fn principals_for(&self, request: Request<impl Protected>) -> Result<Arc<Principals>, Failure> {
        let principals = self.principals()?;
        Authorized::check(request).map(|_| principals)
    }
}

/// What a change concerns, for the audit log.
fn target_of(change: &Change) -> String {
    match change {
        Change::PutUser { name, roles, .. } => {
            let roles = roles.as_ref().map(|roles| format!(" roles {}", roles.join(",")));
            format!("{name}{}", roles.unwrap_or_default())
        }
        Change::DeleteUser { name, .. }
        | Change::EndCertificates { name, .. }
        | Change::LogOut { name, .. }
        | Change::RevokeTokens { name }
        | Change::DeleteRole { name } => name.clone(),
        Change::PutRole { name, grants, .. } => {
            let grants: Vec<String> = grants.iter().map(ToString::to_string).collect();
            format!("{name} {}", grants.join(" "))
        }
        Change::CreateApiKey { id, key } => format!("{id} roles {}", key.roles.join(",")),
        Change::DeleteApiKey { id } | Change::AddSigningKey { id, .. } => id.clone(),
        Change::OfStore { prefix, .. } => prefix.escape_ascii().to_string(),
    }
}

/// A refusal by placement's rules keeps its code and text.
fn change_failure(status: Status) -> Failure {
    let (code, message) = (status.code(), status.message().to_owned());
    match code {
        Code::Unavailable | Code::DeadlineExceeded => {
            Failure::PlacementUnavailable { why: message }
        }
        Code::Unauthenticated => Failure::NotAuthenticated { reason: Reason::Invalid, message },
        _ => Failure::ChangeRefused { code, message },
    }
}

impl rangedb_proto::internal::gateway::auth_server::Auth for AuthService {
    async fn login(
        &self,
        request: Request<v1::LoginRequest>,
    ) -> Result<Response<v1::LoginResponse>, Status> {
        let records = self.records()?;
        let (principals, _) = records.current()?;
        let address = client_address(request.extensions());
        let deadline = deadline::for_call(request.metadata(), self.request_timeout)?;
        let v1::LoginRequest { username, password, lifetime_seconds } = request.into_inner();
        let user = principals.directory().user(&username);
        let stored = user.map(|user| user.password_hash.0.clone()).filter(|hash| !hash.is_empty());
        let matches =
            self.auth.verify_password((address, deadline), password, stored.clone()).await?;
        // The token gets its generation from these records, so they must still have the password that was checked.
        let (principals, _) = records.current()?;
        let present = principals.directory().user(&username).map(|user| &user.password_hash.0);
        let matches = matches && present == stored.as_ref();
        let lifetime = match lifetime_seconds {
            0 => TOKEN_LIFETIME,
            seconds => Duration::from_secs(seconds.into()),
        };
        let text = address.map(|address| address.to_string()).unwrap_or_default();
        let outcome = if matches { Outcome::LoggedIn } else { Outcome::LoginRefused };
        self.auth.audit.record(AuditEvent::new(&username, "Login", outcome, &text));
        if !matches {
            return Err(login_refused().into());
        }
        let issued =
            principals.issue_token(&username, SystemRandom.next_u64(), lifetime, records.now());
        let (token, expires_at) = issued.ok_or_else(|| Failure::PlacementUnavailable {
            why: "the cluster has no key for tokens yet".to_owned(),
        })?;
        Ok(Response::new(v1::LoginResponse { token, expires_at }))
    }

    async fn who_am_i(
        &self,
        request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIResponse>, Status> {
        let (caller, _) = Authorized::check(request)?.into_parts();
        let session = caller.session();
        let grants = match self.auth.records.as_ref() {
            Some(records) => {
                let (principals, _) = records.current()?;
                let roles = session.roles().iter();
                roles.flat_map(|role| principals.directory().grants_of(role)).collect()
            }
            None => vec![Grant { action: Action::Admin, prefix: Vec::new() }],
        };
        Ok(Response::new(v1::WhoAmIResponse {
            identity: session.identity().to_string(),
            roles: session.roles().to_vec(),
            grants: grants.iter().map(from_grant).collect(),
            expires_at: session.expires_at(),
        }))
    }

    async fn check_permission(
        &self,
        request: Request<v1::CheckPermissionRequest>,
    ) -> Result<Response<v1::CheckPermissionResponse>, Status> {
        self.records()?;
        let (caller, request) = Authorized::check(request)?.into_parts();
        let action: Action = parse("action", &request.action)?;
        let principals = self.principals()?;
        let directory = principals.directory();
        let identity = if request.identity.is_empty() {
            caller.session().identity().clone()
        } else {
            parse("identity", &request.identity)?
        };
        let roles = match &identity {
            Identity::User(name) => directory.user(name).map(|user| user.roles.clone()),
            Identity::ApiKey(id) => directory.api_key(id).map(|key| key.roles.clone()),
            Identity::Anonymous | Identity::OfStore { .. } => None,
        };
        let roles = roles.ok_or_else(|| Failure::NotFound(format!("there is no `{identity}`")))?;
        let deciding = directory.deciding_grant(&roles, action, &request.key);
        Ok(Response::new(v1::CheckPermissionResponse {
            allowed: deciding.is_some(),
            role: deciding.as_ref().map(|(role, _)| (*role).to_owned()).unwrap_or_default(),
            grant: deciding.map(|(_, grant)| from_grant(&grant)),
        }))
    }

    async fn revoke_tokens(
        &self,
        request: Request<v1::RevokeTokensRequest>,
    ) -> Result<Response<v1::RevokeTokensResponse>, Status> {
        let (call, v1::RevokeTokensRequest { username }) = self.begin(request)?;
        let name = match (username.as_str(), call.caller.session().identity()) {
            ("", Identity::User(name)) => name.clone(),
            ("", _) => {
                let message = "only users have tokens; delete an API key instead";
                return Err(Failure::invalid("username", message).into());
            }
            _ => username,
        };
        self.make(call, Change::RevokeTokens { name }).await?;
        Ok(Response::new(v1::RevokeTokensResponse {}))
    }

    async fn log_out(
        &self,
        request: Request<v1::LogOutRequest>,
    ) -> Result<Response<v1::LogOutResponse>, Status> {
        let (call, _) = self.begin(request)?;
        let session = call.caller.session();
        let (Identity::User(name), Some(token_id)) = (session.identity(), session.token_id())
        else {
            let message = "only the token of a login can be logged out; delete an API key instead";
            return Err(Failure::invalid("authorization", message).into());
        };
        let (name, expires_at) = (name.clone(), session.expires_at());
        // Older gateways know no single tokens.
        let change = if self.levels.is_active(FeatureLevel::SIXTH) {
            Change::LogOut { name, token_id, expires_at, now: self.records()?.now() }
        } else {
            Change::RevokeTokens { name }
        };
        self.make(call, change).await?;
        Ok(Response::new(v1::LogOutResponse {}))
    }

    async fn put_user(
        &self,
        request: Request<v1::PutUserRequest>,
    ) -> Result<Response<v1::User>, Status> {
        let (call, request) = self.begin(request)?;
        if call.caller.may_administer().is_err() {
            self.check_own_password(&call, &request.name, request.current_password).await?;
        }
        let password_hash = match request.password {
            password if password.is_empty() => None,
            password => {
                Some(self.auth.hash_password(call.deadline, password, hash_password).await?)
            }
        };
        let name = request.name;
        let change = Change::PutUser {
            name: name.clone(),
            password_hash,
            roles: request.set_roles.then_some(request.roles),
            rate_limit: request.rate_limit,
            create: request.create,
            // Placement sets it, because it knows the feature level.
            if_generation: None,
        };
        self.make(call, change).await?;
        let principals = self.principals()?;
        // Another change may have followed.
        let user = principals.directory().user(&name).map(|user| wire_user(&name, user));
        Ok(Response::new(user.unwrap_or_else(|| v1::User { name, ..v1::User::default() })))
    }

    async fn delete_user(
        &self,
        request: Request<v1::DeleteUserRequest>,
    ) -> Result<Response<v1::DeleteUserResponse>, Status> {
        let (call, v1::DeleteUserRequest { name }) = self.begin(request)?;
        // Not the oracle's time, which may be ahead of the clocks that date certificates.
        let at_ms = self.levels.is_active(FeatureLevel::SIXTH).then(|| SystemClock::new().now_ms());
        self.make(call, Change::DeleteUser { name, at_ms }).await?;
        Ok(Response::new(v1::DeleteUserResponse {}))
    }

    async fn list_users(
        &self,
        request: Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersResponse>, Status> {
        let principals = self.principals_for(request)?;
        let users = principals.directory().users().map(|(name, user)| wire_user(name, user));
        Ok(Response::new(v1::ListUsersResponse { users: users.collect() }))
    }

    async fn put_role(
        &self,
        request: Request<v1::PutRoleRequest>,
    ) -> Result<Response<v1::Role>, Status> {
        let (call, v1::PutRoleRequest { name, grants, create }) = self.begin(request)?;
        let mut stored = Vec::new();
        for grant in &grants {
            stored.push(to_grant(grant)?);
        }
        self.make(call, Change::PutRole { name: name.clone(), grants: stored, create }).await?;
        Ok(Response::new(v1::Role { name, grants, built_in: false }))
    }

    async fn delete_role(
        &self,
        request: Request<v1::DeleteRoleRequest>,
    ) -> Result<Response<v1::DeleteRoleResponse>, Status> {
        let (call, v1::DeleteRoleRequest { name }) = self.begin(request)?;
        self.make(call, Change::DeleteRole { name }).await?;
        Ok(Response::new(v1::DeleteRoleResponse {}))
    }

    async fn list_roles(
        &self,
        request: Request<v1::ListRolesRequest>,
    ) -> Result<Response<v1::ListRolesResponse>, Status> {
        let principals = self.principals_for(request)?;
        let roles = principals.directory().roles().into_iter().map(|(name, grants)| v1::Role {
            name: name.to_owned(),
            grants: grants.iter().map(from_grant).collect(),
            built_in: BUILT_IN_ROLES.iter().any(|(built_in, _)| *built_in == name),
        });
        Ok(Response::new(v1::ListRolesResponse { roles: roles.collect() }))
    }

    async fn create_api_key(
        &self,
        request: Request<v1::CreateApiKeyRequest>,
    ) -> Result<Response<v1::CreateApiKeyResponse>, Status> {
        let (call, request) = self.begin(request)?;
        let v1::CreateApiKeyRequest { roles, description, lifetime_seconds, rate_limit } = request;
        if roles.is_empty() {
            let message = format!("name at least one role, for example {ADMIN_ROLE} or reader");
            return Err(Failure::invalid("roles", message).into());
        }
        let secret = [SystemRandom.next_id(), SystemRandom.next_id()];
        let key = ApiKey::new(SystemRandom.next_u64(), secret);
        let now = self.records()?.now();
        let expires_at =
            if lifetime_seconds == 0 { 0 } else { now.saturating_add(lifetime_seconds) };
        let record = ApiKeyRecord {
            secret_hash: Secret(key.hash()),
            roles,
            description,
            created_at: now,
            expires_at,
            rate_limit,
            first_admin: None,
        };
        let created = wire_api_key(key.id(), &record);
        self.make(call, Change::CreateApiKey { id: key.id().to_owned(), key: record }).await?;
        let secret = key.reveal().to_owned();
        Ok(Response::new(v1::CreateApiKeyResponse { key: Some(created), secret }))
    }

    async fn delete_api_key(
        &self,
        request: Request<v1::DeleteApiKeyRequest>,
    ) -> Result<Response<v1::DeleteApiKeyResponse>, Status> {
        let (call, v1::DeleteApiKeyRequest { id }) = self.begin(request)?;
        self.make(call, Change::DeleteApiKey { id }).await?;
        Ok(Response::new(v1::DeleteApiKeyResponse {}))
    }

    async fn list_api_keys(
        &self,
        request: Request<v1::ListApiKeysRequest>,
    ) -> Result<Response<v1::ListApiKeysResponse>, Status> {
        let principals = self.principals_for(request)?;
        let keys = principals.directory().api_keys().map(|(id, key)| wire_api_key(id, key));
        Ok(Response::new(v1::ListApiKeysResponse { keys: keys.collect() }))
    }
}
