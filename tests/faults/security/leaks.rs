//! Secrets must not leave the cluster: not through metadata, not as keys, not in metrics and logs.
//!
//! [`ProcessCluster::finish`] searches all logs for the secrets that a test has used.

use super::users::ensure_denied;
use anyhow::{Context as _, Result, ensure};
use rangedb_auth::{API_KEY_PREFIX, ApiKey};
use rangedb_client::proto::{
    GetMetaRequest, GetRequest, ListApiKeysRequest, ListMetaRequest, ListRolesRequest,
    ListUsersRequest, PutRequest, RangeRequest, WatchMetaRequest,
};
use rangedb_tests::ProcessCluster;
use rangedb_tests::secured::{ADMIN, Caller};
use std::time::Duration;
use tokio::time::timeout;

/// Where placement stores the records of access control.
const RECORDS: &str = "_/auth/";
/// Time for the event of a change to arrive.
const EVENTS: Duration = Duration::from_millis(500);
/// Words in records that contain secrets or hashes.
const TRACES: [&str; 4] = ["$argon2", "password_hash", "secret_hash", "\"secret\""];

fn ensure_clean(what: &str, text: &str) -> Result<()> {
    let found = TRACES.iter().find(|trace| text.contains(*trace));
    ensure!(found.is_none(), "{what} contains {found:?}: {text}");
    Ok(())
}

/// Looks for the records of access control in everything that an administrator can read. No secret or hash may be
/// found.
pub async fn records(cluster: &ProcessCluster) -> Result<()> {
    let admin = cluster.caller(0).await?;
    metadata(&admin).await?;
    let mut rpc = admin.auth();
    let users = rpc.list_users(admin.request(ListUsersRequest {})).await?.into_inner();
    ensure!(users.users.iter().any(|user| user.name == ADMIN), "{users:?}");
    let keys = rpc.list_api_keys(admin.request(ListApiKeysRequest {})).await?.into_inner();
    let roles = rpc.list_roles(admin.request(ListRolesRequest {})).await?.into_inner();
    let text = format!("{users:?} {keys:?} {roles:?}");
    ensure_clean("a list", &text)?;
    ensure!(!text.contains(API_KEY_PREFIX), "a list has complete API keys: {text}");
    cluster.secured()?.secrets.check("a list", &text)?;

    let mut rpc = admin.key_value();
    for key in ["_/auth/users/admin", "_/auth/signing_keys/1", "_/anything"] {
        let get = GetRequest { key: key.into(), context: None };
        ensure_denied(&format!("Get {key}"), rpc.get(admin.request(get)).await)?;
        let put = PutRequest { key: key.into(), ..PutRequest::default() };
        ensure_denied(&format!("Put {key}"), rpc.put(admin.request(put)).await)?;
        let (https, address) = (cluster.secured()?.https()?, &cluster.gateways[0].http);
        for method in ["GET", "PUT", "DELETE"] {
            let request = format!("{method} /keys/{key}");
            let response = admin.http(&https, address, &request, "").await?;
            ensure!(response.status == 403, "{request}: {response:?}");
        }
    }
    let all = admin.request(RangeRequest::default());
    let mut pages = rpc.range(all).await?.into_inner();
    while let Some(page) = pages.message().await? {
        let system = page.entries.iter().find(|entry| entry.key.starts_with(b"_/"));
        ensure!(system.is_none(), "a range read has a system key: {system:?}");
    }
    Ok(())
}

async fn metadata(admin: &Caller) -> Result<()> {
    let mut rpc = admin.admin();
    for key in ["users/admin", "api_keys/", "signing_keys/", ""] {
        let get = GetMetaRequest { key: format!("{RECORDS}{key}") };
        if let Ok(found) = rpc.get_meta(admin.request(get)).await {
            let found = found.into_inner();
            ensure!(found.value.is_empty(), "GetMeta shows {found:?}");
        }
    }
    for prefix in ["", "_/", "_/a", RECORDS, "_/auth/signing_keys/"] {
        let mut list = ListMetaRequest { prefix: prefix.to_owned(), ..ListMetaRequest::default() };
        loop {
            let Ok(page) = rpc.list_meta(admin.request(list.clone())).await else { break };
            let page = page.into_inner();
            let shown =
                page.entries.iter().find(|it| it.key.starts_with(RECORDS) && !it.value.is_empty());
            ensure!(shown.is_none(), "ListMeta of `{prefix}` shows {shown:?}");
            match page.entries.last().filter(|_| page.more) {
                Some(last) => list.after.clone_from(&last.key),
                None => break,
            }
        }
    }
    // From the first revision on, if it is still there, and from now on.
    for (prefix, from_revision) in [("_/", 1), ("_/", 0), (RECORDS, 1), (RECORDS, 0)] {
        let watch = WatchMetaRequest { prefix: prefix.to_owned(), from_revision };
        let Ok(events) = rpc.watch_meta(admin.request(watch)).await else { continue };
        let mut events = events.into_inner();
        admin.create_api_key(&["reader"]).await?;
        while let Ok(Ok(Some(event))) = timeout(EVENTS, events.message()).await {
            let entry = event.entry.context("an entry")?;
            let is_secret = entry.key.starts_with(RECORDS) && !entry.value.is_empty();
            ensure!(!is_secret, "WatchMeta of `{prefix}` shows {entry:?}");
        }
    }
    Ok(())
}

/// Searches the metrics of all processes for the secrets that the tests have used, and for their hashes.
pub async fn metrics(cluster: &ProcessCluster) -> Result<()> {
    let secured = cluster.secured()?;
    let hash = ApiKey::parse(&secured.admin_key()).context("an API key")?.hash();
    let servers = cluster.placement.iter().chain(&cluster.nodes).chain(&cluster.gateways);
    for server in servers {
        let page = server.http_client.send(&server.http, "GET /metrics", &[], b"").await?;
        let (what, text) =
            (format!("the metrics of {}", server.name()), String::from_utf8(page.body)?);
        ensure!(text.contains("rangedb_"), "{what} are empty");
        secured.secrets.check(&what, &text)?;
        ensure!(!text.contains(&hash), "{what} contain the hash of an API key");
        ensure_clean(&what, &text)?;
    }
    Ok(())
}
