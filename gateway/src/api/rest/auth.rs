//! `/auth`: logins, and the administration of users, roles and API keys.

use super::call::Call;
use super::parameters::{Id, Name};
use super::problem::Problem;
use super::{Rest, answer, body};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use rangedb_auth::{
    DESCRIPTION_BYTES_MAX, GRANTS_MAX, Grant, InvalidGrant, PASSWORD_BYTES_MAX, PASSWORD_BYTES_MIN,
    ROLES_OF_ONE_MAX,
};
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::internal::gateway::auth_server::Auth as _;
use rangedb_proto::v1;
use rangedb_types::text::excerpt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;
use tonic::Code;
use utoipa::ToSchema;

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Login)]
pub struct LoginJson {
    username: String,
    password: String,
    /// 900 by default; more than 43,200 is reduced to that.
    lifetime_seconds: Option<u32>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Token)]
struct TokenJson {
    token: String,
    /// Unix time in seconds.
    expires_at: u64,
}

#[derive(Serialize, ToSchema)]
#[schema(as = WhoAmI)]
struct WhoAmIJson {
    identity: String,
    roles: Vec<String>,
    /// As `write:/orders/`.
    grants: Vec<String>,
    /// Unix time in seconds; 0 means never.
    expires_at: u64,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = PutUser)]
pub struct PutUserJson {
    password: Option<String>,
    roles: Option<Vec<String>>,
    rate_limit: Option<u32>,
    /// Required if a user who is no administrator changes their own password.
    current_password: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = User)]
struct UserJson {
    name: String,
    roles: Vec<String>,
    rate_limit: u32,
    has_password: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = PutRole)]
pub struct PutRoleJson {
    /// As `write:/orders/`: read, write or admin, and a prefix of keys. `read-all` and its like are for all keys.
    grants: Vec<String>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Role)]
struct RoleJson {
    name: String,
    grants: Vec<String>,
    built_in: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CreateApiKey)]
pub struct CreateApiKeyJson {
    roles: Vec<String>,
    description: Option<String>,
    /// Without it, the key does not expire.
    lifetime_seconds: Option<u64>,
    rate_limit: Option<u32>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = ApiKey)]
struct ApiKeyJson {
    id: String,
    roles: Vec<String>,
    description: String,
    /// Unix time in seconds.
    created_at: u64,
    /// Unix time in seconds; 0 means never.
    expires_at: u64,
    rate_limit: u32,
    /// Only in the answer that creates the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    secret: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Users)]
struct UsersJson {
    users: Vec<UserJson>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = Roles)]
struct RolesJson {
    roles: Vec<RoleJson>,
}

#[derive(Serialize, ToSchema)]
#[schema(as = ApiKeys)]
struct ApiKeysJson {
    api_keys: Vec<ApiKeyJson>,
}

/// Adds the limits of these documents to their derived schemas.
pub fn refine(schemas: &mut Value) {
    for (schema, member, keyword, limit) in [
        ("PutUser", "password", "minLength", PASSWORD_BYTES_MIN),
        ("PutUser", "password", "maxLength", PASSWORD_BYTES_MAX),
        ("PutUser", "roles", "maxItems", ROLES_OF_ONE_MAX),
        ("PutRole", "grants", "maxItems", GRANTS_MAX),
        ("CreateApiKey", "roles", "minItems", 1),
        ("CreateApiKey", "roles", "maxItems", ROLES_OF_ONE_MAX),
        ("CreateApiKey", "description", "maxLength", DESCRIPTION_BYTES_MAX),
    ] {
        schemas[schema]["properties"][member][keyword] = json!(limit);
    }
    schemas["PutRole"]["properties"]["grants"]["items"]["pattern"] =
        json!(r"^(read|write|admin)(:[\s\S]|-all$)");
}

impl From<v1::User> for UserJson {
    fn from(user: v1::User) -> Self {
        let v1::User { name, roles, rate_limit, has_password } = user;
        Self { name, roles, rate_limit, has_password }
    }
}

impl From<v1::ApiKey> for ApiKeyJson {
    fn from(key: v1::ApiKey) -> Self {
        let v1::ApiKey { id, roles, description, created_at, expires_at, rate_limit } = key;
        Self { id, roles, description, created_at, expires_at, rate_limit, secret: None }
    }
}

fn texts(grants: Vec<v1::Grant>) -> Vec<String> {
    let text = |grant: v1::Grant| format!("{}:{}", grant.action, grant.prefix.escape_ascii());
    grants.into_iter().map(text).collect()
}

/// The service reports these limits as exhausted resources, which HTTP clients would try again.
fn check_length(field: &'static str, length: usize, length_max: usize) -> Result<(), Failure> {
    if length > length_max {
        let message =
            format!("`{field}` has a length of {length}; at most {length_max} is allowed");
        return Err(Failure::invalid(field, message));
    }
    Ok(())
}

/// Exchanges a name and a password for a token.
#[utoipa::path(post, path = "/auth/login", operation_id = "logIn", request_body = LoginJson,
    responses((status = 200, description = "The token", body = TokenJson)))]
pub async fn log_in(State(rest): State<Arc<Rest>>, request: Request) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let wanted: LoginJson = body::receive_short_json(&call, body, &rest.memory).await?;
    let LoginJson { username, password, lifetime_seconds } = wanted;
    let lifetime_seconds = lifetime_seconds.unwrap_or_default();
    let message = v1::LoginRequest { username, password, lifetime_seconds };
    let v1::LoginResponse { token, expires_at } =
        rest.auth.login(call.request(message)).await?.into_inner();
    Ok(answer::short(&TokenJson { token, expires_at }))
}

/// Invalidates the token with which it is called.
#[utoipa::path(post, path = "/auth/logout", operation_id = "logOut",
    responses((status = 204, description = "Logged out")))]
pub async fn log_out(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    rest.auth.log_out(call.request(v1::LogOutRequest {})).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Returns the caller's identity and permissions.
#[utoipa::path(get, path = "/auth/whoami", operation_id = "whoAmI",
    responses((status = 200, description = "The caller", body = WhoAmIJson)))]
pub async fn who_am_i(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let known = rest.auth.who_am_i(call.request(v1::WhoAmIRequest {})).await?.into_inner();
    let v1::WhoAmIResponse { identity, roles, grants, expires_at } = known;
    let document = WhoAmIJson { identity, roles, grants: texts(grants), expires_at };
    Ok(answer::short(&document))
}

/// Lists the users.
#[utoipa::path(get, path = "/auth/users", operation_id = "listUsers",
    responses((status = 200, description = "The users", body = UsersJson)))]
pub async fn list_users(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let listed = rest.auth.list_users(call.request(v1::ListUsersRequest {})).await?.into_inner();
    let users: Vec<UserJson> = listed.users.into_iter().map(UserJson::from).collect();
    Ok(answer::short(&UsersJson { users }))
}

/// Creates a user, or changes the given fields.
#[utoipa::path(put, path = "/auth/users/{name}", operation_id = "putUser", params(Name), request_body = PutUserJson,
    responses((status = 200, description = "The user", body = UserJson)))]
pub async fn put_user(
    State(rest): State<Arc<Rest>>,
    request: Request,
) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let name = call.name()?;
    let wanted: PutUserJson = body::receive_short_json(&call, body, &rest.memory).await?;
    check_length("roles", wanted.roles.as_ref().map_or(0, Vec::len), ROLES_OF_ONE_MAX)?;
    let message = v1::PutUserRequest {
        name,
        password: wanted.password.unwrap_or_default(),
        set_roles: wanted.roles.is_some(),
        roles: wanted.roles.unwrap_or_default(),
        rate_limit: wanted.rate_limit,
        create: false,
        current_password: wanted.current_password.unwrap_or_default(),
    };
    let changed = match rest.auth.put_user(call.request(message.clone())).await {
        Err(status) if status.code() == Code::NotFound => {
            let created = v1::PutUserRequest { create: true, ..message };
            rest.auth.put_user(call.request(created)).await?
        }
        changed => changed?,
    };
    Ok(answer::short(&UserJson::from(changed.into_inner())))
}

/// Deletes a user. Its tokens become invalid at once.
#[utoipa::path(delete, path = "/auth/users/{name}", operation_id = "deleteUser", params(Name),
    responses((status = 204, description = "Deleted")))]
pub async fn delete_user(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let name = call.name()?;
    rest.auth.delete_user(call.request(v1::DeleteUserRequest { name })).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Lists the roles.
#[utoipa::path(get, path = "/auth/roles", operation_id = "listRoles",
    responses((status = 200, description = "The roles", body = RolesJson)))]
pub async fn list_roles(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let listed = rest.auth.list_roles(call.request(v1::ListRolesRequest {})).await?.into_inner();
    let roles = listed.roles.into_iter().map(|role| RoleJson {
        name: role.name,
        grants: texts(role.grants),
        built_in: role.built_in,
    });
    let roles: Vec<RoleJson> = roles.collect();
    Ok(answer::short(&RolesJson { roles }))
}

/// Creates a role, or replaces its grants.
#[utoipa::path(put, path = "/auth/roles/{name}", operation_id = "putRole", params(Name), request_body = PutRoleJson,
    responses((status = 200, description = "The role", body = RoleJson)))]
pub async fn put_role(
    State(rest): State<Arc<Rest>>,
    request: Request,
) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let name = call.name()?;
    let wanted: PutRoleJson = body::receive_short_json(&call, body, &rest.memory).await?;
    check_length("grants", wanted.grants.len(), GRANTS_MAX)?;
    let mut grants = Vec::new();
    for text in &wanted.grants {
        let grant: Grant = text.parse().map_err(|InvalidGrant(text)| {
            Failure::invalid("grants", InvalidGrant(excerpt(text.as_bytes())).to_string())
        })?;
        let (action, all_keys) = (grant.action.to_string(), grant.prefix.is_empty());
        grants.push(v1::Grant { action, prefix: grant.prefix.into(), all_keys });
    }
    let message = v1::PutRoleRequest { name, grants, create: false };
    let role = rest.auth.put_role(call.request(message)).await?.into_inner();
    let v1::Role { name, grants, built_in } = role;
    Ok(answer::short(&RoleJson { name, grants: texts(grants), built_in }))
}

/// Deletes a role that no user or API key has.
#[utoipa::path(delete, path = "/auth/roles/{name}", operation_id = "deleteRole", params(Name),
    responses((status = 204, description = "Deleted")))]
pub async fn delete_role(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let name = call.name()?;
    rest.auth.delete_role(call.request(v1::DeleteRoleRequest { name })).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Lists the API keys, without their secrets.
#[utoipa::path(get, path = "/auth/api-keys", operation_id = "listApiKeys",
    responses((status = 200, description = "The API keys", body = ApiKeysJson)))]
pub async fn list_api_keys(State(rest): State<Arc<Rest>>, call: Call) -> Result<Response, Problem> {
    let listed = rest.auth.list_api_keys(call.request(v1::ListApiKeysRequest {})).await?;
    let keys: Vec<ApiKeyJson> = listed.into_inner().keys.into_iter().map(Into::into).collect();
    Ok(answer::short(&ApiKeysJson { api_keys: keys }))
}

/// Creates an API key. Its secret is in this answer only.
#[utoipa::path(post, path = "/auth/api-keys", operation_id = "createApiKey", request_body = CreateApiKeyJson,
    responses((status = 201, description = "The API key", body = ApiKeyJson)))]
pub async fn create_api_key(
    State(rest): State<Arc<Rest>>,
    request: Request,
) -> Result<Response, Problem> {
    let (call, body) = Call::new(request, &[])?;
    let wanted: CreateApiKeyJson = body::receive_short_json(&call, body, &rest.memory).await?;
    let CreateApiKeyJson { roles, description, lifetime_seconds, rate_limit } = wanted;
    let description = description.unwrap_or_default();
    let (lifetime_seconds, rate_limit) = (lifetime_seconds.unwrap_or(0), rate_limit.unwrap_or(0));
    check_length("roles", roles.len(), ROLES_OF_ONE_MAX)?;
    check_length("description", description.len(), DESCRIPTION_BYTES_MAX)?;
    let message = v1::CreateApiKeyRequest { roles, description, lifetime_seconds, rate_limit };
    let created = rest.auth.create_api_key(call.request(message)).await?.into_inner();
    let mut document = ApiKeyJson::from(created.key.unwrap_or_default());
    document.secret = Some(created.secret);
    Ok((StatusCode::CREATED, answer::short(&document)).into_response())
}

/// Deletes an API key. It becomes invalid at once.
#[utoipa::path(delete, path = "/auth/api-keys/{id}", operation_id = "deleteApiKey", params(Id),
    responses((status = 204, description = "Deleted")))]
pub async fn delete_api_key(
    State(rest): State<Arc<Rest>>,
    call: Call,
) -> Result<Response, Problem> {
    let id = call.name()?;
    rest.auth.delete_api_key(call.request(v1::DeleteApiKeyRequest { id })).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}
