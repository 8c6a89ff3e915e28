//! Collects the failures of several cases that share a cluster.

use anyhow::{Result, ensure};

/// The failures so far.
#[derive(Default)]
pub struct Report(Vec<String>);

impl Report {
    /// Adds the result of a case.
    pub fn add(&mut self, case: &str, result: Result<()>) {
        match result {
            Ok(()) => eprintln!("passed: {case}"),
            Err(error) => self.0.push(format!("{case}: {error:#}")),
        }
    }

    /// Reports all failures, one a line.
    pub fn finish(self) -> Result<()> {
        ensure!(self.0.is_empty(), "{} failures:\n{}", self.0.len(), self.0.join("\n"));
        Ok(())
    }
}
