//! `auth`: users, roles and API keys, and what they may do.

mod api_keys;
mod grants;
mod roles;
mod users;

use crate::data::keys::Encoding;
use crate::support::clock::date;
use crate::support::connect::{read, written};
use crate::support::exit::Failure;
use crate::support::options::Options;
use crate::support::output::OutputFormat;
use crate::support::{connect, output};
use grants::{GrantJson, joined};
use rangedb_auth::Action;
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::auth_client::AuthClient;
use rangedb_proto::v1::{CheckPermissionRequest, WhoAmIRequest};
use serde::Serialize;
use std::ffi::OsString;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show who you are and what you may do
    Whoami,
    /// Check a permission, and show the grant that decides; exit code 1 if it is missing
    Can(CanArguments),
    /// Users
    #[command(subcommand)]
    User(users::Command),
    /// Roles, which grant actions on the keys with a prefix
    #[command(subcommand)]
    Role(roles::Command),
    /// API keys, for programs
    #[command(subcommand)]
    ApiKey(api_keys::Command),
}

#[derive(Debug, clap::Args)]
pub struct CanArguments {
    /// Name of a user, or api-key:ID
    identity: String,
    /// read, write or admin
    action: Action,
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    #[command(flatten)]
    encoding: Encoding,
}

/// An open connection and the options for its calls.
struct Auth {
    client: AuthClient<connect::TimedChannel>,
    output: OutputFormat,
}

/// Runs a command.
pub async fn run(command: Command, options: &Options) -> Result<(), Failure> {
    let options = &connect::prefer_connected_gateway(options).await;
    let client = AuthClient::new(connect::channel(&connect::lazy(options)?))
        .max_decoding_message_size(connect::RESPONSE_BYTES_MAX);
    let auth = Auth { client, output: options.output };
    match command {
        Command::Whoami => whoami(auth).await,
        Command::Can(arguments) => can(arguments, auth).await,
        Command::User(command) => users::run(command, auth).await,
        Command::Role(command) => roles::run(command, auth).await,
        Command::ApiKey(command) => api_keys::run(command, auth).await,
    }
}

#[derive(Debug, Serialize)]
struct IdentityJson {
    identity: String,
    roles: Vec<String>,
    grants: Vec<GrantJson>,
    /// Unix time in seconds; 0 means never.
    expires_at: u64,
}

async fn whoami(mut auth: Auth) -> Result<(), Failure> {
    let found = read(auth.client.who_am_i(WhoAmIRequest {}).await)?;
    let json = IdentityJson {
        identity: found.identity,
        roles: found.roles,
        grants: found.grants.iter().map_to_vec(GrantJson::new),
        expires_at: found.expires_at,
    };
    output::print(auth.output, &json, |json| {
        let (identity, expires) = (json.identity.clone(), date(json.expires_at));
        let row = vec![identity, json.roles.join(", "), joined(&json.grants), expires];
        output::table(&["IDENTITY", "ROLES", "GRANTS", "EXPIRES"], vec![row])
    })
}

#[derive(Debug, Serialize)]
struct PermissionJson {
    allowed: bool,
    /// The role and its grant that decide.
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    grant: Option<GrantJson>,
}

async fn can(arguments: CanArguments, mut auth: Auth) -> Result<(), Failure> {
    let CanArguments { identity, action, key, encoding } = arguments;
    let key = encoding.bytes(key)?;
    let request = CheckPermissionRequest {
        identity: identity.clone(),
        action: action.to_string(),
        key: key.clone(),
    };
    let found = read(auth.client.check_permission(request).await)?;
    let json = PermissionJson {
        allowed: found.allowed,
        role: found.allowed.then_some(found.role),
        grant: found.grant.as_ref().map(GrantJson::new),
    };
    if json.allowed || auth.output == OutputFormat::Json {
        output::print(auth.output, &json, |json| {
            let role = json.role.as_deref().unwrap_or_default();
            let grant = json.grant.as_ref().map(GrantJson::text).unwrap_or_default();
            format!("allowed by the role {role} ({grant})")
        })?;
    }
    if json.allowed {
        return Ok(());
    }
    let key = output::escape(&key);
    Err(Failure::not_met(format!("{identity} has no permission to {action} {key}")))
}
