//! `auth role`: changing and listing roles.

use super::grants::{GrantJson, joined, to_wire};
use super::{Auth, read, written};
use crate::support::exit::Failure;
use crate::support::output;
use rangedb_auth::Grant;
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{DeleteRoleRequest, ListRolesRequest, PutRoleRequest, Role};
use serde::Serialize;

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a role
    Create {
        name: String,
        #[command(flatten)]
        grants: Grants,
    },
    /// Replace all grants of a role
    Set {
        name: String,
        #[command(flatten)]
        grants: Grants,
    },
    /// Delete a role that no user and no API key has
    Delete { name: String },
    /// List all roles; admin, writer and reader are built in
    List,
}

#[derive(Debug, clap::Args)]
pub struct Grants {
    /// Action on all keys with a prefix, for example write:/orders/; can be repeated. The actions are read, write
    /// (includes read) and admin (includes both); read-all, write-all and admin-all apply to all keys
    #[arg(long = "grant", value_name = "ACTION:PREFIX", required = true)]
    grants: Vec<Grant>,
}

#[derive(Debug, Serialize)]
struct RoleJson {
    name: String,
    grants: Vec<GrantJson>,
    built_in: bool,
}

impl RoleJson {
    fn new(role: &Role) -> Self {
        let grants = role.grants.iter().map_to_vec(GrantJson::new);
        Self { name: role.name.clone(), grants, built_in: role.built_in }
    }

    fn row(&self) -> Vec<String> {
        let built_in = if self.built_in { "yes" } else { "no" };
        vec![self.name.clone(), joined(&self.grants), built_in.to_owned()]
    }
}

fn table(roles: &[RoleJson]) -> String {
    output::table(&["ROLE", "GRANTS", "BUILT IN"], roles.iter().map_to_vec(RoleJson::row))
}

pub async fn run(command: Command, mut auth: Auth) -> Result<(), Failure> {
    let (name, Grants { grants }, create) = match command {
        Command::Create { name, grants } => (name, grants, true),
        Command::Set { name, grants } => (name, grants, false),
        Command::Delete { name } => {
            return written(auth.client.delete_role(DeleteRoleRequest { name }).await).map(drop);
        }
        Command::List => {
            let roles = read(auth.client.list_roles(ListRolesRequest {}).await)?.roles;
            let roles = roles.iter().map_to_vec(RoleJson::new);
            return output::print(auth.output, &roles, |roles| table(roles));
        }
    };
    let grants = grants.into_iter().map_to_vec(to_wire);
    let request = PutRoleRequest { name, grants, create };
    let role = RoleJson::new(&written(auth.client.put_role(request).await)?);
    output::print(auth.output, &role, |role| table(std::slice::from_ref(role)))
}
