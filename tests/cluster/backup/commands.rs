//! Runs `rangedb-cli admin` for a cluster.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Version;
use rangedb_tests::child::{self, Output};
use rangedb_tests::secured::ADMIN;
use rangedb_tests::{ProcessCluster, Topology, full, wait};
use serde_json::Value;
use std::time::Duration;

/// What gateways log when a job meets an error.
pub const JOB_ERRORS: &[&str] = &["a backup job is delayed by an error", "a backup job has failed"];

/// The time limit of one job.
pub fn limit() -> Duration {
    Duration::from_secs(if full() { 1_800 } else { 120 })
}

/// One process of each kind.
pub fn smallest() -> Topology {
    Topology { placement: 1, nodes: 1, gateways: 1, ..Topology::default() }
}

/// Starts a cluster with TLS and logins.
pub async fn start_secured(nodes: usize) -> Result<(ProcessCluster, Administrator)> {
    let cluster = ProcessCluster::start(Topology { secure: true, nodes, ..smallest() }).await?;
    let certificates = &cluster.secured()?.certificates;
    let identity = certificates.clients.issue(&[&certificates.client_uri(ADMIN)])?;
    let folder =
        certificates.client_folder("administrator", &[&certificates.processes], Some(&identity))?;
    let mut admin = Administrator::of(&cluster.endpoints());
    admin.options.extend(["--certs-dir".to_owned(), folder.display().to_string()]);
    Ok((cluster, admin))
}

/// A folder for backups, beside the data of a cluster.
pub fn folder_of(cluster: &ProcessCluster) -> String {
    cluster.folder().join("backups").display().to_string()
}

/// Writes a key that consists of one digit, and returns the option that names it.
pub fn key_option(cluster: &ProcessCluster, digit: &str) -> Result<String> {
    let file = cluster.folder().join(format!("key-{digit}"));
    std::fs::write(&file, digit.repeat(64) + "\n")?;
    Ok(format!("--key-file {}", file.display()))
}

pub fn version(json: &Value) -> Result<Version> {
    Ok(Version(json.as_str().with_context(|| format!("{json} is no version"))?.parse()?))
}

/// The command line of an administrator.
pub struct Administrator {
    pub options: Vec<String>,
}

impl Administrator {
    pub fn of(endpoints: &[String]) -> Self {
        Self {
            options: ["--output", "json", "--endpoints", &endpoints.join(",")]
                .map(str::to_owned)
                .into(),
        }
    }

    async fn output(&self, command: &str) -> Result<Output> {
        self.cli(&format!("admin {command}")).await
    }

    /// Runs any command of the CLI.
    pub async fn cli(&self, command: &str) -> Result<Output> {
        let words = command.split(' ').map(|word| word.replace("''", ""));
        let arguments: Vec<_> = self.options.iter().cloned().chain(words).collect();
        child::run("rangedb-cli", &arguments, limit()).await
    }

    /// Runs a command that must succeed.
    pub async fn run(&self, command: &str) -> Result<Value> {
        let output = self.output(command).await?;
        ensure!(output.code == Some(0), "{command}: {output:?}");
        Ok(serde_json::from_str(&output.stdout).unwrap_or_default())
    }

    /// Runs a command that must end with this exit code, and say this.
    pub async fn fails(&self, command: &str, code: i32, says: &str) -> Result<()> {
        let output = self.output(command).await?;
        let is_right = output.code == Some(code) && output.stderr.contains(says);
        ensure!(is_right, "{command} should end with {code} and say `{says}`: {output:?}");
        Ok(())
    }

    /// Waits until the status contains something.
    pub async fn wait_for<T>(&self, what: &str, find: impl Fn(&Value) -> Option<T>) -> Result<T> {
        wait::until(what, limit(), async || {
            wait::let_run(Duration::from_millis(200)).await;
            let status = serde_json::from_str(&self.output("backup status").await?.stdout)?;
            find(&status).with_context(|| status.to_string())
        })
        .await
    }

    /// Waits until a job meets a condition, and returns the job.
    pub async fn wait_for_job(&self, job: &Value, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        let found = self.wait_for("a job advances", |status| {
            let found =
                status["jobs"].as_array()?.iter().find(|it| it["job_id"] == job["job_id"])?;
            (holds(found) || found["state"] != "running").then(|| found.clone())
        });
        let found = found.await?;
        ensure!(holds(&found), "the job has ended: {found}");
        Ok(found)
    }

    pub async fn wait_for_success(&self, job: &Value) -> Result<Value> {
        self.wait_for_job(job, |job| job["state"] == "succeeded").await
    }

    /// Lets a schedule make one backup, which `--keep` may delete, and returns its version.
    pub async fn scheduled_backup(&self, url: &str) -> Result<Version> {
        let schedule = self.run(&format!("backup schedule {url}")).await?;
        let job = self.wait_for_job(&schedule, |job| job["version"].is_string()).await?;
        self.run(&format!("backup cancel {}", job["job_id"])).await?;
        version(&job["version"])
    }

    pub async fn wait_until_restorable(&self, moment: Version) -> Result<()> {
        let reached =
            |status: &Value| (version(&status["restorable_version"]).ok()? >= moment).then_some(());
        self.wait_for("the moment can be restored", reached).await
    }
}
