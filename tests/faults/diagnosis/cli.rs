//! Runs `rangedb-cli` against a cluster.

use anyhow::{Context as _, Result};
use rangedb_tests::ProcessCluster;
use rangedb_tests::child::{Output, program, run_installed};
use serde_json::Value;
use std::time::Duration;

/// Limit for a command or a condition, on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(90);

/// The environment of the program.
#[derive(Clone)]
pub struct Cli(Vec<String>);

impl Cli {
    pub fn of(cluster: &ProcessCluster) -> Self {
        Self::at(&cluster.endpoints().join(","))
    }

    pub fn at(endpoints: &str) -> Self {
        Self(Vec::new()).with("RANGEDB_ENDPOINTS", endpoints)
    }

    pub fn with(&self, variable: &str, value: &str) -> Self {
        Self([self.0.clone(), vec![format!("{variable}={value}")]].concat())
    }

    /// The arguments are separated by spaces.
    pub async fn run(&self, arguments: &str) -> Result<Output> {
        let program = program("rangedb-cli")?.display().to_string();
        let words = self.0.iter().chain([&program]).map(String::as_str);
        let words: Vec<_> = words.chain(arguments.split_whitespace()).collect();
        run_installed("env", &words, LIMIT).await?.context("env is not installed")
    }

    /// Returns the exit code and the output.
    pub async fn json(&self, arguments: &str) -> Result<(i32, Value)> {
        let output = self.run(&format!("{arguments} --output json")).await?;
        let json = serde_json::from_str(&output.stdout).with_context(|| format!("{output:?}"))?;
        Ok((output.code.context("it was killed")?, json))
    }
}
