//! An idle gateway serves a large request, or refuses it as too large. It never tells the client to try again.

use anyhow::{Result, ensure};
use rangedb_client::proto::conditional_operation::Operation;
use rangedb_client::proto::key_condition::{Predicate, Present};
use rangedb_client::proto::key_value_client::KeyValueClient;
use rangedb_client::proto::transaction_write::WriteOp;
use rangedb_client::proto::{
    BatchRequest, ConditionalOperation, ConditionalRequest, KeyCondition, TransactionWrite,
};
use rangedb_etcd::wire::{self, request_op::Request::RequestTxn};
use rangedb_tests::http::HttpClient;
use rangedb_tests::{ProcessCluster, Topology, etcd};
use std::time::Duration;
use tonic::{Code, Request};

/// Large calls get 56 MiB of it. Each reservation of the requests below is smaller, and their sum is larger.
const MEMORY_LIMIT: &str = "160MiB";
const LIMIT: Duration = Duration::from_secs(120);

async fn start() -> Result<ProcessCluster> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::prepare(&topology)?;
    let setting = ("RANGEDB_MEMORY_LIMIT".to_owned(), MEMORY_LIMIT.to_owned());
    cluster.gateways[0].environment.push(setting);
    cluster.start_all().await
}

fn list(count: usize, element: impl Fn(usize) -> String) -> String {
    (0..count).map(element).collect::<Vec<_>>().join(",")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_gateway_serves_an_etcd_txn_of_many_puts() -> Result<()> {
    let mut cluster = start().await?;
    let client = etcd::serve(&mut cluster).await?.remove(0);
    let txn = |success| wire::TxnRequest { success, ..Default::default() };
    let nested = |all| wire::RequestOp { request: Some(RequestTxn(txn(all))) };
    let puts = |a, b| (0..40).map(|c| etcd::put_op(&format!("k{a}/{b}/{c}"), "", 0)).collect();
    let operations = (0..32).map(|a| nested((0..32).map(|b| nested(puts(a, b))).collect()));
    client.kv().txn(patient(txn(operations.collect()))).await?;
    ensure!(client.list("k31/", 0).await?.count == 32 * 40);
    cluster.finish(&[]).await
}

fn put(key: String) -> TransactionWrite {
    TransactionWrite { key: key.into(), write_op: Some(WriteOp::Put("v".into())), ttl_ms: 0 }
}

fn patient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(LIMIT);
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_whose_parts_exceed_the_memory_together_are_too_large() -> Result<()> {
    let cluster = start().await?;
    let mut rpc = KeyValueClient::connect(format!("http://{}", cluster.endpoints()[0])).await?;
    let client = cluster.client().await?;
    client.put("large", vec![7; 1 << 20]).await?;
    let mut wrong = Vec::new();
    if let Err(error) = check_long_answer_of_write(&cluster).await {
        wrong.push(format!("a conditional write over REST: {error:#}"));
    }

    let condition =
        KeyCondition { key: "large".into(), predicate: Some(Predicate::Present(Present {})) };
    let mut then = vec![Operation::Get("large".into()); 100];
    then.push(Operation::Write(put("written".to_owned())));
    let then = then.into_iter().map(|it| ConditionalOperation { operation: Some(it) }).collect();
    let repeated = ConditionalRequest { conditions: vec![condition], then, otherwise: Vec::new() };
    let refused = rpc.conditional(patient(repeated)).await.err();
    if refused.is_none_or(|it| it.code() != Code::OutOfRange)
        || client.get("written").await?.is_some()
    {
        wrong.push("a conditional call that repeats a value was executed".to_owned());
    }

    let writes = (0..340_000).map(|it| put(format!("{it:020}"))).collect();
    let refused = rpc.batch(patient(BatchRequest { writes })).await.err();
    if refused.as_ref().is_none_or(|it| it.code() != Code::OutOfRange) {
        wrong.push(format!("a batch over gRPC: {refused:?}"));
    }

    let conditions = list(10, |_| r#"{"key":"large","exists":true}"#.to_owned());
    let mut body = format!(r#"{{"conditions":[{conditions}],"then":[]}}"#).into_bytes();
    body.resize(24 << 20, b' ');
    let (http, json) =
        (HttpClient::default().with_timeout(LIMIT), [("Content-Type", "application/json")]);
    let refused = http.send(&cluster.gateways[0].http, "POST /batch", &json, &body).await?;
    if refused.status != 413 {
        wrong.push(format!("a batch over REST: {}", refused.status));
    }
    ensure!(wrong.is_empty(), "{wrong:#?}");
    cluster.finish(&[]).await
}

/// The values fit into the memory, but not the bound of their text, which is known only after the write.
async fn check_long_answer_of_write(cluster: &ProcessCluster) -> Result<()> {
    let quotes = "\"".repeat(1 << 20);
    cluster.client().await?.put("quotes", quotes.clone()).await?;
    let gets = list(10, |_| r#"{"op":"get","key":"quotes"}"#.to_owned());
    let body = format!(
        r#"{{"conditions":[{{"key":"none","exists":false}}],"then":[{gets},{{"op":"delete","key":"quotes"}}]}}"#
    );
    let (http, json) =
        (HttpClient::default().with_timeout(LIMIT), [("Content-Type", "application/json")]);
    let answer =
        http.send(&cluster.gateways[0].http, "POST /batch", &json, body.as_bytes()).await?;
    ensure!(answer.status == 200, "{}", answer.body.escape_ascii());
    let answer = answer.json()?;
    ensure!(answer["succeeded"] == true && answer["version"].is_string());
    ensure!(answer["current"] == serde_json::json!([null]));
    ensure!((0..10).all(|it| answer["values"][it]["value"] == quotes));
    Ok(())
}
