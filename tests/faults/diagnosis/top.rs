//! Who makes a cluster slow: `admin top`, the console's document, the log of slow calls, and the lists of servers.

use super::cli::{Cli, LIMIT};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use rangedb_client::WatchQuery;
use rangedb_client::proto::ListCallCostsRequest;
use rangedb_etcd::wire::WatchCreateRequest;
use rangedb_tests::logs::UNDER_FAULTS;
use rangedb_tests::{ProcessCluster, Topology, etcd, wait};
use serde_json::json;
use tonic::Code;

/// A call that examines so many rows is slow, however long it takes.
const ROWS: u64 = 100_000;
const BATCH_ROWS: usize = 10_000;
const QUERY: &str = r#"{"sql":"SELECT count(*) FROM 'orders/' WHERE secret < 0"}"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_costly_query_is_named_with_its_caller_over_all_gateways() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, secure: true, ..Topology::default() };
    let cluster = ProcessCluster::start(topology).await?;
    let (client, admin) = (cluster.client().await?, cluster.caller(0).await?);
    let row = |it| (Bytes::from(format!("orders/{it:06}")), Some(Bytes::from(r#"{"secret":1}"#)));
    for first in (0..ROWS).step_by(BATCH_ROWS) {
        client.batch((first..).take(BATCH_ROWS).map(row).collect::<Vec<_>>()).await?;
    }
    let (id, key) = admin.create_api_key(&["reader"]).await?;
    let (caller, reader) = (format!("api-key:{id}"), format!("Bearer {key}"));
    let https = cluster.secured()?.https()?.with_timeout(LIMIT);
    let headers = [("Authorization", reader.as_str()), ("Content-Type", "application/json")];
    for gateway in &cluster.gateways {
        wait::until("the gateway accepts the key", LIMIT, async || {
            let answer =
                https.send(&gateway.http, "POST /query", &headers, QUERY.as_bytes()).await?;
            ensure!(answer.status == 200, "{answer:?}");
            Ok(())
        })
        .await?;
        for number in 0..100 {
            client.get(format!("users/{number}/name")).await?;
        }
    }

    let secured = cluster.secured()?;
    let cli = Cli::at(&cluster.gateways[0].grpc)
        .with("RANGEDB_CERTS_DIR", &secured.client_folder.display().to_string())
        .with("RANGEDB_API_KEY", &secured.admin_key());
    wait::until("both gateways have reported the query", LIMIT, async || {
        let (_, top) = cli.json("admin top").await?;
        let first = &top["prefixes"][0];
        let found = json!([first["caller"], first["operation"], first["prefix"]]);
        ensure!(found == json!([caller, "query", "orders/"]), "{top:#}");
        ensure!(first["rows_examined"].as_u64() >= Some(2 * ROWS), "{top:#}");
        ensure!(top["callers"][0]["caller"] == caller && top["gateways"] == 2, "{top:#}");
        Ok(())
    })
    .await?;
    ensure!(cli.run("admin top").await?.stdout.contains(&caller));
    let (console, request) = (&cluster.gateways[1].http, "GET /console/api/costs");
    let bearer = format!("Bearer {}", secured.admin_key());
    let shown =
        https.send(console, request, &[("Authorization", bearer.as_str())], b"").await?.json()?;
    ensure!(shown["prefixes"][0]["caller"] == caller, "{shown:#}");

    ensure!(https.send(console, request, &headers[..1], b"").await?.status == 403);
    let asking = admin.with(&key);
    let refused = asking.admin().list_call_costs(asking.request(ListCallCostsRequest {})).await;
    ensure!(refused.is_err_and(|status| status.code() == Code::PermissionDenied));

    check_log(&cluster, &caller).await?;
    check_lists(&cluster, &cli).await?;
    cluster.finish(UNDER_FAULTS).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_catches_up_counts_for_its_caller() -> Result<()> {
    // The changes fill several pages, of which only the first is read before the watch has begun.
    const CHANGES: u64 = 16;
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let store = etcd::serve(&mut cluster).await?.remove(0);
    let (client, value) = (cluster.client().await?, "x".repeat(256 << 10));
    let (version, revision) = (client.put("before", "").await?, store.put("before", "").await?);
    for number in 0..CHANGES {
        let key = format!("log/{number}");
        store.put(&key, &value).await?;
        client.put(key, value.clone()).await?;
    }
    store.advance_feed().await?;

    let mut changes = client.watch(WatchQuery::prefix("log/").after(version)).await?;
    for _ in 0..CHANGES {
        changes.try_next().await?.context("the watch has ended")?;
    }
    let (mut watches, mut events) = (store.watches().await?, 0);
    let watch = WatchCreateRequest { start_revision: revision, ..etcd::watch_of("log/") };
    ensure!(watches.create(watch).await?.created);
    while events < CHANGES {
        events += watches.response().await?.events.len() as u64;
    }

    let cli = Cli::of(&cluster);
    wait::until("both watches are reported", LIMIT, async || {
        let (_, top) = cli.json("admin top").await?;
        let costs = top["prefixes"].as_array().into_iter().flatten();
        let of_watches = costs.filter(|it| {
            it["operation"] == "history"
                && it["caller"] != "gateway"
                && it["rows_examined"].as_u64() >= Some(CHANGES)
        });
        ensure!(of_watches.count() == 2, "{top:#}");
        Ok(())
    })
    .await?;
    drop((changes, watches));
    cluster.finish(UNDER_FAULTS).await
}

async fn check_log(cluster: &ProcessCluster, caller: &str) -> Result<()> {
    let line = wait::until("the query is in the log", LIMIT, async || {
        let log = std::fs::read_to_string(&cluster.gateways[0].log)?;
        let mut lines = log.lines().filter(|line| line.contains("a call was slow"));
        lines.find(|line| line.contains(caller)).map(str::to_owned).context("no such line")
    })
    .await?;
    ensure!(line.contains("query") && line.contains(&ROWS.to_string()), "{line}");
    ensure!(!line.contains("orders") && !line.contains("secret"), "{line}");
    Ok(())
}

async fn check_lists(cluster: &ProcessCluster, cli: &Cli) -> Result<()> {
    for command in ["admin nodes list", "admin servers list"] {
        wait::until("the node is listed with its load and its HTTP address", LIMIT, async || {
            let (_, listed) = cli.json(command).await?;
            let mut all = listed.as_array().into_iter().flatten();
            let node = all.find(|it| it["http_address"] == cluster.nodes[0].http);
            ensure!(node.is_some_and(|it| it["busy_percent"].is_u64()), "{listed:#}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
