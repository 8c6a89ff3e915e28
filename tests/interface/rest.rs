//! Routes, parameters, headers and JSON fields of HTTP, from the responses of a real cluster. The gateway refuses
//! unknown parameters and members, and its refusal lists those that it accepts.

use crate::json::{add_fields, documents};
use crate::record::{self, Items};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::http::{HttpClient, Response};
use rangedb_tests::secured::{ADMIN, ADMIN_PASSWORD};
use rangedb_tests::{ProcessCluster, Topology, wait};
use serde_json::{Value, json};
use std::time::Duration;

const WATCH_LIMIT: Duration = Duration::from_secs(60);
const METHODS: [&str; 6] = ["GET", "HEAD", "PUT", "PATCH", "POST", "DELETE"];
/// The routes of every server.
const OPERATIONAL: [&str; 5] =
    ["GET /health/live", "GET /health/ready", "GET /metrics", "GET /log", "PUT /log?filter="];
/// Headers of responses that say nothing about their route.
const STANDARD_HEADERS: [&str; 7] = [
    "cache-control",
    "connection",
    "content-length",
    "content-type",
    "date",
    "transfer-encoding",
    "x-content-type-options",
];
/// Paths that end with a name, and how the description writes it.
const NAMED: [(&str, &str); 4] = [
    ("/keys/", "{key}"),
    ("/increment/", "{key}"),
    ("/auth/roles/", "{name}"),
    ("/auth/users/", "{name}"),
];

/// Places in request bodies, and a body with an unknown member or value there.
const BODIES: &[(&str, &str, &str)] = &[
    ("POST /auth/api-keys", ".", r#"{"?":0}"#),
    ("POST /auth/login", ".", r#"{"?":0}"#),
    ("POST /batch", ".", r#"{"?":0}"#),
    ("POST /batch", ".conditions[].", r#"{"conditions":[{"?":0}]}"#),
    ("POST /batch", ".otherwise[].", r#"{"otherwise":[{"?":0}]}"#),
    ("POST /batch", ".then[].", r#"{"then":[{"?":0}]}"#),
    ("POST /batch", ".writes[].", r#"{"writes":[{"?":0}]}"#),
    ("POST /batch", ".writes[].op = ", r#"{"writes":[{"op":"?"}]}"#),
    ("POST /query", ".", r#"{"?":0}"#),
    ("POST /share", ".", r#"{"?":0}"#),
    ("POST /share", ".operations[].", r#"{"operations":[{"?":0}]}"#),
    ("POST /transactions", ".", r#"{"?":0}"#),
    ("POST /transactions", ".isolation = ", r#"{"isolation":"?"}"#),
    ("POST /transactions/commit", ".", r#"{"?":0}"#),
    ("POST /transactions/commit", ".reads[].", r#"{"reads":[{"?":0}]}"#),
    ("POST /transactions/commit", ".writes[].", r#"{"writes":[{"?":0}]}"#),
    ("POST /transactions/rollback", ".", r#"{"?":0}"#),
    ("PUT /auth/roles/a", ".", r#"{"?":0}"#),
    ("PUT /auth/users/a", ".", r#"{"?":0}"#),
];

const QUERY: &str = r#"{"sql":"SELECT count(*) FROM 'a'"}"#;

/// Requests that succeed, in their order, and their bodies.
const REQUESTS: &[(&str, &str)] = &[
    ("PUT /keys/a?ttl=1h", "1"),
    ("PATCH /keys/a?ttl=1h", ""),
    ("POST /increment/a", ""),
    ("GET /keys/a", ""),
    ("POST /batch", r#"{"writes":[{"op":"put","key_base64":"/w==","value_base64":"/w=="}]}"#),
    (
        "POST /batch",
        r#"{"conditions":[{"key":"a","exists":true},{"key_base64":"/w==","exists":true}],
            "then":[{"op":"get","key":"a"},{"op":"get","key_base64":"/w=="}]}"#,
    ),
    ("GET /keys", ""),
    ("GET /keys?limit=1", ""),
    ("GET /keys?count", ""),
    ("GET /keys?delimiter=a", ""),
    ("POST /query", QUERY),
    ("POST /share", r#"{"operations":[{"begin":{},"get":{"key":"a"}}]}"#),
    ("POST /share", r#"{"operations":[{"range":{"limit":1}}]}"#),
    ("PUT /keys/a", "2"),
    ("PUT /keys/%ff", "2"),
    ("DELETE /keys/%ff", ""),
    ("DELETE /keys?prefix=b", ""),
    ("DELETE /keys?start=%fe&end=%ff", ""),
    ("PUT /auth/roles/a", r#"{"grants":["read:a"]}"#),
    ("PUT /auth/users/a", r#"{"roles":["a"]}"#),
    ("POST /auth/api-keys", r#"{"roles":["a"]}"#),
    ("GET /auth/api-keys", ""),
    ("GET /auth/roles", ""),
    ("GET /auth/users", ""),
    ("GET /auth/whoami", ""),
];

/// Sends requests as the administrator and collects items.
struct Rest {
    client: HttpClient,
    address: String,
    authorization: String,
    items: Items,
}

impl Rest {
    async fn send(
        &self,
        request: &str,
        header: Option<(&str, &str)>,
        body: &str,
    ) -> Result<Response> {
        let mut headers =
            vec![("Authorization", &*self.authorization), ("Content-Type", "application/json")];
        headers.extend(header);
        self.client.send(&self.address, request, &headers, body.as_bytes()).await
    }

    /// Adds the status, the headers and the fields of a response.
    fn add(&mut self, request: &str, response: &Response) {
        let prefix = format!("{} -> {} ", route(request), response.status);
        let headers = response.head.lines().filter_map(|line| line.split_once(':'));
        for (name, _) in headers.filter(|(name, _)| !STANDARD_HEADERS.contains(name)) {
            self.items.insert(format!("{prefix}header {name}"));
        }
        let body = String::from_utf8_lossy(&response.body).replace("\ndata: ", "\n");
        documents(&body).iter().for_each(|it| add_fields(&mut self.items, &prefix, it));
    }

    async fn add_success(&mut self, request: &str, body: &str) -> Result<Response> {
        let response = self.send(request, None, body).await?;
        ensure!(response.status < 300, "{request}: {}", String::from_utf8_lossy(&response.body));
        self.add(request, &response);
        Ok(response)
    }

    /// The names that the refusal of an unknown name lists.
    async fn accepted(&self, request: &str, body: &str) -> Result<Vec<String>> {
        let problem = self.send(request, None, body).await?.json().unwrap_or_default();
        let names = problem["detail"].as_str().unwrap_or_default().split('`').skip(1).step_by(2);
        Ok(names.filter(|name| *name != "?").map(str::to_owned).collect())
    }

    /// Tries every method on every described path. The unknown parameter keeps the request from having an effect.
    async fn add_routes(&mut self, description: &Value) -> Result<()> {
        for path in description["paths"].as_object().context("no paths")?.keys() {
            for method in METHODS {
                let request = format!("{method} {}?unknown", path.replace(['{', '}'], ""));
                if [404, 405].contains(&self.send(&request, None, "").await?.status) {
                    continue;
                }
                self.items.insert(format!("{method} {path}"));
                for name in self.accepted(&request, "").await? {
                    self.items.insert(format!("{method} {path} ?{name}"));
                }
            }
        }
        for (request, place, body) in BODIES {
            for name in self.accepted(request, body).await? {
                self.items.insert(format!("{} <- {place}{name}", route(request)));
            }
        }
        Ok(())
    }

    /// A header is in use if the gateway refuses an invalid value of it.
    async fn add_request_headers(&mut self) -> Result<()> {
        for (request, name) in [
            ("DELETE /keys/a", "Idempotency-Key"),
            ("DELETE /keys/a", "If-Match"),
            ("DELETE /keys/a", "If-None-Match"),
            ("GET /keys/a", "Timeout-Ms"),
            ("GET /watch?timeout_ms=1", "Cluster-Id"),
            ("GET /watch?timeout_ms=1", "Last-Event-ID"),
            ("GET /watch?timeout_ms=1", "Require-Placement"),
            ("POST /increment/a", "Idempotency-Key"),
            ("PUT /keys/a", "Idempotency-Key"),
            ("PUT /keys/a", "If-Match"),
            ("PUT /keys/a", "If-None-Match"),
        ] {
            let response = self.send(request, Some((name, "é")), "").await?;
            if response.json().is_ok_and(|problem| problem["field"] == name) {
                self.items.insert(format!("{} <- header {name}", route(request)));
            }
        }
        Ok(())
    }

    async fn add_responses(&mut self) -> Result<()> {
        let begun = self.add_success("POST /transactions", "{}").await?.json()?;
        for (request, body) in REQUESTS {
            self.add_success(request, body).await?;
        }
        let writes = json!([{ "op": "put", "key": "last", "value": "1" }]);
        let commit = json!({ "token": begun["token"], "reads": [], "writes": writes });
        self.add_success("POST /transactions/commit", &commit.to_string()).await?;
        let login = json!({ "username": ADMIN, "password": ADMIN_PASSWORD });
        self.add_success("POST /auth/login", &login.to_string()).await?;
        for (request, header) in [
            ("GET /keys", ("Accept", "application/x-ndjson")),
            ("GET /keys/a", ("Timeout-Ms", "0")),
            ("PUT /keys/a", ("If-None-Match", "*")),
        ] {
            let response = self.send(request, Some(header), "").await?;
            self.add(request, &response);
        }
        let lines =
            self.send("POST /query", Some(("Accept", "application/x-ndjson")), QUERY).await?;
        self.add("POST /query", &lines);
        let version = self.add_success("PUT /keys/a", "3").await?.json()?["version"].to_string();
        let unchanged = self.send("GET /keys/a", Some(("If-None-Match", &version)), "").await?;
        self.add("GET /keys/a", &unchanged);
        let from = begun["id"].as_str().context("a transaction has an id")?;
        let watch = format!("GET /watch?previous&timeout_ms=500&from={from}");
        let events = wait::until("the watch has all changes", WATCH_LIMIT, async || {
            let events = self.send(&watch, None, "").await?;
            ensure!(String::from_utf8_lossy(&events.body).contains("\"last\""), "{events:?}");
            Ok(events)
        });
        let events = events.await?;
        self.add(&watch, &events);
        Ok(())
    }
}

/// The method and the described path of a request.
fn route(request: &str) -> String {
    let route = request.split('?').next().unwrap_or(request);
    let named = NAMED.iter().find_map(|(path, name)| {
        route.split_once(path).map(|(method, _)| format!("{method}{path}{name}"))
    });
    named.unwrap_or_else(|| route.to_owned())
}

/// Adds the members and values of the described schemas, which include those of errors that are hard to cause.
fn add_schemas(items: &mut Items, description: &Value) {
    for (name, schema) in description["components"]["schemas"].as_object().into_iter().flatten() {
        for (member, property) in schema["properties"].as_object().into_iter().flatten() {
            let item = format!("openapi.json {name}.{member}");
            let values = property["enum"].as_array().into_iter().flatten();
            items.extend(values.map(|value| format!("{item} = {value}")));
            items.insert(item);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_route_parameter_or_field_of_http_disappears() -> Result<()> {
    let topology =
        Topology { placement: 1, nodes: 1, gateways: 1, secure: true, ..Topology::default() };
    let mut cluster = ProcessCluster::start(topology).await?;
    let mut rest = Rest {
        client: cluster.secured()?.https()?,
        address: cluster.gateways[0].http.clone(),
        authorization: format!("Bearer {}", cluster.secured()?.admin_key()),
        items: Items::new(),
    };
    let description = rest.send("GET /openapi.json", None, "").await?.json()?;
    add_schemas(&mut rest.items, &description);
    rest.add_routes(&description).await?;
    rest.add_request_headers().await?;
    rest.add_responses().await?;
    for server in cluster.servers() {
        for request in OPERATIONAL {
            let status = rest.client.send(&server.http, request, &[], b"").await?.status;
            // Changing the log filter needs a certificate, and readiness may be refused.
            if [200, 403, 503].contains(&status) {
                rest.items.insert(format!("{} {request}", server.kind.program()));
            }
        }
    }
    cluster.finish(&[]).await?;
    record::check("rest", &rest.items)
}
