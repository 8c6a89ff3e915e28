//! Range reads with a delimiter, in ranges whose bounds lie inside directories.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::{Client, Entry, Error, RangeQuery, TransactionOptions, Version};
use rangedb_tests::{InProcessCluster, http};

/// The first range of `fs/b/` has none of its keys, and all keys of `fs/d/` are deleted.
const SPLITS: [&str; 6] = ["fs/a/2", "fs/a/3", "fs/b/", "fs/b/1", "fs/d/2", "fs/e/9"];
const KEYS: &str =
    "fs fs/ fs/a fs/a/1 fs/a/2 fs/a/3/x fs/a0 fs/b/2 fs/c/ fs/d/1 fs/d/2 fs/e/1 fs0/a";
const LISTED: [&str; 7] = ["fs/", "fs/a", "fs/a/", "fs/a0", "fs/b/", "fs/c/", "fs/e/"];

fn directory() -> RangeQuery {
    RangeQuery::directory("fs/", "/")
}

async fn read(client: &Client, query: RangeQuery) -> Result<Vec<Entry>> {
    Ok(client.range(query).await?.try_collect().await?)
}

fn keys(entries: &[Entry]) -> Vec<String> {
    entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned()).collect()
}

/// Reads after each entry, and after keys inside directories.
async fn check_pages(client: &Client, reverse: bool, limit: u32) -> Result<()> {
    for after in [&["", "fs/a/1", "fs/d/1"][..], &LISTED[..]].concat() {
        let query = directory().after(after).limit(limit);
        let found = read(client, if reverse { query.reverse() } else { query }).await?;
        // In reverse, a directory counts only with its keys below `after`, and `fs/a/1` is the first one of its directory.
        let bound = if reverse && after == "fs/a/1" { "fs/a/" } else { after };
        let follows =
            |key: &&str| bound.is_empty() || if reverse { *key < bound } else { *key > bound };
        let mut expected: Vec<&str> = LISTED.into_iter().filter(follows).collect();
        if reverse {
            expected.reverse();
        }
        expected.truncate(if limit == 0 { usize::MAX } else { limit as usize });
        ensure!(keys(&found) == expected, "{limit} after {after}, reverse {reverse}: {found:?}");
    }
    Ok(())
}

async fn check_rest(address: &str) -> Result<()> {
    let (mut found, mut cursor) = (Vec::new(), Some(String::new()));
    while let Some(parameter) = cursor {
        let path = format!("/keys?prefix=fs/&delimiter=/&limit=3{parameter}");
        let page: serde_json::Value = serde_json::from_str(&http::get(address, &path).await?.1)?;
        for entry in page["entries"].as_array().with_context(|| page.to_string())? {
            ensure!((entry["is_prefix"] == true) == entry["value"].is_null(), "{entry}");
            found.push(entry["key"].as_str().context("a key")?.to_owned());
        }
        cursor = page["cursor"].as_str().map(|cursor| format!("&cursor={cursor}"));
    }
    ensure!(found == LISTED, "{found:?}");
    Ok(())
}

async fn check_transaction(client: &Client) -> Result<()> {
    let transaction = client.begin(TransactionOptions::default()).await?;
    transaction.put("other", "v");
    ensure!(keys(&transaction.range(directory().limit(5)).await?) == LISTED[..5]);
    transaction.put("fs/new/1", "v");
    let refused = transaction.range(directory()).await;
    ensure!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    // This empties the last directory that was listed.
    client.delete("fs/b/2").await?;
    let committed = transaction.commit().await;
    ensure!(matches!(committed, Err(Error::Conflict { .. })), "{committed:?}");
    Ok(())
}

async fn check_deleted_span(client: &Client) -> Result<()> {
    let transaction = client.begin(TransactionOptions::default()).await?;
    transaction.delete_prefix("fs/a/2");
    ensure!(keys(&transaction.range(directory().after("fs/a0")).await?) == LISTED[4..]);
    let refused = transaction.range(directory()).await;
    ensure!(matches!(refused, Err(Error::Invalid { .. })), "{refused:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_is_listed_once_across_ranges_and_pages() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &SPLITS).await?;
    client.batch(KEYS.split(' ').map(|key| (Bytes::from(key), Some(Bytes::from("v"))))).await?;
    client.delete_prefix("fs/d/").await?;
    let all = read(&client, directory()).await?;
    let (prefixes, files): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|entry| entry.version == Version::ZERO);
    ensure!(keys(&prefixes) == ["fs/a/", "fs/b/", "fs/c/", "fs/e/"], "{prefixes:?}");
    ensure!(files.iter().all(|entry| entry.value == "v"), "{files:?}");
    for limit in [0, 1, 2] {
        check_pages(&client, false, limit).await?;
        check_pages(&client, true, limit).await?;
    }
    // These bounds lie inside one directory.
    let address = cluster.http_endpoints().remove(0);
    let (_, page) =
        http::get(&address, "/keys?prefix=fs/&delimiter=/&start=fs/a/1&end=fs/a/9").await?;
    ensure!(page.starts_with(r#"{"entries":[],"version":"#), "{page}");
    check_rest(&address).await?;
    check_deleted_span(&client).await?;
    check_transaction(&client).await?;
    cluster.finish(&[]).await
}
