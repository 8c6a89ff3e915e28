//! Queries by scans, over several ranges: their versions, their pages, their limits, and what they leave to others.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use rangedb_client::proto::consistency::{Follower, Level, Stale};
use rangedb_client::proto::{Consistency, QueryRequest, RequestContext};
use rangedb_client::{Client, TransactionOptions, TransactionScope};
use rangedb_tests::queries::{self, QueryResult, request};
use rangedb_tests::{InProcessCluster, admin, http};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

const LIMIT: Duration = Duration::from_secs(120);
const ORDERS: usize = 12_000;
const ACCOUNTS: usize = 20;

struct Database {
    client: Client,
    channel: Channel,
    /// The servers share their metrics, because they run in one process.
    metrics: String,
}

impl Database {
    async fn run(&self, query: QueryRequest) -> Result<QueryResult, Status> {
        let mut request = Request::new(query);
        request.set_timeout(LIMIT);
        queries::run(&self.channel, request).await
    }

    /// The rows, with spaces between them.
    async fn rows(&self, sql: &str) -> Result<String> {
        Ok(self.run(request(sql)).await.with_context(|| sql.to_owned())?.rows.join(" "))
    }

    async fn expect(&self, sql: &str, expected: &str) -> Result<()> {
        let rows = self.rows(sql).await?;
        ensure!(rows == expected, "{sql}: {rows:.300}, not {expected:.300}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_are_exact_and_bounded_and_leave_room_for_other_calls() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let client = cluster.client().await?.with_timeout(LIMIT);
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let splits = ["account/10", "odd/m", "order/04000", "order/08000"];
    for key in splits {
        admin::split_at(&client, key.as_bytes()).await?;
    }
    let order = |at: usize| {
        let value = format!(r#"{{"id":{at},"shop":"s{}","total":{}}}"#, at % 3, at % 100);
        (Bytes::from(format!("order/{at:05}")), Some(Bytes::from(value)))
    };
    for first in (0..ORDERS).step_by(2000) {
        client.batch((first..first + 2000).map(order)).await?;
    }
    let channel = queries::channel(&cluster.endpoints()[0])?;
    let database = Database { client, channel, metrics: cluster.http_endpoints().remove(0) };
    pages(&database).await.context("pages")?;
    aggregates_send_little(&database).await.context("aggregates")?;
    other_calls_pass(&database).await.context("other calls")?;
    odd_values(&database).await.context("odd values")?;
    refusals(&database).await.context("refusals")?;
    bank(&database).await.context("the bank")?;
    cluster.finish(&[]).await
}

async fn pages(database: &Database) -> Result<()> {
    let all = database.run(request("SELECT id FROM 'order/'")).await?;
    ensure!(
        all.rows.iter().cloned().eq((0..ORDERS).map(|at| at.to_string())) && all.columns == ["id"]
    );
    ensure!(all.statistics.rows_examined == ORDERS as u64 && all.statistics.ranges == 3);
    let first = database.run(request("SELECT id FROM 'order/' LIMIT 2")).await?;
    ensure!(first.rows == ["0", "1"] && first.statistics.rows_examined == 2, "{first:?}");
    let sql = "SELECT id FROM 'order/' WHERE _key > 'order/03997' LIMIT 4";
    database.expect(sql, "3998 3999 4000 4001").await?;
    let sql = "SELECT id FROM 'order/' WHERE id IN (11999, 5, 8000)";
    database.expect(sql, "5 8000 11999").await?;
    let sql = "SELECT id FROM 'order/' ORDER BY total DESC, id DESC LIMIT 2";
    database.expect(sql, "11999 11899").await?;
    let sorted =
        database.run(request("SELECT id FROM 'order/' ORDER BY id DESC LIMIT 10000")).await?;
    ensure!(sorted.rows.iter().cloned().eq((2000..ORDERS).rev().map(|at| at.to_string())));
    let groups = database.run(request("SELECT id FROM 'order/' GROUP BY id")).await?;
    ensure!(groups.rows == all.rows, "{} groups", groups.rows.len());
    let sql = "SELECT id FROM '' WHERE _key IN ('order/09000', 'order/00007', 'order/x', '')";
    let listed = database.run(request(sql)).await?;
    ensure!(listed.rows == ["7", "9000"] && listed.statistics.rows_examined == 2, "{listed:?}");
    database.expect("SELECT count(*) FROM 'none/'", "0").await?;
    database.expect("SELECT count(*) FROM 'order/' WHERE _key = 'x'", "0").await?;
    let plan = database.run(request("EXPLAIN SELECT id FROM 'order/' WHERE id = 1")).await?;
    let is_scan = |row: &String| row.starts_with("\"scan\",null,") && row.ends_with(",3,null");
    ensure!(plan.rows.len() == 1 && is_scan(&plan.rows[0]), "{plan:?}");
    ensure!(plan.statistics.rows_examined == 0);
    Ok(())
}

async fn aggregates_send_little(database: &Database) -> Result<()> {
    let received = || http::metric(&database.metrics, "rangedb_gateway_query_received_bytes_total");
    let before = received().await?;
    let sql = "SELECT shop, count(*), sum(total), max(id) FROM 'order/' GROUP BY shop";
    let QueryResult { rows, statistics, .. } = database.run(request(sql)).await?;
    let expected: Vec<_> =
        (0..3).map(|at| format!("\"s{at}\",4000,198000,{}", 11_997 + at)).collect();
    ensure!(rows == expected, "{rows:?}");
    // The rows have half a megabyte.
    ensure!(statistics.rows_examined == ORDERS as u64 && statistics.bytes_received < 16 << 10);
    ensure!(received().await? - before == statistics.bytes_received as f64, "{statistics:?}");
    Ok(())
}

/// Queries keep all their threads busy until writes and reads have ended ten times while pages waited.
async fn other_calls_pass(database: &Database) -> Result<()> {
    let sql = format!("SELECT count(*) FROM 'order/' WHERE {}id = 7", "total = -1 OR ".repeat(10));
    let is_done = AtomicBool::new(false);
    let query = || async {
        while !is_done.load(Ordering::Relaxed) {
            database.expect(&sql, "1").await?;
        }
        anyhow::Ok(())
    };
    let others = async {
        let mut passed = 0;
        while passed < 10 {
            let version = database.client.put("other", "1").await?;
            let values = database.client.batch_get(["order/00001", "order/09000", "other"]).await?;
            ensure!(values[2].as_ref().is_some_and(|value| value.version == version));
            let waiting = http::metric(&database.metrics, "rangedb_node_query_pool_queued").await?;
            passed += usize::from(waiting > 0.0);
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let queries = (0..4 + std::thread::available_parallelism()?.get()).map(|_| query());
    tokio::time::timeout(LIMIT, try_join(try_join_all(queries), others)).await??;
    Ok(())
}

async fn odd_values(database: &Database) -> Result<()> {
    let (client, long) = (&database.client, "x".repeat(5000));
    let filler = "y".repeat((8 << 20) - r#"{"s":"","n":1}"#.len());
    client.put("odd/a", format!(r#"{{"n":9007199254740992,"s":"{long}a"}}"#)).await?;
    client.put("odd/b", format!(r#"{{"n":9007199254740993,"s":"{long}b"}}"#)).await?;
    client.put("odd/c", r#"{"n":5"#).await?;
    client.put("odd/d", "[".repeat(1 << 20)).await?;
    client.put("odd/y", format!(r#"{{"s":"{filler}","n":1}}"#)).await?;
    client.put(&b"odd/\xff"[..], &b"\xfe\0"[..]).await?;
    // Without it, the values that only begin like JSON are an error.
    let valid = "FROM 'odd/' WHERE typeof(_value) = 'object'";
    let sql = format!("SELECT count(*), count(n), sum(n) {valid}");
    database.expect(&sql, "3,3,18014398509481986").await?;
    database.expect(&format!("SELECT _key {valid} AND n = 9007199254740993"), "\"odd/b\"").await?;
    let sql = format!("SELECT _key {valid} AND s > '{long}a'");
    database.expect(&sql, "\"odd/b\" \"odd/y\"").await?;
    let sql = "SELECT * FROM 'odd/' WHERE _key > 'odd/y'";
    database.expect(sql, r#"{"base64":"b2RkL/8="},{"base64":"/gA="}"#).await?;
    let all = format!("\"{long}a\" \"{long}b\" \"{filler}\"");
    database.expect(&format!("SELECT s {valid}"), &all).await?;
    database.expect(&format!("SELECT max(s) {valid}"), &format!("\"{filler}\"")).await
}

async fn refusals(database: &Database) -> Result<()> {
    let with = |condition: String| format!("SELECT n FROM 'odd/' WHERE {condition}");
    for (sql, code, text) in [
        (with("n\n UNION n".to_owned()), Code::InvalidArgument, "line 2, column 2: UNION"),
        (with("n > 0".to_owned()), Code::InvalidArgument, "`odd/c`, the value begins like JSON"),
        (with("(".repeat(900)), Code::InvalidArgument, "levels deep"),
        (with("n = 1 OR ".repeat(5000)), Code::InvalidArgument, "1000 tokens"),
        (with("(".repeat(1 << 20)), Code::InvalidArgument, "64 KiB"),
        ("SELECT id FROM 'order/' ORDER BY id".to_owned(), Code::OutOfRange, "10000 rows"),
        ("SELECT s, s, s FROM 'odd/y'".to_owned(), Code::OutOfRange, "20 MiB"),
    ] {
        let status =
            database.run(request(&sql)).await.err().with_context(|| format!("{sql:.60}"))?;
        ensure!(status.code() == code && status.message().contains(text), "{status:?}");
    }
    let context = Some(RequestContext { at_version: u64::MAX >> 1, ..RequestContext::default() });
    let future = database.run(QueryRequest { context, ..request("SELECT * FROM ''") }).await;
    ensure!(future.as_ref().is_err_and(|it| it.code() == Code::InvalidArgument), "{future:?}");
    Ok(())
}

/// Transfers between two ranges, of which one is split meanwhile.
async fn bank(database: &Database) -> Result<()> {
    let (client, account) = (&database.client, |at: usize| format!("account/{:02}", at % ACCOUNTS));
    let opening = (0..ACCOUNTS).map(|at| (Bytes::from(account(at)), Some(Bytes::from("100"))));
    let opened = client.batch(opening).await?;
    let (audit, is_done) = ("SELECT count(*), sum(_value) FROM 'account/'", AtomicBool::new(false));
    let transfers = async {
        for turn in 1..=30 {
            let transfer = |txn: TransactionScope| async move {
                for (key, change) in [(account(turn), -7), (account(turn + 10), 7)] {
                    let balance = txn.get(key.clone()).await?.context("an account")?;
                    txn.put(key, (str::from_utf8(&balance)?.parse::<i64>()? + change).to_string());
                }
                txn.put(format!("transfer/{turn}"), "1");
                anyhow::Ok(())
            };
            client.transact(TransactionOptions::default(), transfer).await?;
            database.expect("SELECT count(*) FROM 'transfer/'", &turn.to_string()).await?;
            if turn == 15 {
                admin::split_at(client, b"account/05").await?;
            }
        }
        is_done.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let audits = async {
        while !is_done.load(Ordering::Relaxed) {
            database.expect(audit, "20,2000").await?;
        }
        anyhow::Ok(())
    };
    try_join(transfers, audits).await?;
    let latest = client.put("transfer/last", "1").await?.0;
    let with = |level| RequestContext {
        consistency: Some(Consistency { level: Some(level) }),
        session_version: latest,
        ..RequestContext::default()
    };
    for (context, expected) in [
        (RequestContext { at_version: opened.0, ..RequestContext::default() }, "0"),
        (with(Level::Follower(Follower {})), "31"),
        (with(Level::Stale(Stale { max_age_ms: 60_000 })), "31"),
    ] {
        let query = request("SELECT count(*) FROM 'transfer/'");
        let result = database.run(QueryRequest { context: Some(context), ..query }).await?;
        ensure!(result.rows == [expected], "{result:?}");
    }
    Ok(())
}
