//! `auth api-key`: creating, deleting and listing API keys. Invariant: a new key is the only thing on stdout, so
//! that a script can assign it to a variable.

use super::users::limit_text;
use super::{Auth, read, written};
use crate::support::clock::date;
use crate::support::exit::Failure;
use crate::support::options::timeout;
use crate::support::output::{self, OutputFormat};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{
    ApiKey, CreateApiKeyRequest, CreateApiKeyResponse, DeleteApiKeyRequest, ListApiKeysRequest,
};
use serde::Serialize;
use std::time::Duration;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create an API key and print it; it cannot be shown again
    Create {
        /// Role of the key; can be repeated
        #[arg(long = "role", value_name = "ROLE", required = true)]
        roles: Vec<String>,
        /// Time until the key expires, for example 30d [default: never]
        #[arg(long, value_name = "TIME", value_parser = timeout)]
        expires: Option<Duration>,
        /// What the key is for
        #[arg(long, default_value = "")]
        description: String,
        /// Units a second at each gateway, as for users [default: no limit]
        #[arg(long, value_name = "UNITS", default_value = "0", hide_default_value = true)]
        rate_limit: u32,
    },
    /// Delete an API key; it becomes invalid at once
    Delete { id: String },
    /// List all API keys, without their secrets
    List,
}

#[derive(Debug, Serialize)]
struct ApiKeyJson {
    id: String,
    roles: Vec<String>,
    description: String,
    /// Unix time in seconds.
    created_at: u64,
    /// Unix time in seconds; 0 means never.
    expires_at: u64,
    rate_limit: u32,
}

impl ApiKeyJson {
    fn new(key: ApiKey) -> Self {
        let ApiKey { id, roles, description, created_at, expires_at, rate_limit } = key;
        Self { id, roles, description, created_at, expires_at, rate_limit }
    }

    fn row(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.roles.join(", "),
            date(self.created_at),
            date(self.expires_at),
            limit_text(self.rate_limit),
            self.description.clone(),
        ]
    }
}

/// A new key, with its secret.
#[derive(Serialize)]
struct CreatedJson {
    key: String,
    #[serde(flatten)]
    about: ApiKeyJson,
}

pub async fn run(command: Command, mut auth: Auth) -> Result<(), Failure> {
    match command {
        Command::Create { roles, expires, description, rate_limit } => {
            let lifetime_seconds = expires.map_or(0, |time| time.as_secs().max(1));
            let request = CreateApiKeyRequest { roles, description, lifetime_seconds, rate_limit };
            print_created(auth.output, written(auth.client.create_api_key(request).await)?)
        }
        Command::Delete { id } => {
            written(auth.client.delete_api_key(DeleteApiKeyRequest { id }).await).map(drop)
        }
        Command::List => {
            let keys = read(auth.client.list_api_keys(ListApiKeysRequest {}).await)?.keys;
            let keys = keys.into_iter().map_to_vec(ApiKeyJson::new);
            output::print(auth.output, &keys, |keys| {
                let head = ["ID", "ROLES", "CREATED", "EXPIRES", "RATE LIMIT", "DESCRIPTION"];
                output::table(&head, keys.iter().map_to_vec(ApiKeyJson::row))
            })
        }
    }
}

fn print_created(format: OutputFormat, created: CreateApiKeyResponse) -> Result<(), Failure> {
    let about = ApiKeyJson::new(created.key.unwrap_or_default());
    let (id, expires) = (&about.id, date(about.expires_at));
    eprintln!("rangedb-cli: API key {id} (expires: {expires}); keep it, it is not shown again");
    let json = CreatedJson { key: created.secret, about };
    output::print(format, &json, |json| json.key.clone())
}
