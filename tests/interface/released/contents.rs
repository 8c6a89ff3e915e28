//! Compares what a running database serves with what the released programs acknowledged.

use super::archive::{Expected, Users, Write};
use super::database::Database;
use super::processes::LIMIT;
use super::second_level;
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::{Client, Credentials, Entry, Options, RangeQuery};
use rangedb_host::SystemClock;
use rangedb_proto::v1::auth_client::AuthClient;
use rangedb_proto::v1::{
    GetConfigRequest, GetUpgradeRequest, ListKeyspacesRequest, ListPlacementRequest, LoginRequest,
};
use rangedb_tests::{admin, wait};
use rangedb_types::key::prefix_end;
use rangedb_types::{FeatureLevel, WallClock as _};
use std::iter::once;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};

/// Checks keys, values, versions and metadata. The cluster must be at `level`.
pub async fn compare(database: &Database, expected: &Expected, level: FeatureLevel) -> Result<()> {
    check_keys(&database.client, expected).await?;
    check_metadata(&database.client, expected, level).await?;
    second_level::check_reads(database, expected).await?;
    second_level::check_link(database, expected).await
}

/// Writes on top of all that is stored, and adds these writes to `expected`.
pub async fn write(database: &Database, expected: &mut Expected) -> Result<()> {
    let client = &database.client;
    if let Some(users) = &expected.users {
        let key = write_as_user(database, users).await?;
        record(client, expected, key, "granted").await?;
    }
    second_level::check_writes(database, expected).await?;
    // Transactions that never ended have locked the first four.
    for key in ["a/one", "t/locked", "a/abandoned", "a/last-locked", "m/new"] {
        let version = wait::until("a write", LIMIT, async || Ok(client.put(key, "new").await?));
        let version = version.await?;
        assert_eq!(record(client, expected, key, "new").await?, version.0, "{key}");
    }
    Ok(())
}

/// Adds a write to `expected`, and returns its version, which must be above all earlier ones.
pub async fn record(
    client: &Client,
    expected: &mut Expected,
    key: &str,
    value: &str,
) -> Result<u64> {
    let newest = expected.writes.last().context("there are writes")?.version;
    let read = client.get(key.to_owned()).await?.with_context(|| key.to_owned())?;
    ensure!(read.version.0 > newest && read.value == value.as_bytes(), "{key}: {read:?}");
    let (key, value, version) = (key.to_owned(), Some(value.to_owned()), read.version.0);
    expected.writes.push(Write { key, value, version, ttl_seconds: None });
    Ok(version)
}

/// Checks that every range has this many replicas, and that they are equal.
pub async fn verify_replicas(client: &Client, expected: &Expected, replicas: usize) -> Result<()> {
    check_ranges(client, expected).await?;
    admin::wait_until_replicated(client, replicas).await?;
    assert_eq!(admin::verify_replicas(client).await?, replicas * expected.range_starts.len());
    Ok(())
}

/// All but the records of an etcd store, which are compared through its port.
pub async fn all_entries(client: &Client, expected: &Expected) -> Result<Vec<Entry>> {
    let stores = expected.etcd.iter().map(|store| &store.prefix).chain(&expected.closed_store);
    let mut stores: Vec<&[u8]> = stores.map(String::as_bytes).collect();
    stores.sort_unstable();
    // A read that touches a store with a login is refused.
    let starts = once(Vec::new()).chain(stores.iter().map(|store| prefix_end(store)));
    let ends = stores.iter().map(|store| store.to_vec()).chain([Vec::new()]);
    let mut entries = Vec::new();
    for (start, end) in starts.zip(ends) {
        let gap = RangeQuery::between(start, end);
        let read = async || Ok(client.range(gap.clone()).await?.try_collect::<Vec<_>>().await?);
        entries.extend(wait::until("the keys are read", LIMIT, read).await?);
    }
    Ok(entries)
}

pub async fn check_keys(client: &Client, expected: &Expected) -> Result<()> {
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

async fn check_metadata(client: &Client, expected: &Expected, level: FeatureLevel) -> Result<()> {
    check_settings(client, expected).await?;
    check_ranges(client, expected).await?;
    let levels = client.admin().get_upgrade(GetUpgradeRequest {}).await?.into_inner();
    let (found, level) = ((levels.active_level, levels.target_level), level.get().into());
    assert_eq!(found, (level, level), "only `finalise` raises them");
    let members =
        client.admin().list_placement(ListPlacementRequest {}).await?.into_inner().members;
    let has_seat = |peer: &String| members.iter().any(|member| member.address == *peer);
    ensure!(expected.peers.iter().all(has_seat), "{members:?}");
    Ok(())
}

/// Placement learns of an unapplied merge only from the next leader of its range.
async fn check_ranges(client: &Client, expected: &Expected) -> Result<()> {
    wait::until("placement lists the ranges", LIMIT, async || {
        let starts: Vec<_> = admin::ranges(client).await?.into_iter().map(|it| it.start).collect();
        ensure!(starts == expected.range_starts, "{starts:?}");
        Ok(())
    })
    .await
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

/// Checks the user's password and permissions. Returns the key that was written.
async fn write_as_user(database: &Database, user: &Users) -> Result<&'static str> {
    let (certs, key) = (database.processes.certs.as_ref().context("no TLS")?, "a/of-the-user");
    let authority = Certificate::from_pem(std::fs::read(certs.join("ca.crt"))?);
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
    let credentials = Credentials::default().with_certs_dir(certs)?.with_api_key(&token)?;
    let client = Client::connect_as([&database.address], &credentials, Options::default()).await?;
    client.with_timeout(LIMIT).put(key, "granted").await?;
    let refused = client.get("t/one").await;
    ensure!(matches!(refused, Err(rangedb_client::Error::PermissionDenied { .. })), "{refused:?}");
    Ok(key)
}
