//! A Prometheus server with the configuration and the rules of `deploy/monitoring`. Only addresses and times are
//! changed: a minute of a window lasts a second, and so does every `for`. Thresholds stay as they are.

use super::LIMIT;
use anyhow::{Context as _, Result, ensure};
use rangedb_tests::{ProcessCluster, http, ports, wait};
use serde_json::Value;
use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};

pub const RULES: &str = include_str!("../../../deploy/monitoring/alerts.yml");
const CONFIGURATION: &str = include_str!("../../../deploy/monitoring/prometheus.yml");

/// A port of the example's machines, and the addresses that replace these.
type Targets = (u16, Vec<String>);

/// Dropping this kills the server.
pub struct Prometheus {
    process: Child,
    address: String,
    targets: usize,
}

impl Prometheus {
    /// Starts the server. Its files and its log are in the folder of the cluster.
    pub fn start(cluster: &ProcessCluster) -> Result<Self> {
        let authority = cluster.secured().ok().map(|it| it.certificates.processes.pem());
        let kinds = [(8280, &cluster.placement), (8180, &cluster.nodes), (8080, &cluster.gateways)];
        let targets =
            kinds.map(|(port, kind)| (port, kind.iter().map(|it| it.http.clone()).collect()));
        Self::start_in(cluster.folder(), authority, &targets)
    }

    /// Starts it for the HTTP addresses of `rangedb-cli server`s without TLS.
    pub fn start_for_servers(folder: &Path, addresses: &[String]) -> Result<Self> {
        Self::start_in(folder, None, &[(8080, addresses.to_vec())])
    }

    fn start_in(parent: &Path, authority: Option<&str>, targets: &[Targets]) -> Result<Self> {
        let folder = parent.join("prometheus");
        fs::create_dir(&folder)?;
        if let Some(authority) = authority {
            fs::write(folder.join("ca.crt"), authority)?;
        }
        fs::write(folder.join("prometheus.yml"), configuration(authority.is_some(), targets))?;
        fs::write(folder.join("alerts.yml"), shortened_rules())?;
        let (address, log) = (ports::free_address()?, File::create(folder.join("log"))?);
        let process = Command::new("prometheus")
            .current_dir(folder)
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={address}"))
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("cannot start prometheus; `deploy/setup.sh test` installs it")?;
        let targets = targets.iter().map(|(_, addresses)| addresses.len()).sum();
        Ok(Self { process, address, targets })
    }

    /// Waits until the rules have had samples of every process to compute rates from.
    pub async fn wait_until_scraped(&self) -> Result<()> {
        wait::until("every process was scraped three times", LIMIT, async || {
            let scraped = self.query("sum_over_time(up[1m]) >= 3").await?;
            ensure!(scraped.len() == self.targets, "{}", self.get("targets").await?);
            self.check_rules().await
        })
        .await
    }

    /// Checks that every rule was evaluated without an error.
    pub async fn check_rules(&self) -> Result<()> {
        for group in list(&self.get("rules").await?["groups"]) {
            for rule in list(&group["rules"]) {
                ensure!(rule["health"] == "ok", "{rule}");
            }
        }
        Ok(())
    }

    /// The series of an instant query.
    pub async fn query(&self, query: &str) -> Result<Vec<Value>> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let data = self.get(&format!("query?query={encoded}")).await;
        Ok(list(&data.with_context(|| query.to_owned())?["result"]).to_vec())
    }

    /// Waits until a query has a result.
    pub async fn wait_for(&self, query: &str) -> Result<Vec<Value>> {
        wait::until(query, LIMIT, async || {
            Some(self.query(query).await?).filter(|it| !it.is_empty()).context("no series")
        })
        .await
    }

    /// The data of a call of the HTTP API.
    pub async fn get(&self, path: &str) -> Result<Value> {
        let (status, body) = http::get(&self.address, &format!("/api/v1/{path}")).await?;
        ensure!(status == 200, "{status}: {body}");
        Ok(serde_json::from_str::<Value>(&body)?["data"].take())
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // It may have exited by itself.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The elements of a list that may be missing.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn configuration(has_tls: bool, targets: &[Targets]) -> String {
    let is_tls = |line: &str| line.contains("scheme:") || line.contains("tls_config:");
    let lines = CONFIGURATION.lines().filter(|line| has_tls || !is_tls(line));
    let mut text = lines.collect::<Vec<_>>().join("\n").replace("15s", "1s");
    for (port, addresses) in targets {
        let example = format!(r#""a:{port}", "b:{port}", "c:{port}","#);
        assert!(text.contains(&example), "{example} is not in the configuration");
        let own = format!(r#""{}","#, addresses.join(r#"", ""#));
        text = text.replace(&format!("# {example}"), &own).replace(&example, &own);
    }
    text
}

fn shortened_rules() -> String {
    let shorten = |line: &str| match line.split_once(" for: ") {
        Some((indentation, _)) => format!("{indentation} for: 1s\n"),
        None => line.replace("m]", "s]").replace("h]", "m]") + "\n",
    };
    RULES.lines().map(shorten).collect()
}
