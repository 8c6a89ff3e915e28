//! `admin indexes`: creating, listing and dropping secondary indexes, and waiting for their builds.

use super::shared::wait::{self, Wait};
use super::{Admin, read, written};
use crate::support::confirm::Confirmation;
use crate::support::exit::Failure;
use crate::support::output::BytesJson;
use crate::support::{confirm, output};
use indicatif::HumanCount;
use rangedb_cli_formats::MapToVec as _;
use rangedb_proto::v1::{CreateIndexRequest, DropIndexRequest, IndexStatus, ListIndexesRequest};
use serde::Serialize;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

/// Default maximum wait for the next replica to end its build.
const BUILD_LIMIT: Duration = Duration::from_secs(3_600);
const NOT_UNIQUE: &str = "indexes cannot be unique, because each range indexes only its own keys. To keep a field unique, write a second key that is named after its value, such as `emails/ada@example.org`, in the same transaction or conditional write as the record, and only if that key is absent; docs/develop/queries.md has an example";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Index fields of the JSON values of all keys with a prefix; the cluster builds it while it serves
    Create {
        /// Letters, digits, `_`, `-` and `.`
        name: String,
        /// The keys to index
        #[arg(long, value_name = "PREFIX", allow_negative_numbers = true)]
        prefix: OsString,
        /// A field such as `customer.id`; up to four, first those that queries compare by `=`
        #[arg(long = "field", value_name = "FIELD", required = true)]
        fields: Vec<String>,
        /// Return when the replicas on all nodes that are up have built it; --timeout limits the wait [default: 1h without progress]
        #[arg(long)]
        wait: bool,
        /// Refused, with what to do instead
        #[arg(long, hide = true)]
        unique: bool,
    },
    /// List all indexes and how far they are built
    List,
    /// Remove an index and free its space; the keys stay
    Drop {
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, Serialize)]
struct IndexJson {
    name: String,
    #[serde(flatten)]
    prefix: BytesJson,
    fields: Vec<String>,
    /// `building` or `ready`.
    state: &'static str,
    replicas: u64,
    ready_replicas: u64,
    down_replicas: u64,
    /// Of all replicas together.
    entries: u64,
    problems: Vec<String>,
}

impl IndexJson {
    fn new(status: &IndexStatus) -> Self {
        let index = status.index.clone().unwrap_or_default();
        Self {
            name: index.name,
            prefix: BytesJson("prefix", index.prefix),
            fields: index.fields,
            state: if status.ready { "ready" } else { "building" },
            replicas: status.replicas,
            ready_replicas: status.ready_replicas,
            down_replicas: status.down_replicas,
            entries: status.entries,
            problems: status.problems.clone(),
        }
    }

    /// How many replicas are ready.
    fn readiness(&self) -> String {
        let ready = format!("{}/{}", self.ready_replicas, self.replicas);
        match self.down_replicas {
            0 => ready,
            down => format!("{ready} ({down} down)"),
        }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    match command {
        Command::Create { unique: true, .. } => Err(Failure::usage(NOT_UNIQUE)),
        Command::Create { name, prefix, fields, wait, unique: false } => {
            let prefix = prefix.into_vec().into();
            let request = CreateIndexRequest { name: name.clone(), prefix, fields };
            let mut status = written(admin.client.create_index(request).await)?;
            if wait && !status.ready {
                status = wait_until_ready(&mut admin, &name).await?;
            }
            output::print(admin.output, &IndexJson::new(&status), |it| {
                table(std::slice::from_ref(it))
            })
        }
        Command::List => {
            let indexes = read(admin.client.list_indexes(ListIndexesRequest {}).await)?.indexes;
            let json = indexes.iter().map_to_vec(IndexJson::new);
            output::print(admin.output, &json, |all| table(all))
        }
        Command::Drop { name, confirmation } => {
            if confirmation.is_needed() && find(&mut admin, &name).await?.is_some() {
                let question = format!("Drop the index `{name}`? Queries that use it will scan.");
                confirm::ask(&admin.options, &question).await?;
            }
            written(admin.client.drop_index(DropIndexRequest { name }).await).map(drop)
        }
    }
}

async fn find(admin: &mut Admin, name: &str) -> Result<Option<IndexStatus>, Failure> {
    let request = wait::poll_request(ListIndexesRequest {});
    let mut indexes = read(admin.client.list_indexes(request).await)?.indexes.into_iter();
    Ok(indexes.find(|status| status.index.as_ref().is_some_and(|index| index.name == name)))
}

async fn wait_until_ready(admin: &mut Admin, name: &str) -> Result<IndexStatus, Failure> {
    let mut wait = Wait::new(admin, BUILD_LIMIT, &format!("building the index {name}"));
    let poll = async |wait: &mut Wait| match find(admin, name).await? {
        Some(status) if status.ready => Ok(Some(status)),
        Some(status) => {
            let built =
                format!("{name}: {} replicas are ready", IndexJson::new(&status).readiness());
            wait.report(&built, [vec![built.clone()], status.problems].concat().join("; "));
            Ok(None)
        }
        None => Err(Failure::not_met(format!("the index `{name}` was dropped"))),
    };
    let unfinished = format!("the index `{name}` is still being built");
    wait.until(&unfinished, "admin indexes list", poll).await
}

fn table(indexes: &[IndexJson]) -> String {
    let row = |index: &IndexJson| {
        vec![
            index.name.clone(),
            index.prefix.to_string(),
            index.fields.join(", "),
            index.state.to_owned(),
            index.readiness(),
            HumanCount(index.entries).to_string(),
        ]
    };
    let head = ["NAME", "PREFIX", "FIELDS", "STATE", "REPLICAS", "ENTRIES"];
    let mut lines = vec![output::table(&head, indexes.iter().map_to_vec(row))];
    for IndexJson { name, problems, .. } in indexes {
        lines.extend(problems.iter().map_to_vec(|problem| format!("{name}: {problem}")));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_proto::v1::Index;

    #[test]
    fn a_table_shows_the_progress_and_why_a_build_waits() {
        let fields = vec!["customer.id".to_owned(), "total".to_owned()];
        let index = Index { name: "i".to_owned(), prefix: "orders/".into(), fields, id: 7 };
        let table = table(&[IndexJson::new(&IndexStatus {
            index: Some(index),
            ready: false,
            replicas: 6,
            ready_replicas: 2,
            down_replicas: 2,
            entries: 1_500,
            problems: vec!["node 2: its disk is full".to_owned()],
        })]);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(
            table.lines().skip(1).map(words).collect::<Vec<_>>(),
            [
                "i orders/ customer.id, total building 2/6 (2 down) 1,500",
                "i: node 2: its disk is full"
            ]
        );
    }
}
