//! Checks what only folders from feature level 2 on have: an index, a counter, etcd stores and a link.

use super::archive::{EtcdStore, Expected, Index};
use super::contents::record;
use super::database::Database;
use super::processes::{CLI, LIMIT, cli, words};
use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use rangedb_client::Client;
use rangedb_proto::v1::ListEtcdStoresRequest;
use rangedb_tests::{child, http, wait};
use serde_json::{Value, json};

/// Compares the answers of the index and of the etcd port.
pub async fn check_reads(database: &Database, expected: &Expected) -> Result<()> {
    if let Some(index) = &expected.index {
        assert_eq!(red_keys(&database.client, index).await?, index.red_keys);
    }
    if let Some(store) = &expected.etcd {
        let all = json!({ "key": "AA==", "range_end": "AA==" });
        assert_eq!(etcd(database, store, "kv/range", &all).await?["kvs"], store.kvs);
        if store.root_password.is_some() {
            let refused = post(database, "kv/range", &[], &all).await.err();
            let refused = refused.context("the store serves a client without a login")?;
            ensure!(refused.to_string().contains("user name is empty"), "{refused}");
        }
    }
    if let Some(prefix) = &expected.closed_store {
        let listed = database.client.admin().list_etcd_stores(ListEtcdStoresRequest {}).await?;
        let stores = listed.into_inner().stores;
        let store = stores.iter().find(|store| store.prefix == prefix.as_bytes());
        ensure!(store.is_some_and(|it| it.requires_login && it.awaits_users), "{stores:?}");
    }
    Ok(())
}

/// The index, the counter and the store continue from their stored state. Adds the writes to `expected`.
pub async fn check_writes(database: &Database, expected: &mut Expected) -> Result<()> {
    let client = &database.client;
    if let Some(index) = &mut expected.index {
        let key = format!("{}new-{}", index.prefix, index.red_keys.len());
        let row = r#"{"colour": "red"}"#;
        client.put(key.clone(), row).await?;
        index.red_keys.push(key.clone());
        assert_eq!(red_keys(client, index).await?, index.red_keys);
        record(client, expected, &key, row).await?;
    }
    if let Some(counter) = &mut expected.counter {
        counter.sum += 10;
        let (key, sum) = (counter.key.clone(), counter.sum);
        assert_eq!(client.increment(key.clone(), 10).await?, sum);
        record(client, expected, &key, &sum.to_string()).await?;
    }
    if let Some(store) = &mut expected.etcd {
        let (old, number) = (&store.kvs[0], |it: &Value| it.as_str()?.parse::<u64>().ok());
        etcd(database, store, "kv/put", &json!({ "key": old["key"], "value": "bmV3" })).await?;
        let new = etcd(database, store, "kv/range", &json!({ "key": old["key"] })).await?["kvs"][0]
            .take();
        assert_eq!(new["create_revision"], old["create_revision"]);
        assert!(number(&new["mod_revision"]) > number(&old["mod_revision"]), "{new}");
        assert!(number(&new["version"]) > number(&old["version"]), "{new}");
        store.kvs[0] = new;
    }
    Ok(())
}

/// The link has its position, and its keys are read-only. Its source is gone.
pub async fn check_link(database: &Database, expected: &Expected) -> Result<()> {
    let Some(link) = &expected.link else { return Ok(()) };
    let admin = ["--endpoints", &database.address, "--output", "json", "admin", "replication"];
    // The exit code depends on how long the source has been gone.
    let status = words(&[&admin[..], &["status"]].concat());
    let status = child::run(CLI, &status, LIMIT).await?;
    let status: Value = serde_json::from_str(&status.stdout).context(status.stderr)?;
    let found = &status["links"][0];
    ensure!(found["name"] == *link.name && found["prefix"] == *link.prefix, "{status:#}");
    let position: u64 = found["source_version"].as_str().context("a position")?.parse()?;
    ensure!(position >= link.source_version, "{status:#}");
    ensure!(status["exports"][0]["name"] == *link.export, "{status:#}");

    let refused = database.client.put(format!("{}own", link.prefix), "refused").await;
    ensure!(refused.as_ref().is_err_and(rangedb_client::Error::is_read_only), "{refused:?}");
    Ok(())
}

/// The keys of the link take writes once it is promoted.
pub async fn promote_link(database: &Database, expected: &Expected) -> Result<()> {
    let Some(link) = &expected.link else { return Ok(()) };
    let promote = ["admin", "replication", "promote", &link.name, "--yes", "--timeout", "60s"];
    cli(&[&["--endpoints", &database.address], &promote[..]].concat()).await?;
    let key = format!("{}own", link.prefix);
    let write = async || Ok(database.client.put(key.clone(), "accepted").await?);
    wait::until("the promoted prefix takes writes", LIMIT, write).await.map(drop)
}

/// Waits until the query uses the index.
async fn red_keys(client: &Client, index: &Index) -> Result<Vec<String>> {
    let sql = format!(r#"SELECT _key FROM "{}" WHERE colour = 'red' ORDER BY _key"#, index.prefix);
    wait::until("the query uses the index", LIMIT, async || {
        let (mut rows, mut keys) = (client.query(sql.as_str()).await?, Vec::new());
        while let Some(row) = rows.try_next().await? {
            keys.push(row.get::<String>("_key")?);
        }
        let statistics = rows.statistics().context("the rows have ended")?;
        ensure!(statistics.indexes == [index.name.clone()], "{statistics:?}");
        Ok(keys)
    })
    .await
}

/// Calls the etcd port, as `root` if the store has users.
async fn etcd(
    database: &Database,
    store: &EtcdStore,
    path: &str,
    request: &Value,
) -> Result<Value> {
    wait::until("the etcd port answers", LIMIT, async || {
        let Some(password) = &store.root_password else {
            return post(database, path, &[], request).await;
        };
        let login = json!({ "name": "root", "password": password });
        let login = post(database, "auth/authenticate", &[], &login).await?;
        let token = login["token"].as_str().context("a token")?;
        post(database, path, &[("Authorization", token)], request).await
    })
    .await
}

async fn post(
    database: &Database,
    path: &str,
    headers: &[(&str, &str)],
    request: &Value,
) -> Result<Value> {
    let address = database.processes.etcd.as_ref().context("there is an etcd port")?;
    let (line, body) = (format!("POST /v3/{path}"), request.to_string());
    let response = http::send(address, &line, headers, body.as_bytes()).await?;
    ensure!(response.status == 200, "{}", String::from_utf8_lossy(&response.body));
    response.json()
}
