//! Every REST route, for every kind of caller.
//!
//! The permission that each route needs is written down here a second time, apart from the gateway's own rules. The
//! routes come from `/openapi.json`, so a new one fails this test until it has a row.

use super::users::Column;
use super::users::Needs::{self, Admin, Identity, Nothing, Read, Write};
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::ProcessCluster;
use rangedb_tests::http::{HttpClient, Response};
use serde_json::{Value, json};

const METHODS: [&str; 7] = ["get", "put", "post", "delete", "head", "patch", "options"];
/// Routes for probes, monitoring and browsers, which are not in the description.
const OPEN: [&str; 5] = ["/console/", "/health/live", "/health/ready", "/metrics", "/openapi.json"];

/// A route in the description, what it needs, and a request that names something of others. `TOKEN` in the body is the
/// token of a transaction of the caller.
struct Row(&'static str, Needs, &'static str, &'static str);

const VAULT_WRITE: &str = r#"{"op":"put","key":"vault/key","value":"x"}"#;

const ROWS: &[Row] = &[
    Row("get /keys/{key}", Read, "GET /keys/vault/key", ""),
    Row("put /keys/{key}", Write, "PUT /keys/vault/key", "value"),
    Row("delete /keys/{key}", Write, "DELETE /keys/vault/key", ""),
    Row("patch /keys/{key}", Write, "PATCH /keys/vault/key?ttl=1h", ""),
    Row("post /increment/{key}", Write, "POST /increment/vault/count", ""),
    Row("get /keys", Read, "GET /keys?prefix=vault/", ""),
    Row("get /keys", Read, "GET /keys", ""),
    Row("delete /keys", Write, "DELETE /keys?prefix=vault/", ""),
    Row("post /query", Read, "POST /query", r#"{"sql":"SELECT * FROM 'vault/'"}"#),
    Row("post /query", Read, "POST /query", r#"{"sql":"EXPLAIN SELECT count(*) FROM ''"}"#),
    Row("post /batch", Write, "POST /batch", r#"{"writes":[WRITE]}"#),
    Row(
        "post /batch",
        Read,
        "POST /batch",
        r#"{"conditions":[{"key":"vault/key","exists":true}]}"#,
    ),
    // Each operation has a result of its own, which holds its refusal.
    Row("post /share", Identity, "POST /share", r#"{"operations":[{"get":{"key":"vault/key"}}]}"#),
    Row("post /transactions", Identity, "POST /transactions", "{}"),
    Row(
        "post /transactions/commit",
        Write,
        "POST /transactions/commit",
        r#"{"token":"TOKEN","reads":[],"writes":[WRITE]}"#,
    ),
    Row(
        "post /transactions/rollback",
        Write,
        "POST /transactions/rollback",
        r#"{"token":"TOKEN","key":"vault/key"}"#,
    ),
    Row("get /watch", Read, "GET /watch?prefix=vault/&timeout_ms=300", ""),
    Row("get /openapi.json", Nothing, "GET /openapi.json", ""),
    Row("post /auth/login", Nothing, "POST /auth/login", "{}"),
    Row("post /auth/logout", Identity, "POST /auth/logout", ""),
    Row("get /auth/whoami", Identity, "GET /auth/whoami", ""),
    Row("get /auth/users", Admin, "GET /auth/users", ""),
    Row("put /auth/users/{name}", Admin, "PUT /auth/users/nobody", r#"{"roles":["admin"]}"#),
    Row("delete /auth/users/{name}", Admin, "DELETE /auth/users/nobody", ""),
    Row("get /auth/roles", Admin, "GET /auth/roles", ""),
    Row("put /auth/roles/{name}", Admin, "PUT /auth/roles/none", r#"{"grants":[]}"#),
    Row("delete /auth/roles/{name}", Admin, "DELETE /auth/roles/none", ""),
    Row("get /auth/api-keys", Admin, "GET /auth/api-keys", ""),
    Row("post /auth/api-keys", Admin, "POST /auth/api-keys", r#"{"roles":["admin"]}"#),
    Row("delete /auth/api-keys/{id}", Admin, "DELETE /auth/api-keys/none", ""),
];

/// The routes of the console, which are not in the description.
const CONSOLE_ROWS: &[Row] = &[
    Row("", Admin, "GET /console/api/overview", ""),
    Row("", Admin, "GET /console/api/ranges", ""),
    Row("", Admin, "GET /console/api/conflicts", ""),
    Row("", Admin, "GET /console/api/costs", ""),
    Row("", Admin, "GET /console/api/backups", ""),
    Row("", Admin, "GET /console/api/replication", ""),
    Row("", Admin, "GET /console/api/events", ""),
    Row("", Admin, "GET /console/api/indexes", ""),
    Row("", Admin, "POST /console/api/indexes", r#"{"name":"","prefix_base64":"","fields":[]}"#),
];

/// Compares the answers to every caller with the table.
pub async fn check(cluster: &ProcessCluster, columns: &[Column]) -> Result<()> {
    let address = &cluster.gateways[0].http;
    let https = cluster.secured()?.https()?;
    check_table(&https, address).await?;
    let mut wrong = Vec::new();
    for column in columns {
        let owner = if column.has_identity() { column } else { columns.last().context("admin")? };
        let begun = owner.caller.http(&https, address, "POST /transactions", "{}").await?.json()?;
        let token = begun["token"].as_str().context("a token")?;
        for Row(_, needs, request, body) in
            ROWS.iter().chain(CONSOLE_ROWS).filter(|row| row.1 != Nothing)
        {
            let body = body.replace("TOKEN", token).replace("WRITE", VAULT_WRITE);
            let response = column.caller.http(&https, address, request, &body).await?;
            if let Err(problem) = check_answer(column, *needs, &response) {
                wrong.push(format!("{} sends {request}: {problem}", column.name));
            }
            if !column.has_identity() {
                // Nothing is checked before the identity: neither the query nor the body.
                let separator = if request.contains('?') { '&' } else { '?' };
                let request = format!("{request}{separator}nonsense=1");
                let response = column.caller.http(&https, address, &request, "{").await?;
                if let Err(problem) = check_answer(column, *needs, &response) {
                    wrong.push(format!("{} sends {request}: {problem}", column.name));
                }
            }
        }
    }
    ensure!(wrong.is_empty(), "{} wrong answers:\n  {}", wrong.len(), wrong.join("\n  "));
    Ok(())
}

/// Checks that every described route has a row, and that open routes need no credentials.
async fn check_table(https: &HttpClient, address: &str) -> Result<()> {
    for path in OPEN {
        let response = https.send(address, &format!("GET {path}"), &[], b"").await?;
        ensure!(response.status == 200, "{path}: {response:?}");
    }
    let description = https.send(address, "GET /openapi.json", &[], b"").await?.json()?;
    let paths = description["paths"].as_object().context("paths")?;
    for (path, operations) in paths {
        let operations = operations.as_object().context("operations")?;
        for method in operations.keys().filter(|key| METHODS.contains(&key.as_str())) {
            let route = format!("{method} {path}");
            ensure!(
                ROWS.iter().any(|row| row.0 == route),
                "`{route}` has no row in tests/faults/security/routes.rs: add what it needs, and a request that names keys \
                 below vault/ if it can name keys"
            );
        }
    }
    for Row(route, ..) in ROWS {
        let (method, path) = route.split_once(' ').context("METHOD PATH")?;
        let is_described =
            paths.get(path).is_some_and(|operations| operations.get(method).is_some());
        ensure!(is_described, "`{route}` is not in /openapi.json");
    }
    Ok(())
}

fn check_answer(column: &Column, needs: Needs, response: &Response) -> Result<()> {
    let code = response.json().map_or(Value::Null, |problem| problem["code"].clone());
    let Response { status, .. } = response;
    if column.may.contains(&needs) {
        ensure!(
            !matches!(status, 401 | 403),
            "the call is permitted, but the answer is {response:?}"
        );
    } else if column.has_identity() {
        let is_right = *status == 403 && code == json!("permission_denied");
        ensure!(is_right, "it needs {needs:?}, but the answer is {response:?}");
    } else {
        let is_right = *status == 401 && code == json!("not_authenticated");
        ensure!(is_right, "there is no identity, but the answer is {response:?}");
    }
    Ok(())
}
