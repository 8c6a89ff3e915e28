//! The REST interface on real ranges: any key, atomic writes, and writes that are repeated.

use anyhow::{Context as _, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rangedb_tests::{InProcessCluster, http};
use rangedb_types::key::SYSTEM_PREFIX;
use rangedb_types::limits::KEY_BYTES_MAX;
use serde_json::{Value, json};

const JSON: (&str, &str) = ("Content-Type", "application/json");

async fn post(address: &str, path: &str, body: &Value) -> Result<http::Response> {
    let body = body.to_string();
    http::send(address, &format!("POST {path}"), &[JSON], body.as_bytes()).await
}

async fn put(address: &str, key: &str, headers: &[(&str, &str)], value: &str) -> Result<Value> {
    let written =
        http::send(address, &format!("PUT /keys/{key}"), headers, value.as_bytes()).await?;
    ensure!(written.status == 200, "{written:?}");
    written.json()
}

fn random_key(random: &mut StdRng) -> Vec<u8> {
    let length = match random.random_range(0..10) {
        0 => KEY_BYTES_MAX,
        1..4 => random.random_range(1..KEY_BYTES_MAX),
        _ => random.random_range(1..6),
    };
    let special = b"/.%?#&=+ \\\"\0\xff_";
    let byte = |random: &mut StdRng| match random.random_range(0..3) {
        0 => random.random(),
        _ => special[random.random_range(0..special.len())],
    };
    (0..length).map(|_| byte(random)).collect()
}

fn percent_encoded(key: &[u8]) -> String {
    key.iter().map(|byte| format!("%{byte:02X}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn any_key_is_the_same_over_rest_and_grpc() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let (client, address) = (cluster.client().await?, cluster.http_endpoints().remove(0));
    let mut random = StdRng::seed_from_u64(rangedb_tests::seed());
    let awkward = [".", "..", "/", "../a", "a/./b", "//"];
    let mut keys: Vec<Vec<u8>> = awkward.iter().map(|key| key.as_bytes().to_vec()).collect();
    keys.extend((0..100).map(|_| random_key(&mut random)));
    keys.retain(|key| !key.starts_with(SYSTEM_PREFIX));
    for key in keys {
        let (path, text) = (format!("/keys/{}", percent_encoded(&key)), key.escape_ascii());
        let written = http::send(&address, &format!("PUT {path}"), &[], b"rest").await?;
        ensure!(written.status == 200, "{text}: {written:?}");
        let found = client.get(key.clone()).await?.with_context(|| format!("{text} is absent"))?;
        ensure!(found.value == "rest", "{text}: {found:?}");
        client.put(key.clone(), "grpc").await?;
        let found = http::send(&address, &format!("GET {path}"), &[], b"").await?;
        ensure!(found.status == 200 && found.body == b"grpc", "{text}: {found:?}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_are_atomic_and_conditional() -> Result<()> {
    let (cluster, client) = InProcessCluster::start_split_at(1, &["m"]).await?;
    let address = cluster.http_endpoints().remove(0);
    let writes = json!({ "writes": [
        { "op": "put", "key": "a", "value": "1" },
        { "op": "put", "key": "z", "value_base64": "/w==" },
    ]});
    let written = post(&address, "/batch", &writes).await?.json()?;
    let (a, z) = (client.get("a").await?.context("a")?, client.get("z").await?.context("z")?);
    let version = a.version.0.to_string();
    ensure!(a.version == z.version && written["version"] == version.as_str(), "{written}");
    ensure!(z.value == b"\xff"[..], "{z:?}");

    let conditional = |version: &Value| {
        json!({
            "conditions": [{ "key": "a", "version": version }, { "key": "n", "exists": false }],
            "then": [{ "op": "put", "key": "a", "value": "2" }, { "op": "get", "key": "z" }],
            "otherwise": [{ "op": "get", "key": "n" }],
        })
    };
    let done = post(&address, "/batch", &conditional(&written["version"])).await?.json()?;
    ensure!(done["succeeded"] == true && done["values"][0]["value_base64"] == "/w==", "{done}");
    ensure!(done["current"][0]["value"] == "1" && done["current"][1].is_null(), "{done}");
    let failed = post(&address, "/batch", &conditional(&written["version"])).await?.json()?;
    ensure!(failed["succeeded"] == false && failed["values"] == json!([null]), "{failed}");
    let unset = json!({ "conditions": null, "then": [{ "op": "put", "key": "a", "value": "3" }] });
    let refused = post(&address, "/batch", &unset).await?.json()?;
    ensure!(refused["status"] == 400 && refused["field"] == "conditions", "{refused}");
    ensure!(client.get("a").await?.context("a")?.value == "2");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_need_no_session() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 2).await?;
    let gateways = cluster.http_endpoints();
    put(&gateways[0], "stock", &[], "3").await?;
    let begin = async || post(&gateways[0], "/transactions", &json!({})).await?.json();
    let commit = |begun: &Value| {
        json!({
            "token": begun["token"],
            "reads": [{ "key": "stock" }],
            "writes": [{ "op": "put", "key": "stock", "value": "2" }],
        })
    };
    let (first, second) = (begin().await?, begin().await?);
    let path = format!("GET /keys/stock?at={}", first["id"].as_str().context("id")?);
    ensure!(http::send(&gateways[1], &path, &[], b"").await?.body == b"3");
    let committed = post(&gateways[1], "/transactions/commit", &commit(&first)).await?;
    ensure!(committed.status == 200, "{committed:?}");
    let again = post(&gateways[0], "/transactions/commit", &commit(&first)).await?;
    ensure!(again.body == committed.body, "a repeated commit returns {again:?}");
    let conflict = post(&gateways[0], "/transactions/commit", &commit(&second)).await?;
    ensure!(conflict.status == 409 && conflict.json()?["retry"] == "safe", "{conflict:?}");

    let third = begin().await?;
    let abandon = json!({ "token": third["token"], "key": "stock" });
    let abandoned = post(&gateways[0], "/transactions/rollback", &abandon).await?;
    ensure!(abandoned.status == 200, "{abandoned:?}");
    let late = post(&gateways[0], "/transactions/commit", &commit(&third)).await?;
    ensure!(late.status == 409, "{late:?}");
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_a_commit_leaves_out_are_without_conflict() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let address = &cluster.http_endpoints()[0];
    for (reads, status) in [(json!([]), 200), (json!([{ "prefix": "hot" }]), 409)] {
        put(address, "hot", &[], "old").await?;
        let begun = post(address, "/transactions", &json!({})).await?.json()?;
        put(address, "hot", &[], "new").await?;
        let id = begun["id"].as_str().context("id")?;
        ensure!(http::get(address, &format!("/keys/hot?at={id}")).await?.1 == "old");
        let list = http::send(address, &format!("GET /keys?prefix=hot&at={id}"), &[], b"").await?;
        ensure!(list.json()?["entries"][0]["value"] == "old", "{list:?}");
        let writes = json!([{ "op": "put", "key": "copy", "value": "old" }]);
        let commit = json!({ "token": begun["token"], "reads": reads, "writes": writes });
        let ended = post(address, "/transactions/commit", &commit).await?;
        ensure!(ended.status == status, "{ended:?}");
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_is_repeated_under_its_idempotency_key() -> Result<()> {
    let cluster = InProcessCluster::start(1, 3, 2).await?;
    let (client, gateways) = (cluster.client().await?, cluster.http_endpoints());
    let create = [("Idempotency-Key", "order 4711"), ("If-None-Match", "*")];
    let first = put(&gateways[0], "k", &create, "mine").await?;
    let again = put(&gateways[1], "k", &create, "mine").await?;
    ensure!(again == first, "{again} after {first}");
    let theirs = client.put("k", "theirs").await?;
    let again = put(&gateways[1], "k", &create, "mine").await?;
    ensure!(again == first, "{again} after {first}");
    ensure!(client.get("k").await?.context("k")?.version == theirs);

    let seen = theirs.to_string();
    let exact = [("Idempotency-Key", "order 4713"), ("Seen-Version", seen.as_str())];
    let first = put(&gateways[0], "exact", &exact, "mine").await?;
    ensure!(put(&gateways[1], "exact", &exact, "mine").await? == first);
    let late = [("Idempotency-Key", "order 4714"), ("Seen-Version", "1")];
    let refused = http::send(&gateways[0], "PUT /keys/late", &late, b"").await?;
    ensure!(refused.status == 504 && client.get("late").await?.is_none(), "{refused:?}");

    let delete = [("Idempotency-Key", "order 4712")];
    let request = "DELETE /keys?prefix=k";
    let deleted = http::send(&gateways[0], request, &delete, b"").await?;
    client.put("k", "later").await?;
    let again = http::send(&gateways[1], request, &delete, b"").await?;
    ensure!(deleted.status == 200 && again.body == deleted.body, "{again:?} after {deleted:?}");
    ensure!(client.get("k").await?.context("k")?.value == "later");
    cluster.finish(&[]).await
}
