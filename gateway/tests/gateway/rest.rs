//! The REST interface: values, conditions, lists, errors, and requests of browsers.

use crate::fake::{Fake, Fault, client};
use crate::http::{Answer, send};
use rangedb_gateway::Server;
use rangedb_proto::internal::v1::node_error::{Corrupt, Kind};
use rangedb_service::Bytes;
use rangedb_types::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use serde_json::{Value, json};

async fn get(server: &Server, path: &str) -> Answer {
    send(server, &format!("GET {path}"), &[], b"").await
}

async fn put(server: &Server, path: &str, headers: &[(&str, &str)], value: &[u8]) -> Answer {
    send(server, &format!("PUT {path}"), headers, value).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_is_written_read_and_deleted() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let written = put(&server, "/keys/a/b", &[], b"v\0\xff").await;
    assert_eq!(written.status, 200, "{written:?}");
    let version = written.json()["version"].as_str().unwrap().to_owned();
    let tag = format!("\"{version}\"");
    assert_eq!(written.header("etag"), Some(&tag[..]));

    let read = get(&server, "/keys/a%2Fb").await;
    assert_eq!((read.status, &read.body[..]), (200, &b"v\0\xff"[..]));
    assert_eq!(read.header("etag"), Some(&tag[..]));
    assert_eq!(read.header("content-length"), Some("3"));
    assert_eq!(read.header("content-type"), Some("application/octet-stream"));
    let head = send(&server, "HEAD /keys/a/b", &[], b"").await;
    assert_eq!(
        (head.status, head.header("content-length"), &head.body[..]),
        (200, Some("3"), &b""[..])
    );
    let known = send(&server, "GET /keys/a/b", &[("If-None-Match", tag.as_str())], b"").await;
    assert_eq!((known.status, &known.body[..]), (304, &b""[..]));

    let deleted = send(&server, "DELETE /keys/a/b", &[], b"").await;
    assert!(deleted.json()["version"].is_string(), "{deleted:?}");
    let absent = get(&server, "/keys/a/b").await;
    assert_eq!((absent.status, absent.code()), (404, "not_found".to_owned()));
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn conditions_use_etags() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let absent = [("If-None-Match", "*")];
    let first = put(&server, "/keys/k", &absent, b"1").await;
    let tag = first.header("etag").unwrap().to_owned();
    let again = put(&server, "/keys/k", &absent, b"2").await;
    assert_eq!((again.status, again.code()), (412, "condition_failed".to_owned()));
    assert_eq!(again.json()["current_version"], first.json()["version"]);
    assert_eq!(put(&server, "/keys/k", &[("If-Match", tag.as_str())], b"2").await.status, 200);
    for method in ["PUT", "DELETE"] {
        let stale =
            send(&server, &format!("{method} /keys/k"), &[("If-Match", tag.as_str())], b"3").await;
        assert_eq!(stale.status, 412, "{method}");
    }
    assert_eq!(get(&server, "/keys/k").await.body, b"2");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_put_is_applied_once() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let key = [("Idempotency-Key", "8e03978e-40d5-43e8-bc93-6894a57f9324")];
    fake.store.take_requests();
    let first = put(&server, "/keys/k", &key, b"mine").await;
    put(&server, "/keys/k", &[], b"theirs").await;
    let again = put(&server, "/keys/k", &key, b"mine").await;
    assert_eq!((again.status, again.body), (200, first.body));
    assert_eq!(get(&server, "/keys/k").await.body, b"theirs");
    let identities = fake.store.take_writes();
    let id = 0x8e03_978e_40d5_43e8_bc93_6894_a57f_9324_u128.to_be_bytes();
    assert_eq!(identities[0].1.request_id, &id[..]);
    server.shutdown().await.unwrap();
}

/// A gateway that lists 30 keys in three ranges, each led by another node.
async fn filled(fake: &Fake) -> Server {
    let mut settings = fake.settings();
    settings.page_bytes = Bytes(50);
    let server = fake.gateway(settings).await;
    let client = client(&server).await;
    for number in 0..30 {
        client.put(format!("key/{number:02}"), format!("value {number}")).await.unwrap();
    }
    fake.store.split(&["key/10", "key/20"]);
    server
}

fn keys(entries: &[Value]) -> Vec<&str> {
    entries.iter().map(|entry| entry["key"].as_str().unwrap()).collect()
}

fn expected(numbers: impl Iterator<Item = u32>) -> Vec<String> {
    numbers.map(|number| format!("key/{number:02}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_follow_each_other() {
    let fake = Fake::start(3).await;
    let server = filled(&fake).await;
    for (query, numbers) in [
        ("prefix=key/&limit=7", (0..30).collect::<Vec<_>>()),
        ("start=key/05&end=key/25&limit=5", (5..25).collect()),
        ("prefix=key/&limit=7&reverse", (0..30).rev().collect()),
        ("prefix=key/", (0..30).collect()),
    ] {
        let (mut found, mut versions, mut cursor) = (Vec::new(), Vec::new(), String::new());
        loop {
            let page = get(&server, &format!("/keys?{query}{cursor}")).await.json();
            let entries = page["entries"].as_array().unwrap();
            found.extend(keys(entries).into_iter().map(str::to_owned));
            versions.push(page["version"].clone());
            let Some(next) = page["cursor"].as_str() else { break };
            cursor = format!("&cursor={next}");
        }
        assert_eq!(found, expected(numbers.into_iter()), "{query}");
        assert!(versions.iter().all(|version| *version == versions[0]), "{versions:?}");
    }
    let page = get(&server, "/keys?limit=1&keys_only").await.json();
    assert!(page["entries"][0].get("value").is_none(), "{page}");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_with_a_last_line_or_an_error() {
    let fake = Fake::start(3).await;
    let server = filled(&fake).await;
    let lines = async || {
        let accept = [("Accept", "application/x-ndjson")];
        let answer = send(&server, "GET /keys?prefix=key/", &accept, b"").await;
        assert_eq!(answer.status, 200, "{answer:?}");
        assert_eq!(answer.header("content-type"), Some("application/x-ndjson"));
        let lines = answer.text().lines().map(|line| serde_json::from_str(line).unwrap());
        lines.collect::<Vec<Value>>()
    };
    let mut complete = lines().await;
    assert_eq!(complete.pop(), Some(json!({ "end": true })));
    assert_eq!(keys(&complete), expected(0..30));
    assert_eq!(complete[3]["value"], "value 3");

    // The damage lasts: a node that answers slowly is also read ahead, and the scan repeats an early read that fails.
    fake.store.inject(3, vec![Fault::Refuse(Kind::Corrupt(Corrupt::default())); 100]);
    let mut broken = lines().await;
    let error = broken.pop().unwrap();
    assert_eq!(error["error"]["code"], "data_loss", "{error}");
    assert_eq!(keys(&broken), expected(0..20));
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_is_deleted_only_with_bounds() {
    let fake = Fake::start(3).await;
    let server = filled(&fake).await;
    for query in ["", "?prefix=", "?start=key/05", "?end=key/05", "?start=&end=key/05"] {
        let refused = send(&server, &format!("DELETE /keys{query}"), &[], b"").await;
        assert_eq!(
            (refused.status, refused.code()),
            (400, "invalid_request".to_owned()),
            "{query}"
        );
    }
    for query in ["?start=key/05&end=key/10", "?start=key/10&end=key/15", "?start=key/20&end=key/3"]
    {
        let deleted = send(&server, &format!("DELETE /keys{query}"), &[], b"").await;
        assert_eq!(deleted.status, 200, "{deleted:?}");
    }
    let left = get(&server, "/keys").await.json();
    assert_eq!(keys(left["entries"].as_array().unwrap()), expected((0..5).chain(15..20)));
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_are_problem_documents() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let long = format!("GET /keys/{}", "a".repeat(KEY_BYTES_MAX + 1));
    let huge = (VALUE_BYTES_MAX + 1).to_string();
    let json = ("Content-Type", "application/json");
    for (request, headers, status, code) in [
        ("GET /keys/", vec![], 400, "invalid_request"),
        (long.as_str(), vec![], 400, "invalid_request"),
        ("GET /keys/%f", vec![], 400, "invalid_request"),
        ("GET /keys/a?att=1", vec![], 400, "invalid_request"),
        ("GET /keys/a?at=x", vec![], 400, "invalid_request"),
        ("GET /keys?limit=0", vec![], 400, "invalid_request"),
        ("GET /keys?cursor=x", vec![], 400, "invalid_request"),
        ("GET /keys?start=b&end=a", vec![], 400, "invalid_request"),
        ("PUT /keys/_/cluster", vec![], 403, "system_key_refused"),
        ("POST /keys/a", vec![], 405, "method_not_allowed"),
        ("PUT /keys/a", vec![("Content-Length", huge.as_str())], 413, "too_large"),
        ("PUT /keys/a", vec![("Content-Encoding", "gzip")], 415, "unsupported_content_encoding"),
        ("PUT /keys/a", vec![("Content-Range", "bytes 0-0/2")], 400, "invalid_request"),
        ("PUT /keys/a", vec![("Idempotency-Key", "")], 400, "invalid_request"),
        (
            "PUT /keys/a",
            vec![("Idempotency-Key", "1"), ("Seen-Version", "x")],
            400,
            "invalid_request",
        ),
        ("PUT /keys/a", vec![("If-Match", "*")], 400, "invalid_request"),
        ("PUT /keys/a", vec![("Timeout-Ms", "1s")], 400, "invalid_request"),
        ("PUT /keys/a", vec![("Origin", "https://evil.example")], 403, "foreign_origin"),
        ("PUT /keys/a", vec![("Sec-Fetch-Site", "cross-site")], 403, "foreign_origin"),
        ("PUT /keys/a", vec![("Host", "evil.example")], 421, "foreign_host"),
        ("GET /increment/a", vec![], 405, "method_not_allowed"),
        ("POST /batch", vec![], 415, "unsupported_media_type"),
        ("POST /batch", vec![json], 400, "invalid_request"),
        ("POST /batch", vec![json, ("Idempotency-Key", "1")], 400, "invalid_request"),
        ("POST /batch", vec![json, ("If-Match", "\"1\"")], 400, "invalid_request"),
        ("POST /transactions/commit", vec![json], 400, "invalid_request"),
        ("PATCH /keys/a", vec![], 400, "invalid_request"),
        ("PUT /keys/a?ttl=30", vec![], 400, "invalid_request"),
        ("GET /keys?count&limit=5", vec![], 400, "invalid_request"),
        ("GET /watch?kinds=puts", vec![], 400, "invalid_request"),
        ("GET /watch?key=a&prefix=a", vec![], 400, "invalid_request"),
        ("GET /watch", vec![("Last-Event-ID", "x")], 400, "invalid_request"),
        ("GET /watch", vec![("Require-Placement", "yes")], 400, "invalid_request"),
        // A version in the future.
        ("GET /watch?from=9223372036854775807", vec![], 400, "invalid_request"),
    ] {
        let body: &[u8] = if request.starts_with("GET") { b"" } else { b"{}" };
        let answer = send(&server, request, &headers, body).await;
        let request = &request[..request.len().min(40)];
        assert_eq!(answer.status, status, "{request} {headers:?}: {answer:?}");
        assert_eq!(answer.code(), code, "{request} {headers:?}");
        assert!(!answer.head.iter().any(|line| line.starts_with("access-control")));
    }
    assert_eq!(get(&server, "/keys/a").await.status, 404, "nothing was written");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_outcome_names_the_key_for_the_retry() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    fake.store.inject(1, vec![Fault::ApplyAndHang; 10]);
    let unknown = put(&server, "/keys/k?timeout_ms=300", &[], b"mine").await;
    assert_eq!((unknown.status, unknown.code()), (504, "outcome_unknown".to_owned()));
    let problem = unknown.json();
    assert_eq!(problem["retry"], "outcome_unknown");
    fake.store.clear_faults();
    put(&server, "/keys/k", &[], b"theirs").await;
    let key = problem["idempotency_key"].as_str().unwrap();
    assert_eq!(put(&server, "/keys/k", &[("Idempotency-Key", key)], b"mine").await.status, 200);
    assert_eq!(get(&server, "/keys/k").await.body, b"theirs", "the first attempt was applied");
    server.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_description_has_every_method() {
    let fake = Fake::start(1).await;
    let server = fake.gateway(fake.settings()).await;
    let document = get(&server, "/openapi.json").await.json();
    for (path, operations) in document["paths"].as_object().unwrap() {
        let refused =
            send(&server, &format!("OPTIONS {}", path.replace("{key}", "k")), &[], b"").await;
        assert_eq!(refused.status, 405, "{path}");
        let allowed = refused.header("allow").unwrap().to_lowercase();
        let mut allowed: Vec<&str> = allowed.split(',').filter(|name| *name != "head").collect();
        allowed.sort_unstable();
        let mut described: Vec<&String> = operations.as_object().unwrap().keys().collect();
        described.sort_unstable();
        assert_eq!(allowed, described, "{path}");
    }
    server.shutdown().await.unwrap();
}
