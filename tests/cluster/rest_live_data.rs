//! Live data over REST: watches as server-sent events, keys that expire, and counts.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::proto::{Eviction, Keyspace, SetKeyspaceRequest};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::{InProcessCluster, ProcessCluster, Topology, admin, http, wait};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::TcpStream;

const LIMIT: Duration = Duration::from_secs(30);
const JSON: (&str, &str) = ("Content-Type", "application/json");

#[derive(Debug)]
struct Event {
    id: Option<String>,
    name: String,
    data: Value,
}

/// An open watch.
struct Watch(Lines<BufReader<TcpStream>>);

impl Watch {
    async fn open(address: &str, query: &str, last_id: Option<&str>) -> Result<Self> {
        // With HTTP/1.0 the lines are not divided into chunks.
        let mut head = format!("GET /watch?{query} HTTP/1.0\r\nHost: {address}\r\n");
        if let Some(id) = last_id {
            head.push_str(&format!("Last-Event-ID: {id}\r\n"));
        }
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(format!("{head}\r\n").as_bytes()).await?;
        let mut lines = BufReader::new(stream).lines();
        let mut received = Vec::new();
        while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
            received.push(line.to_lowercase());
        }
        let is_stream = received.iter().any(|line| line == "content-type: text/event-stream");
        ensure!(is_stream && received[0].contains(" 200 "), "{received:?}");
        Ok(Self(lines))
    }

    /// The next event; `None` after the end of the stream.
    async fn next(&mut self) -> Result<Option<Event>> {
        tokio::time::timeout(LIMIT, self.read()).await.context("no event in time")?
    }

    async fn read(&mut self) -> Result<Option<Event>> {
        let mut event = Event { id: None, name: String::new(), data: Value::Null };
        while let Some(line) = self.0.next_line().await? {
            match line.split_once(": ") {
                Some(("id", id)) => event.id = Some(id.to_owned()),
                Some(("event", name)) => event.name = name.to_owned(),
                Some(("data", data)) => event.data = serde_json::from_str(data)?,
                _ if line.is_empty() && !event.name.is_empty() => return Ok(Some(event)),
                // A comment, and the empty line after it.
                _ => {}
            }
        }
        Ok(None)
    }

    /// The changes of the next version: the last of them has an id.
    async fn version(&mut self) -> Result<Vec<Event>> {
        let mut changes = Vec::new();
        loop {
            let event = self.next().await?.context("the watch has ended")?;
            ensure!(event.name != "error", "{event:?}");
            let is_complete = event.id.is_some();
            if event.name != "progress" {
                changes.push(event);
            }
            if is_complete && !changes.is_empty() {
                return Ok(changes);
            }
        }
    }
}

/// Sends a request that must succeed.
async fn send(
    address: &str,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Result<http::Response> {
    let response = http::send(address, request, headers, body.as_bytes()).await?;
    ensure!(response.status == 200, "{request}: {response:?}");
    Ok(response)
}

fn data(changes: &[Event]) -> Vec<&Value> {
    changes.iter().map(|change| &change.data).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_goes_on_at_another_gateway_after_any_event() -> Result<()> {
    let (cluster, _client) = InProcessCluster::start_split_at(2, &["live/m"]).await?;
    let gateways = cluster.http_endpoints();
    let mut watch = Watch::open(&gateways[0], "prefix=live/&previous", None).await?;
    let first = watch.next().await?.context("the first event")?;
    ensure!(first.name == "progress" && first.id.is_some(), "{first:?}");

    let mut written = Vec::new();
    let writes = json!({ "writes": [
        { "op": "delete", "key": "live/a" },
        { "op": "put", "key": "live/z", "value": "3" },
    ]});
    let writes = writes.to_string();
    for (request, headers, body) in [
        ("PUT /keys/live/a", vec![], "1"),
        ("PUT /keys/other", vec![], "not watched"),
        ("PUT /keys/live/a", vec![], "2"),
        ("POST /batch", vec![JSON], writes.as_str()),
        ("DELETE /keys?prefix=live/", vec![], ""),
    ] {
        let response = send(&gateways[1], request, &headers, body).await?;
        if request != "PUT /keys/other" {
            written.push(response.json()?["version"].clone());
        }
    }
    let mut versions = Vec::new();
    for _ in &written {
        versions.push(watch.version().await?);
    }
    let [one, two, batch, deletion] = &versions[..] else { anyhow::bail!("{versions:?}") };
    let expected = json!({ "kind": "put", "key": "live/a", "value": "1", "version": written[0] });
    ensure!(data(one) == [&expected], "{one:?}");
    let previous = json!({ "value": "1", "version": written[0] });
    ensure!(two[0].data["previous"] == previous && two[0].data["value"] == "2", "{two:?}");
    let [delete, put] = &batch[..] else { anyhow::bail!("{batch:?}") };
    ensure!(delete.name == "delete" && delete.id.is_none() && put.name == "put", "{batch:?}");
    ensure!(delete.data["version"] == written[2] && put.data["version"] == written[2]);
    let (kind, version) = ("delete_range", &written[3]);
    let expected = json!({ "kind": kind, "key": "live/", "end": "live0", "version": version });
    ensure!(data(deletion) == [&expected], "{deletion:?}");

    for (at, changes) in versions.iter().enumerate() {
        let id = changes.last().and_then(|last| last.id.as_deref());
        let mut again = Watch::open(&gateways[1], "prefix=live/&previous", id).await?;
        for later in &versions[at + 1..] {
            let found = again.version().await?;
            ensure!(data(&found) == data(later), "{found:?} instead of {later:?}");
        }
    }
    cluster.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_without_a_gap_after_its_gateway_was_killed() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 2, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let client = cluster.client_of(1).await?.with_timeout(LIMIT);
    let mut watch = Watch::open(&cluster.gateways[0].http, "prefix=live/", None).await?;
    watch.next().await?.context("the first event")?;
    client.put("live/seen", "value").await?;
    let last_id = watch.version().await?.remove(0).id;
    client.put("live/unread", "value").await?;
    cluster.gateways[0].kill()?;
    client.put("live/missed", "value").await?;
    cluster.gateways[0].start()?;
    cluster.wait_until_ready().await?;

    let mut watch =
        Watch::open(&cluster.gateways[0].http, "prefix=live/", last_id.as_deref()).await?;
    client.put("live/new", "value").await?;
    for key in ["live/unread", "live/missed", "live/new"] {
        let changes = watch.version().await?;
        ensure!(
            changes.len() == 1 && changes[0].data["key"] == key,
            "{changes:?} instead of {key}"
        );
    }
    drop(watch);
    cluster.finish(PEER_LOST).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_stops_ends_its_watches() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let address = cluster.http_endpoints().remove(0);
    let mut watch = Watch::open(&address, "", None).await?;
    let end = async {
        loop {
            let event = watch.next().await?.context("the stream ended without an error")?;
            if event.name == "error" {
                ensure!(watch.next().await?.is_none(), "events after an error");
                return anyhow::Ok(event);
            }
        }
    };
    let (last, finished) = tokio::join!(end, cluster.finish(&[]));
    finished?;
    let last = last?;
    ensure!(last.data["code"] == "unavailable" && last.data["retry"] == "safe", "{last:?}");
    Ok(())
}

/// The time until a key expires, according to its headers.
async fn expires_in_ms(address: &str, key: &str) -> Result<Option<u64>> {
    let response = send(address, &format!("GET /keys/{key}"), &[], "").await?;
    ensure!(response.body == b"value", "{response:?}");
    let header = response.head.lines().find_map(|line| line.strip_prefix("expires-in-ms: "));
    Ok(header.map(str::parse).transpose()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_expires_unless_it_is_renewed() -> Result<()> {
    const HOUR_MS: u64 = 3_600_000;
    let cluster = InProcessCluster::start(1, 1, 1).await?;
    let address = cluster.http_endpoints().remove(0);
    let created = send(&address, "PUT /keys/session/1?ttl=1h", &[], "value").await?.json()?;
    let left = expires_in_ms(&address, "session/1").await?.context("the key does not expire")?;
    ensure!((HOUR_MS / 2..=HOUR_MS).contains(&left), "{left} ms");

    let tag = format!("\"{}\"", created["version"].as_str().context("version")?);
    let if_match = [("If-Match", tag.as_str())];
    send(&address, "PATCH /keys/session/1?ttl=2h", &if_match, "").await?;
    let left = expires_in_ms(&address, "session/1").await?.context("the key does not expire")?;
    ensure!(left > HOUR_MS, "{left} ms");
    for (request, headers, body, status) in [
        ("PATCH /keys/session/1?ttl=1ms", if_match.to_vec(), "", 412),
        ("PATCH /keys/session/1?ttl=1ms", vec![], "another value", 400),
        ("PATCH /keys/session/1", vec![], "", 400),
        ("PATCH /keys/absent?ttl=1h", vec![], "", 404),
    ] {
        let refused = http::send(&address, request, &headers, body.as_bytes()).await?;
        ensure!(refused.status == status, "{request}: {refused:?}");
    }
    send(&address, "PATCH /keys/session/1?ttl=none", &[], "").await?;
    ensure!(expires_in_ms(&address, "session/1").await?.is_none());

    let put = json!({ "op": "put", "key": "session/2", "value": "value", "ttl_ms": HOUR_MS });
    let batch = json!({ "writes": [put] }).to_string();
    send(&address, "POST /batch", &[JSON], &batch).await?;
    let page = send(&address, "GET /keys?prefix=session/", &[], "").await?.json()?;
    let left = page["entries"][1]["expires_in_ms"].as_u64().context("expires_in_ms")?;
    ensure!(left <= HOUR_MS && page["entries"][0].get("expires_in_ms").is_none(), "{page}");

    let mut watch = Watch::open(&address, "key=session/2&kinds=expire", None).await?;
    send(&address, "PATCH /keys/session/2?ttl=100ms", &[], "").await?;
    let expired = watch.version().await?;
    ensure!(expired[0].data["key"] == "session/2" && expired[0].name == "expire", "{expired:?}");
    let absent = http::send(&address, "GET /keys/session/2", &[], b"").await?;
    ensure!(absent.status == 404, "{absent:?}");
    let counted = send(&address, "GET /keys?prefix=session/&count=true", &[], "").await?.json()?;
    ensure!(counted["count"] == 1 && counted["version"].is_string(), "{counted}");
    cluster.finish(&[]).await
}

/// A cache keeps fewer versions than an idempotency key is remembered for, and than an idle gateway has last seen.
#[tokio::test(flavor = "multi_thread")]
async fn a_cache_accepts_idempotency_keys_and_writes_of_idle_gateways() -> Result<()> {
    let cluster = InProcessCluster::start(1, 1, 2).await?;
    let (client, addresses) = (cluster.client().await?, cluster.http_endpoints());
    let [busy, idle] = [&addresses[0], &addresses[1]];
    let (prefix, eviction) = ("cache/".into(), Eviction::Lru.into());
    let keyspace =
        Some(Keyspace { prefix, bytes_max: 8 << 20, eviction, ttl_default_ms: 0, history_ms: 0 });
    client
        .admin()
        .set_keyspace(SetKeyspaceRequest { keyspace, replace: false, remove_history: false })
        .await?;
    wait::until("the cache has a range of its own", LIMIT, async || {
        ensure!(admin::ranges(&client).await?.len() == 3);
        Ok(())
    })
    .await?;
    let first = send(busy, "PUT /keys/cache/a", &[], "first").await?.json()?;
    let read_first =
        format!("GET /keys/cache/a?at={}", first["version"].as_str().context("version")?);
    wait::until("the first version is collected", 2 * LIMIT, async || {
        send(busy, "PUT /keys/cache/a", &[], "later").await?;
        let old = http::send(busy, &read_first, &[], b"").await?;
        ensure!(old.status == 410, "{old:?}");
        Ok(())
    })
    .await?;

    let repeated = [("Idempotency-Key", "once")];
    let written = send(busy, "PUT /keys/cache/a", &repeated, "once").await?;
    ensure!(send(busy, "PUT /keys/cache/a", &repeated, "once").await?.body == written.body);
    let create = [("Idempotency-Key", "create"), ("If-None-Match", "*")];
    let refused = http::send(busy, "PUT /keys/cache/a", &create, b"new").await?;
    ensure!(refused.status == 412, "{refused:?}");
    send(idle, "DELETE /keys?start=b&end=d", &[], "").await?;
    send(busy, "DELETE /keys?start=b&end=d", &[("Idempotency-Key", "delete")], "").await?;
    cluster.finish(&[]).await
}
