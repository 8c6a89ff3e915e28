//! `auth user`: changing and listing users.

use super::{Auth, read, written};
use crate::support::exit::Failure;
use crate::support::{output, password};
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{
    DeleteUserRequest, ListUsersRequest, PutUserRequest, RevokeTokensRequest, User, WhoAmIRequest,
};
use serde::Serialize;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a user; the password is read from stdin, or asked for
    Create {
        name: String,
        /// Role of the user; can be repeated
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Units a second at each gateway: one for a read and each 4 KiB, three times as many for a write
        /// [default: no limit]
        #[arg(long, value_name = "UNITS")]
        rate_limit: Option<u32>,
        /// The user has no password and can only use a client certificate
        #[arg(long)]
        no_password: bool,
    },
    /// Change a user; what is not given stays as it is
    Set {
        name: String,
        /// New role instead of all present ones; can be repeated
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Remove all roles
        #[arg(long, conflicts_with = "roles")]
        no_roles: bool,
        /// Units a second at each gateway; 0 means no limit
        #[arg(long, value_name = "UNITS")]
        rate_limit: Option<u32>,
        /// Read a new password from stdin, or ask for it; this ends all logins of the user
        #[arg(long)]
        password: bool,
    },
    /// Change your own password: the present one is read first, then the new one
    Password,
    /// Delete a user; its logins end at once
    Delete { name: String },
    /// List all users
    List,
    /// End all logins of a user
    Revoke { name: String },
}

#[derive(Debug, Serialize)]
struct UserJson {
    name: String,
    roles: Vec<String>,
    /// Units a second; 0 means no limit.
    rate_limit: u32,
    has_password: bool,
}

impl UserJson {
    fn new(user: User) -> Self {
        let User { name, roles, rate_limit, has_password } = user;
        Self { name, roles, rate_limit, has_password }
    }

    fn row(&self) -> Vec<String> {
        let password = if self.has_password { "yes" } else { "no" };
        vec![
            self.name.clone(),
            self.roles.join(", "),
            limit_text(self.rate_limit),
            password.to_owned(),
        ]
    }
}

/// A rate limit as text.
pub fn limit_text(units: u32) -> String {
    if units == 0 { "none".to_owned() } else { units.to_string() }
}

fn table(users: &[UserJson]) -> String {
    output::table(
        &["USER", "ROLES", "RATE LIMIT", "PASSWORD"],
        users.iter().map_to_vec(UserJson::row),
    )
}

pub async fn run(command: Command, mut auth: Auth) -> Result<(), Failure> {
    let request = match command {
        Command::Create { name, roles, rate_limit, no_password } => {
            let password =
                if no_password { String::new() } else { password::read_new(&name).await? };
            let create = PutUserRequest { name, password, roles, rate_limit, ..Default::default() };
            PutUserRequest { set_roles: true, create: true, ..create }
        }
        Command::Set { name, roles, no_roles, rate_limit, password } => {
            let set_roles = no_roles || !roles.is_empty();
            if !set_roles && !password && rate_limit.is_none() {
                let message = "give --role, --no-roles, --rate-limit or --password";
                return Err(Failure::usage(message));
            }
            let password = if password { password::read_new(&name).await? } else { String::new() };
            let set = PutUserRequest { name, password, roles, rate_limit, ..Default::default() };
            PutUserRequest { set_roles, ..set }
        }
        Command::Password => {
            let identity = read(auth.client.who_am_i(WhoAmIRequest {}).await)?.identity;
            let Some(name) = identity.strip_prefix("user:").map(str::to_owned) else {
                return Err(Failure::usage(format!(
                    "{identity} has no password; log in as a user"
                )));
            };
            let current_password = password::read(&name).await?;
            let password = password::read_new(&name).await?;
            PutUserRequest { name, password, current_password, ..Default::default() }
        }
        Command::Delete { name } => {
            return written(auth.client.delete_user(DeleteUserRequest { name }).await).map(drop);
        }
        Command::Revoke { name } => {
            let request = RevokeTokensRequest { username: name };
            return written(auth.client.revoke_tokens(request).await).map(drop);
        }
        Command::List => {
            let users = read(auth.client.list_users(ListUsersRequest {}).await)?.users;
            let users = users.into_iter().map_to_vec(UserJson::new);
            return output::print(auth.output, &users, |users| table(users));
        }
    };
    let user = UserJson::new(written(auth.client.put_user(request).await)?);
    output::print(auth.output, &user, |user| table(std::slice::from_ref(user)))
}
