//! The first commands that a person tries: log in, then write, read and delete a key, with `curl`.

use anyhow::{Context as _, Result, ensure};
use rangedb_tests::ProcessCluster;
use rangedb_tests::child;
use rangedb_tests::secured::{ADMIN, ADMIN_PASSWORD};
use serde_json::{Value, json};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(15);
/// Separates the body from the status in the output of `curl`.
const STATUS: &str = "\n%{http_code}";

/// An HTTPS client: `curl` if it is installed, otherwise that of the tests.
struct Person<'a> {
    cluster: &'a ProcessCluster,
    /// The certificate authority of the cluster.
    ca: String,
}

impl Person<'_> {
    /// Sends a request, and returns the status and the body.
    async fn send(
        &self,
        request: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> Result<(u16, String)> {
        let address = &self.cluster.gateways[0].http;
        let (method, path) = request.split_once(' ').context("METHOD PATH")?;
        let url = format!("https://{address}{path}");
        let headers_text: Vec<String> =
            headers.iter().map(|(name, value)| format!("{name}: {value}")).collect();
        let mut arguments = vec!["-sS", "--cacert", self.ca.as_str(), "-w", STATUS, "-X", method];
        for header in &headers_text {
            arguments.extend(["-H", header.as_str()]);
        }
        if !body.is_empty() {
            arguments.extend(["-d", body]);
        }
        arguments.push(&url);
        if let Some(output) = child::run_installed("curl", &arguments, LIMIT).await? {
            ensure!(output.code == Some(0), "curl {request}: {}", output.stderr);
            let answer = output.stdout.rsplit_once('\n');
            let (body, status) = answer.with_context(|| format!("curl {request}: {output:?}"))?;
            return Ok((status.parse()?, body.to_owned()));
        }
        rangedb_tests::skip("curl is not installed; another client sends its request")?;
        let client = self.cluster.secured()?.https()?;
        let response = client.send(address, request, headers, body.as_bytes()).await?;
        Ok((response.status, String::from_utf8(response.body)?))
    }
}

/// Runs the commands, and checks that each does what it says.
pub async fn check(cluster: &ProcessCluster) -> Result<()> {
    let secured = cluster.secured()?;
    let person = Person { cluster, ca: secured.client_folder.join("ca.crt").display().to_string() };
    let json_type = ("Content-Type", "application/json");

    let login = json!({ "username": ADMIN, "password": ADMIN_PASSWORD }).to_string();
    let (status, answer) = person.send("POST /auth/login", &[json_type], &login).await?;
    ensure!(status == 200, "login: {status} {answer}");
    let answer: Value = serde_json::from_str(&answer)?;
    let token = answer["token"].as_str().context("a token")?;
    secured.secrets.remember(token);
    ensure!(answer["expires_at"].is_u64(), "the login does not say how long it is valid");

    let bearer = format!("Bearer {token}");
    let authorization = [("Authorization", bearer.as_str())];
    let (status, answer) = person.send("PUT /keys/mykey", &authorization, "myvalue").await?;
    ensure!(status == 200, "put: {status} {answer}");
    let (status, answer) = person.send("GET /keys/mykey", &authorization, "").await?;
    ensure!(status == 200 && answer == "myvalue", "get: {status} {answer}");
    let (status, answer) = person.send("DELETE /keys/mykey", &authorization, "").await?;
    ensure!(status == 200, "delete: {status} {answer}");
    let (status, answer) = person.send("GET /keys/mykey", &authorization, "").await?;
    ensure!(status == 404, "get after delete: {status} {answer}");

    let (status, answer) = person.send("GET /keys/mykey", &[], "").await?;
    ensure!(status == 401 && answer.contains("not_authenticated"), "no token: {status} {answer}");
    let wrong = json!({ "username": ADMIN, "password": "another password" }).to_string();
    let (status, answer) = person.send("POST /auth/login", &[json_type], &wrong).await?;
    ensure!(status == 401 && !answer.contains("token\""), "wrong password: {status} {answer}");
    Ok(())
}
