//! `openapi.json` against a real gateway: it allows the answers, and not the requests that are refused. The part
//! `openapi` of the long tests does the same with generated requests and a complete validator.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::http::{self, Response};
use rangedb_tests::{ProcessCluster, Topology};
use serde_json::{Value, json};
use std::collections::BTreeSet;

const JSON: &str = "application/json";

struct Described {
    address: String,
    document: Value,
    wrong: Vec<String>,
}

impl Described {
    /// What a reference refers to, or the object itself.
    fn resolved<'a>(&'a self, object: &'a Value) -> &'a Value {
        let path = object["$ref"].as_str().and_then(|path| path.strip_prefix('#'));
        path.and_then(|path| self.document.pointer(path)).unwrap_or(object)
    }

    /// Validates by the keywords of JSON Schema that concern the structure.
    fn allows(&self, schema: &Value, value: &Value) -> bool {
        let schema = self.resolved(schema);
        let list = |keyword: &str| schema[keyword].as_array();
        let matching =
            |parts: &Vec<Value>| parts.iter().filter(|it| self.allows(it, value)).count();
        let kind = json!(match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        });
        let members_fit = value.as_object().is_none_or(|members| {
            let mut required = list("required").into_iter().flatten().filter_map(Value::as_str);
            required.all(|name| members.contains_key(name))
                && members.iter().all(|(name, member)| match schema["properties"].get(name) {
                    Some(schema) => self.allows(schema, member),
                    None => schema["additionalProperties"] != false,
                })
        });
        let length = value.as_array().map(Vec::len).or(value.as_str().map(str::len));
        let size = value.as_u64().or(length.map(|length| length as u64));
        let minimum =
            ["minimum", "minItems", "minLength"].iter().find_map(|it| schema[it].as_u64());
        members_fit
            && (schema["type"].is_null()
                || schema["type"] == kind
                || list("type").is_some_and(|kinds| kinds.contains(&kind)))
            && list("enum").is_none_or(|values| values.contains(value))
            && schema.get("not").is_none_or(|other| !self.allows(other, value))
            && list("oneOf").is_none_or(|parts| matching(parts) == 1)
            && list("anyOf").is_none_or(|parts| matching(parts) > 0)
            && value.as_array().into_iter().flatten().all(|it| self.allows(&schema["items"], it))
            && size.zip(minimum).is_none_or(|(size, minimum)| size >= minimum)
    }

    fn operation(&self, request: &str) -> &Value {
        let (method, target) = request.split_once(' ').unwrap_or_default();
        let path = target.split('?').next().unwrap_or_default();
        let path = if path.starts_with("/keys/") { "/keys/{key}" } else { path };
        &self.document["paths"][path][method.to_lowercase()]
    }

    /// Sends a request, and checks each document of its answer.
    async fn send(&mut self, request: &str, accept: &str, body: &str) -> Result<Response> {
        let headers = [("Content-Type", JSON), ("Accept", accept)];
        let response = http::send(&self.address, request, &headers, body.as_bytes()).await?;
        let kind = response.head.lines().find_map(|line| line.strip_prefix("content-type: "));
        let responses = &self.operation(request)["responses"];
        let described = responses.get(response.status.to_string()).unwrap_or(&responses["default"]);
        let schema =
            self.resolved(described)["content"][kind.context("no type")?]["schema"].clone();
        ensure!(schema.is_object(), "{request}: {kind:?} is not described");
        for line in std::str::from_utf8(&response.body)?.lines() {
            let line = line.strip_prefix("data: ").unwrap_or(line);
            if line.starts_with('{') && !self.allows(&schema, &serde_json::from_str(line)?) {
                self.wrong.push(format!("{request} answers outside its schema: {line}"));
            }
        }
        Ok(response)
    }

    async fn post(&mut self, path: &str, body: Value, is_valid: bool) -> Result<()> {
        let request = format!("POST {path}");
        let status = self.send(&request, JSON, &body.to_string()).await?.status;
        let schema = &self.operation(&request)["requestBody"]["content"][JSON]["schema"];
        let is_allowed = self.allows(schema, &body);
        if is_allowed != is_valid || status != if is_valid { 200 } else { 400 } {
            self.wrong.push(format!("{request} {body}: allowed is {is_allowed}, status {status}"));
        }
        Ok(())
    }

    /// The refusal of an unknown parameter lists the known ones. Every route accepts `encoding`.
    async fn check_parameters(&mut self, request: &str) -> Result<()> {
        let refusal = self.send(&format!("{request}?unknown"), JSON, "").await?.json()?;
        let names = refusal["detail"].as_str().context("no detail")?.split('`').skip(1).step_by(2);
        let accepted: BTreeSet<&str> = names.collect();
        let parameters = self.operation(request)["parameters"].as_array().into_iter().flatten();
        let in_query = parameters.map(|it| self.resolved(it)).filter(|it| it["in"] == "query");
        let described = in_query.filter_map(|it| it["name"].as_str()).chain(["encoding"]).collect();
        ensure!(accepted == described, "{request} accepts {accepted:?}, not {described:?}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_description_agrees_with_the_gateway() -> Result<()> {
    let topology = Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() };
    let cluster = ProcessCluster::start(topology).await?;
    let address = cluster.gateways[0].http.clone();
    let document = http::send(&address, "GET /openapi.json", &[], b"").await?.json()?;
    let mut gateway = Described { address, document, wrong: Vec::new() };
    let begun = gateway.send("POST /transactions", JSON, "").await?.json()?;
    check_batches(&mut gateway).await?;
    check_transactions(&mut gateway, &begun["token"]).await?;
    for request in
        ["GET /keys?limit=1", "GET /keys?count", "GET /keys/absent", "DELETE /keys?prefix=z"]
    {
        gateway.send(request, JSON, "").await?;
    }
    gateway.send("GET /keys", "application/x-ndjson", "").await?;
    let from = begun["id"].as_str().context("no id")?;
    for query in [format!("previous&from={from}"), "prefix=quiet".to_owned()] {
        gateway.send(&format!("GET /watch?timeout_ms=700&{query}"), "*/*", "").await?;
    }
    for method in ["GET", "PUT", "PATCH", "DELETE"] {
        gateway.check_parameters(&format!("{method} /keys/a")).await?;
    }
    for request in ["GET /keys", "DELETE /keys", "GET /watch", "POST /batch"] {
        gateway.check_parameters(request).await?;
    }
    ensure!(gateway.wrong.is_empty(), "{}", gateway.wrong.join("\n"));
    cluster.finish(&[]).await
}

async fn check_batches(gateway: &mut Described) -> Result<()> {
    for (write, is_valid) in [
        (json!({ "op": "put", "key": "a", "value": "1", "ttl_ms": 3_600_000 }), true),
        (json!({ "op": "put", "key": "a", "value": "2", "value_base64": null }), true),
        (json!({ "op": "put", "key_base64": "/w==", "value_base64": "/w==" }), true),
        (json!({ "op": "delete", "key": "b" }), true),
        (json!({ "op": "put", "key": "a" }), false),
        (json!({ "op": "put", "value": "1" }), false),
        (json!({ "op": "get", "key": "a" }), false),
        (json!({ "op": "delete", "key": "" }), false),
        (json!({ "op": "delete", "key": "a", "key_base64": "YQ==" }), false),
        (json!({ "op": "delete", "key": "a", "value": "1" }), false),
        (json!({ "op": "delete", "key": "a", "ttl_ms": 1 }), false),
        (json!({ "op": "delete", "key": "a", "other": 1 }), false),
    ] {
        gateway.post("/batch", json!({ "writes": [write] }), is_valid).await?;
    }
    let gets = json!([{ "op": "get", "key": "a" }, { "op": "get", "key": "b" }]);
    for (conditions, is_valid) in [
        (json!([{ "key": "a", "exists": true }, { "key": "b", "exists": false }]), true),
        (json!([{ "key": "a", "version": "1" }]), true),
        (json!([]), false),
        (json!([{ "key": "a" }]), false),
        (json!([{ "key": "a", "exists": true, "value": "1" }]), false),
    ] {
        gateway.post("/batch", json!({ "conditions": conditions, "then": gets }), is_valid).await?;
    }
    gateway.post("/batch", json!({ "writes": [] }), false).await
}

async fn check_transactions(gateway: &mut Described, token: &Value) -> Result<()> {
    for (read, is_valid) in [
        (json!({ "start": "a", "end_base64": "/w==" }), true),
        (json!({ "prefix": "a" }), true),
        (json!({}), false),
        (json!({ "prefix": "a", "end": "b" }), false),
    ] {
        let commit = json!({ "token": token, "reads": [read] });
        gateway.post("/transactions/commit", commit, is_valid).await?;
    }
    gateway.post("/transactions", json!({ "level": "snapshot" }), false).await?;
    gateway.post("/transactions/rollback", json!({ "token": token }), false).await?;
    gateway.post("/transactions/rollback", json!({ "token": token, "key": "c" }), true).await
}
