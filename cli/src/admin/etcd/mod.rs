//! `admin etcd`: creating, importing, listing and removing the stores of the etcd API.

mod import;
mod snapshot;
mod source;
mod target;

use super::{Admin, read, written};
use crate::support::confirm::Confirmation;
use crate::support::exit::Failure;
use crate::support::options::timeout;
use crate::support::output::{BytesJson, escape, milliseconds};
use crate::support::{confirm, output};
use bytes::Bytes;
use rangedb_cli_formats::MapToVec as _;
use rangedb_client::RangeQuery;
use rangedb_etcd::Keys;
use rangedb_etcd::stores::CLOSED_ADVICE;
use rangedb_proto::v1::{
    CreateEtcdStoreRequest, EtcdStore, ListEtcdStoresRequest, RemoveEtcdStoreRequest,
};
use rangedb_service::Period;
use serde::Serialize;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

/// Creating or removing an etcd store takes some twenty round trips.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a store on an empty prefix, change the retention of one, or open a closed one
    Create {
        /// Prefix of its keys, which gateways name with --etcd-store
        #[arg(value_name = "PREFIX", allow_negative_numbers = true)]
        prefix: OsString,
        #[command(flatten)]
        options: StoreOptions,
    },
    /// List all stores, with their sizes and the gateways that serve them
    List,
    /// Remove a store, and delete all its keys
    Remove {
        #[arg(value_name = "PREFIX", allow_negative_numbers = true)]
        prefix: OsString,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Copy the keys of a snapshot file or a running etcd with their revisions; for an etcd, run it again to catch up, and
    /// with --finish to create the store
    Import(Box<import::Arguments>),
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct StoreOptions {
    /// How long old revisions stay readable, at most 30d [default: 15m]
    #[arg(long, value_name = "TIME", value_parser = timeout)]
    retention: Option<Duration>,
    /// Require no login, although the keys or the prefix are those of an etcd or a store that did
    #[arg(long)]
    open: bool,
}

impl StoreOptions {
    fn to_request(self, prefix: Bytes) -> CreateEtcdStoreRequest {
        // At least 1, because 0 means the default.
        let retention_ms = self.retention.map_or(0, |time| milliseconds(time).max(1));
        CreateEtcdStoreRequest { prefix, retention_ms, open: self.open, ..Default::default() }
    }
}

#[derive(Debug, Serialize)]
struct StoreJson {
    #[serde(flatten)]
    prefix: BytesJson,
    retention_ms: u64,
    size_bytes: u64,
    requires_login: bool,
    /// It requires a login, and has not got its own users yet.
    closed: bool,
    /// The etcd ports of the connected gateways.
    urls: Vec<String>,
}

impl StoreJson {
    fn new(store: &EtcdStore) -> Self {
        let prefix = BytesJson("prefix", store.prefix.clone());
        let urls = store.gateways.iter().map_to_vec(|gateway| gateway.url.clone());
        let EtcdStore { retention_ms, size_bytes, requires_login, awaits_users: closed, .. } =
            *store;
        Self { prefix, retention_ms, size_bytes, requires_login, closed, urls }
    }
}

pub async fn run(command: Command, mut admin: Admin) -> Result<(), Failure> {
    match command {
        Command::Create { prefix, options } => {
            let store = create(&mut admin, options.to_request(prefix.into_vec().into())).await?;
            output::print(admin.output, &StoreJson::new(&store), |it| {
                table(std::slice::from_ref(it))
            })
        }
        Command::List => {
            let json = list(&mut admin).await?.iter().map_to_vec(StoreJson::new);
            output::print(admin.output, &json, |all| table(all))
        }
        Command::Remove { prefix, confirmation } => {
            let prefix = Bytes::from(prefix.into_vec());
            if confirmation.is_needed() {
                confirm_removal(&mut admin, &prefix).await?;
            }
            let request = admin.slow_request(RemoveEtcdStoreRequest { prefix }, STORE_TIMEOUT);
            written(admin.client.remove_etcd_store(request).await)?;
            Ok(())
        }
        Command::Import(arguments) => Box::pin(import::run(*arguments, admin)).await,
    }
}

async fn list(admin: &mut Admin) -> Result<Vec<EtcdStore>, Failure> {
    Ok(read(admin.client.list_etcd_stores(ListEtcdStoresRequest {}).await)?.stores)
}

/// Warns if the store is closed.
async fn create(admin: &mut Admin, request: CreateEtcdStoreRequest) -> Result<EtcdStore, Failure> {
    let request = admin.slow_request(request, STORE_TIMEOUT);
    let store = written(admin.client.create_etcd_store(request).await)?;
    if store.awaits_users {
        eprintln!(
            "rangedb-cli: warning: the etcd store `{}` {CLOSED_ADVICE}",
            escape(&store.prefix)
        );
    }
    Ok(store)
}

/// Asks if the store exists and has keys.
async fn confirm_removal(admin: &mut Admin, prefix: &Bytes) -> Result<(), Failure> {
    if !list(admin).await?.iter().any(|store| store.prefix == *prefix) {
        return Ok(());
    }
    let span = Keys::new(prefix.clone()).all_keys();
    let query = RangeQuery::between(span.start, span.end);
    let Some(keys) = confirm::counted_keys(&admin.database, query).await else { return Ok(()) };
    let question = format!("Remove the etcd store `{}`, and delete {keys}?", escape(prefix));
    confirm::ask(&admin.options, &question).await
}

fn table(stores: &[StoreJson]) -> String {
    let row = |store: &StoreJson| {
        let urls = store.urls.iter().map_to_vec(|url| escape(url.as_bytes()));
        let login = match (store.closed, store.requires_login) {
            (true, _) => "closed",
            (false, true) => "required",
            (false, false) => "-",
        };
        vec![
            store.prefix.to_string(),
            Period(Duration::from_millis(store.retention_ms)).to_string(),
            indicatif::BinaryBytes(store.size_bytes).to_string(),
            if urls.is_empty() { "-".to_owned() } else { urls.join(",") },
            login.to_owned(),
        ]
    };
    output::table(
        &["PREFIX", "RETENTION", "SIZE", "SERVED AT", "LOGIN"],
        stores.iter().map_to_vec(row),
    )
}
