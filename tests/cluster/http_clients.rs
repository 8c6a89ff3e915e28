//! HTTP as common clients speak it: chunks, HTTP/2, uploads that are refused, conditions, proxies and `EventSource`.

use anyhow::{Context as _, Result, bail, ensure};
use rangedb_tests::http::{HttpClient, Response};
use rangedb_tests::{ProcessCluster, Topology, wait};
use rangedb_types::limits::VALUE_BYTES_MAX;
use serde_json::Value;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const JSON: (&str, &str) = ("Content-Type", "application/json");
const LIMIT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_common_clients_are_understood() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start(topology).await?;
    let address = &cluster.gateways[0].http.clone();
    let results = [
        ("chunks", bodies_come_in_chunks(address).await),
        ("HTTP/2", bodies_come_in_frames(address).await),
        ("refused uploads", a_refusal_reaches_a_client_that_still_sends(address).await),
        ("conditions", conditions_are_never_ignored(address).await),
        ("JSON", documents_have_one_form(address).await),
        ("queries", queries_have_the_habits_of_languages(address).await),
        ("proxies", a_page_writes_through_a_proxy(address).await),
    ];
    let failed = results.iter().filter_map(|(what, result)| Some((what, result.as_ref().err()?)));
    let failed: Vec<_> = failed.map(|(what, error)| format!("{what}: {error:#}")).collect();
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    cluster.finish(&[]).await
}

fn client() -> HttpClient {
    HttpClient::default().with_timeout(LIMIT)
}

fn expect(response: &Response, status: u16) -> Result<()> {
    let body = String::from_utf8_lossy(&response.body);
    ensure!(response.status == status, "{} instead of {status}: {body:.200}", response.status);
    Ok(())
}

/// Sends a request with a body of unknown length. `head` is its first line without the version, and further lines.
async fn send_chunks(address: &str, head: &[&str], chunks: &[&[u8]]) -> Result<Response> {
    let lines: String = head[1..].iter().map(|line| format!("{line}\r\n")).collect();
    let own = format!("Host: {address}\r\nConnection: close\r\nTransfer-Encoding: chunked");
    let mut request = format!("{} HTTP/1.1\r\n{lines}{own}\r\n\r\n", head[0]).into_bytes();
    for chunk in chunks.iter().copied().chain([&b""[..]]) {
        request.extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
    }
    client().exchange(address, &request).await
}

async fn value_of(address: &str, key: &str) -> Result<Vec<u8>> {
    let found = client().send(address, &format!("GET /keys/{key}"), &[], b"").await?;
    expect(&found, 200)?;
    Ok(found.body)
}

async fn bodies_come_in_chunks(address: &str) -> Result<()> {
    let value: Vec<u8> = (0..=u8::MAX).cycle().take(300_001).collect();
    let chunks: Vec<&[u8]> = value.chunks(7001).collect();
    expect(&send_chunks(address, &["PUT /keys/chunks"], &chunks).await?, 200)?;
    ensure!(value_of(address, "chunks").await? == value, "another value was stored");
    expect(&send_chunks(address, &["PATCH /keys/chunks?ttl=1h"], &[]).await?, 200)?;
    expect(&send_chunks(address, &["PATCH /keys/chunks?ttl=1h"], &[b"x"]).await?, 400)?;
    expect(&send_chunks(address, &["POST /transactions"], &[]).await?, 200)?;
    let text = "v".repeat(100_000);
    let batch =
        [&br#"{"writes":[{"op":"put","key":"chunks","value":""#[..], text.as_bytes(), b"\"}]}"];
    expect(&send_chunks(address, &["POST /batch"], &batch).await?, 415)?;
    let head = ["POST /batch", "Content-Type: application/json"];
    expect(&send_chunks(address, &head, &batch).await?, 200)?;
    let compressed = ["PUT /keys/chunks", "Transfer-Encoding: gzip"];
    ensure!(send_chunks(address, &compressed, &[b"x"]).await?.status >= 400, "gzip was stored");
    let broken = format!(
        "PUT /keys/chunks HTTP/1.1\r\nHost: {address}\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\nz\r\n"
    );
    expect(&client().exchange(address, broken.as_bytes()).await?, 400)?;
    ensure!(value_of(address, "chunks").await? == text.as_bytes(), "another value was stored");
    Ok(())
}

/// One request over HTTP/2, frame by frame (RFC 9113).
struct Frames(TcpStream);

impl Frames {
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;

    /// Sends a head that a body follows.
    async fn open(address: &str, method: &str, path: &str, more: &[(&str, &str)]) -> Result<Self> {
        let mut frames = Self(TcpStream::connect(address).await?);
        frames.0.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await?;
        frames.send(Self::SETTINGS, 0, &[]).await?;
        let own =
            [(":method", method), (":scheme", "http"), (":authority", address), (":path", path)];
        let mut block = Vec::new();
        for (name, value) in own.iter().chain(more) {
            // A literal without indexing (RFC 7541, section 6.2.2).
            block.push(0);
            for text in [name, value] {
                block.push(u8::try_from(text.len())?);
                block.extend(text.bytes());
            }
        }
        frames.send(Self::HEADERS, Self::END_HEADERS, &block).await?;
        Ok(frames)
    }

    async fn send(&mut self, kind: u8, flags: u8, payload: &[u8]) -> Result<()> {
        let length = u32::try_from(payload.len())?.to_be_bytes();
        let stream = u8::from(kind <= Self::HEADERS);
        let frame = [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat();
        Ok(self.0.write_all(&frame).await?)
    }

    /// The payload of the next frame of this kind.
    async fn receive(&mut self, wanted: u8) -> Result<Vec<u8>> {
        loop {
            let mut head = [0; 9];
            tokio::time::timeout(LIMIT, self.0.read_exact(&mut head)).await??;
            let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
            self.0.read_exact(&mut payload).await?;
            match head[3] {
                Self::RESET => bail!("the stream was reset"),
                kind if kind == wanted => return Ok(payload),
                _ => {}
            }
        }
    }

    async fn answer(&mut self) -> Result<Value> {
        Ok(serde_json::from_slice(&self.receive(Self::DATA).await?)?)
    }
}

async fn bodies_come_in_frames(address: &str) -> Result<()> {
    client().send(address, "PUT /keys/frames", &[], b"old").await?;
    for (method, more, body) in [
        ("PATCH", &[("content-length", "0")][..], ""),
        ("PATCH", &[][..], ""),
        ("PUT", &[][..], "new"),
    ] {
        let mut frames = Frames::open(address, method, "/keys/frames?ttl=1h", more).await?;
        // The answer shows that the server has the head before the body.
        frames.send(Frames::PING, 0, &[0; 8]).await?;
        frames.receive(Frames::PING).await?;
        frames.send(Frames::DATA, Frames::END_STREAM, body.as_bytes()).await?;
        let answer = frames.answer().await?;
        ensure!(answer["version"].is_string(), "{method} {more:?}: {answer}");
    }
    ensure!(value_of(address, "frames").await? == b"new");
    Ok(())
}

async fn a_refusal_reaches_a_client_that_still_sends(address: &str) -> Result<()> {
    // More than the buffers of both sockets hold. This client reads only after it has sent everything.
    let large = vec![b'x'; 3 * VALUE_BYTES_MAX + 1];
    for (request, status) in [("PUT /keys/a", 413), ("POST /batch", 413), ("PUT /keys/_/a", 403)] {
        expect(&client().send(address, request, &[JSON], &large).await.context(request)?, status)?;
    }
    expect(&send_chunks(address, &["PUT /keys/a"], &[&large]).await?, 413)?;

    let head = format!("PUT /keys/_/a HTTP/1.1\r\nHost: {address}\r\nExpect: 100-continue\r\n");
    let head = format!("{head}Content-Length: 2000\r\n\r\n");
    let refused = client().exchange(address, head.as_bytes()).await?;
    expect(&refused, 403)?;
    ensure!(refused.head.contains("connection: close"), "{}", refused.head);

    let length = large.len().to_string();
    let mut frames =
        Frames::open(address, "PUT", "/keys/a", &[("content-length", &length)]).await?;
    ensure!(frames.answer().await?["status"] == 413);
    frames.send(Frames::DATA, 0, &large[..1000]).await?;
    frames.send(Frames::PING, 0, &[0; 8]).await?;
    frames.receive(Frames::PING).await.map(drop)
}

async fn conditions_are_never_ignored(address: &str) -> Result<()> {
    let version =
        client().send(address, "PUT /keys/tagged", &[], b"v").await?.json()?["version"].take();
    let (tag, weak, several) =
        (version.to_string(), format!("W/{version}"), format!("\"1\", {version}"));
    for (request, headers, status) in [
        ("GET /keys/tagged", vec![("If-Match", "\"1\"")], 412),
        ("HEAD /keys/tagged", vec![("If-Match", "\"1\"")], 412),
        ("GET /keys/tagged", vec![("If-Match", weak.as_str())], 412),
        ("GET /keys/tagged", vec![("If-Match", "\"1\""), ("If-None-Match", tag.as_str())], 412),
        ("GET /keys/tagged", vec![("If-Match", tag.as_str())], 200),
        ("GET /keys/tagged", vec![("If-Match", several.as_str())], 200),
        ("GET /keys/tagged", vec![("If-Match", "*")], 200),
        (
            "GET /keys/tagged",
            vec![("If-None-Match", "\"1\""), ("If-None-Match", tag.as_str())],
            304,
        ),
        ("GET /keys/absent", vec![("If-Match", "*")], 404),
        ("GET /keys?prefix=tagged", vec![("If-Match", tag.as_str())], 400),
        ("GET /keys?prefix=tagged", vec![("If-None-Match", tag.as_str())], 200),
        ("POST /transactions", vec![("If-None-Match", "*")], 400),
    ] {
        let response = client().send(address, request, &headers, b"").await?;
        expect(&response, status).with_context(|| format!("{request} {headers:?}"))?;
        if status == 412 && request.starts_with("GET") {
            ensure!(response.json()?["current_version"] == version);
        }
    }
    Ok(())
}

async fn documents_have_one_form(address: &str) -> Result<()> {
    for (path, body, status) in [
        ("/batch", r#"[[{"op":"put","key":"a","value":"1"}],null,null,null]"#, 400),
        ("/batch", r#"{"writes":[["put","a",null,"1",null,null]]}"#, 400),
        ("/batch", r#"{"writes":[{"op":{"put":null},"key":"a","value":"1"}]}"#, 400),
        ("/transactions", r#"["snapshot",null]"#, 400),
        ("/auth/login", r#"["ann","secret"]"#, 400),
        ("/transactions", "\u{feff}{\"timeout_ms\":1500.0}", 200),
    ] {
        let response =
            client().send(address, &format!("POST {path}"), &[JSON], body.as_bytes()).await?;
        expect(&response, status).context(body)?;
    }
    let binary_name = client().send(address, "DELETE /auth/users/%ff", &[], b"").await?;
    ensure!(binary_name.json()?["field"] == "name");
    Ok(())
}

async fn queries_have_the_habits_of_languages(address: &str) -> Result<()> {
    client().send(address, "PUT /keys/listed", &[], b"v").await?;
    let accept = [("Accept", "application/json, application/x-ndjson;q=0.5")];
    for flag in ["keys_only=True", "keys_only=1", "keys%5Fonly"] {
        let request = format!("GET /keys?prefix=listed&{flag}");
        let page = client().send(address, &request, &accept, b"").await?.json()?;
        let entry = &page["entries"][0];
        ensure!(entry["key"] == "listed" && entry["value"].is_null(), "{flag}: {page}");
    }
    Ok(())
}

async fn a_page_writes_through_a_proxy(address: &str) -> Result<()> {
    for (headers, status) in [
        ("Origin: https://shop.example\r\nSec-Fetch-Site: same-origin", 200),
        ("Origin: http://shop.example\r\nX-Forwarded-Host: shop.example", 200),
        ("Origin: https://other.example\r\nSec-Fetch-Site: cross-site", 403),
        ("Origin: http://other.example\r\nX-Forwarded-Host: shop.example", 403),
    ] {
        let request = format!("PUT /keys/page HTTP/1.0\r\nHost: localhost\r\n{headers}\r\n\r\n");
        let response = client().exchange(address, request.as_bytes()).await?;
        expect(&response, status).context(headers)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_source_is_told_to_reconnect_to_a_gateway_that_stops() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let address = &cluster.gateways[0].http.clone();
    let events = [("Accept", "text/event-stream")];
    expect(&client().send(address, "GET /watch?kinds=none", &events, b"").await?, 400)?;

    // The gateway waits for this upload before it ends.
    let mut upload = TcpStream::connect(address).await?;
    let head = format!("PUT /keys/a HTTP/1.1\r\nHost: {address}\r\nExpect: 100-continue\r\n");
    upload.write_all(format!("{head}Content-Length: 1\r\n\r\n").as_bytes()).await?;
    tokio::time::timeout(LIMIT, upload.read_exact(&mut [0; "HTTP/1.1 100".len()])).await??;
    cluster.gateways[0].child()?.signal("-TERM")?;
    wait::until("other clients are refused", LIMIT, async || {
        expect(&client().send(address, "GET /watch?timeout_ms=1", &[], b"").await?, 503)
    })
    .await?;
    let refused = client().send(address, "GET /watch", &events, b"").await?;
    drop(upload);

    expect(&refused, 200)?;
    ensure!(refused.head.contains("content-type: text/event-stream"), "{}", refused.head);
    let text = String::from_utf8(refused.body)?;
    let data = text.strip_prefix("retry: 1000\nevent: error\ndata: ").context(text.clone())?;
    let problem: Value = serde_json::from_str(data.strip_suffix("\n\n").context("no end")?)?;
    ensure!(problem["status"] == 503 && problem["retry"] == "safe", "{problem}");
    cluster.gateways[0].child()?.wait_for_exit(LIMIT).await?;
    cluster.gateways[0].kill()?;
    cluster.finish(&[]).await
}
