//! Compares what a running database serves with what the released programs acknowledged.

use super::archive::{Expected, Users};
use super::database::{Database, LIMIT};
use super::second_level;
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::{Client, Credentials, Entry, Options, RangeQuery};
use rangedb_host::SystemClock;
use rangedb_proto::v1::auth_client::AuthClient;
use rangedb_proto::v1::{GetConfigRequest, GetUpgradeRequest, ListKeyspacesRequest, LoginRequest};
use rangedb_tests::{admin, wait};
use rangedb_types::WallClock as _;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};

/// Checks keys, values, versions and metadata, then writes, and compares the replicas.
pub async fn check(database: Database, expected: &Expected, replicas: usize) -> Result<()> {
    let client = &database.client;
    admin::wait_until_replicated(client, replicas).await?;
    // Before the intents are resolved, which would hide a difference between them.
    ensure!(admin::verify_replicas(client).await? == replicas * expected.range_starts.len());
    check_keys(client, expected).await?;
    check_metadata(client, expected).await?;
    if let Some(users) = &expected.users {
        check_user(&database, users).await?;
    }
    second_level::check_reads(&database, expected).await?;
    second_level::check_link(&database, expected).await?;
    second_level::check_writes(&database, expected).await?;
    // Transactions that never ended have locked the first four.
    let keys = ["a/one", "t/locked", "a/abandoned", "a/last-locked", "m/new"];
    let newest = expected.writes.last().context("there are writes")?.version;
    for key in keys {
        let version = wait::until("a write", LIMIT, async || Ok(client.put(key, "new").await?));
        let version = version.await?;
        let read = client.get(key).await?.context(key)?;
        assert!(version.0 > newest && read.version == version && read.value == "new", "{key}");
    }
    admin::verify_replicas(client).await?;
    database.finish()
}

/// All but the records of an etcd store, which are compared through its port.
pub async fn all_entries(client: &Client, expected: &Expected) -> Result<Vec<Entry>> {
    let read = async || Ok(client.range(RangeQuery::all()).await?.try_collect().await?);
    let mut entries: Vec<Entry> = wait::until("all keys are read", LIMIT, read).await?;
    for prefix in expected.etcd.iter().map(|store| &store.prefix).chain(&expected.closed_store) {
        entries.retain(|entry| !entry.key.starts_with(prefix.as_bytes()));
    }
    Ok(entries)
}

async fn check_keys(client: &Client, expected: &Expected) -> Result<()> {
    let mut entries = all_entries(client, expected).await?;
    entries.retain(|entry| !expected.undecided.iter().any(|key| entry.key == key.as_bytes()));
    let mut found = Vec::new();
    for Entry { key, value, version, expires_in } in &entries {
        let value = Some(str::from_utf8(value)?);
        found.push((str::from_utf8(key)?, value, version.0, expires_in.is_some()));
    }
    let live = expected.live(u64::MAX, SystemClock::new().now_ms());
    let live = live
        .into_iter()
        .map(|(key, it)| (key, it.value.as_deref(), it.version, it.ttl_seconds.is_some()));
    assert_eq!(found, live.collect::<Vec<_>>());
    Ok(())
}

async fn check_metadata(client: &Client, expected: &Expected) -> Result<()> {
    check_settings(client, expected).await?;
    let starts: Vec<_> = admin::ranges(client).await?.into_iter().map(|it| it.start).collect();
    assert_eq!(starts, expected.range_starts);
    let levels = client.admin().get_upgrade(GetUpgradeRequest {}).await?.into_inner();
    let (found, level) = ((levels.active_level, levels.target_level), expected.level.get().into());
    assert_eq!(found, (level, level), "only `finalise` raises them");
    Ok(())
}

/// Checks the runtime settings and the key spaces.
pub async fn check_settings(client: &Client, expected: &Expected) -> Result<()> {
    for (name, value) in &expected.settings {
        let setting = client.admin().get_config(GetConfigRequest { name: name.clone() }).await?;
        assert_eq!(&setting.into_inner().value, value, "{name}");
    }
    let listed = client.admin().list_keyspaces(ListKeyspacesRequest {}).await?.into_inner();
    let found = listed.keyspaces.into_iter().filter_map(|status| status.keyspace);
    let found: Vec<_> = found.map(|it| (it.prefix.to_vec(), it.bytes_max)).collect();
    let wanted = expected.keyspace.iter().map(|it| (it.prefix.clone().into_bytes(), it.bytes_max));
    assert_eq!(found, wanted.collect::<Vec<_>>());
    Ok(())
}

async fn check_user(database: &Database, user: &Users) -> Result<()> {
    let authority = Certificate::from_pem(std::fs::read(database.certs.join("ca.crt"))?);
    let endpoint = Endpoint::from_shared(format!("https://{}", database.address))?;
    let endpoint = endpoint.tls_config(ClientTlsConfig::new().ca_certificate(authority))?;
    let mut auth = AuthClient::new(endpoint.connect().await?);
    let login = |password: &str| LoginRequest {
        username: user.name.clone(),
        password: password.to_owned(),
        ..LoginRequest::default()
    };
    let token = auth.login(login(&user.password)).await?.into_inner().token;
    ensure!(auth.login(login("another password")).await.is_err());
    let credentials =
        Credentials::default().with_certs_dir(&database.certs)?.with_api_key(&token)?;
    let client = Client::connect_as([&database.address], &credentials, Options::default()).await?;
    client.with_timeout(LIMIT).put("a/of-the-user", "granted").await?;
    let refused = client.get("t/one").await;
    ensure!(matches!(refused, Err(rangedb_client::Error::PermissionDenied { .. })), "{refused:?}");
    Ok(())
}
