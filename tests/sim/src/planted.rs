//! The bugs that prove the checkers. Each is a condition in the product: `git grep 'planted!("NAME")'` shows it.

mod by_scenarios;
mod by_seeds;

use crate::plan::Workload;
use anyhow::{Context as _, Result, ensure};

/// A bug that the simulation must find.
pub struct Bug {
    pub name: &'static str,
    pub description: &'static str,
    /// The workload that exposes it.
    pub workload: Workload,
    /// A failure of another checker does not count as finding it. A failed assertion always does.
    pub checkers: &'static [&'static str],
    /// Choices that replace those of the seed, so that more seeds find the bug, and sooner.
    pub flags: &'static str,
}

pub fn all() -> impl Iterator<Item = &'static Bug> {
    by_seeds::BUGS.iter().chain(by_scenarios::BUGS)
}

pub fn find(name: &str) -> Result<&'static Bug> {
    all().find(|bug| bug.name == name).with_context(|| {
        let names: Vec<_> = all().map(|bug| bug.name).collect();
        format!("no planted bug is named `{name}`; use one of {}", names.join(", "))
    })
}

/// Switches a bug on for the whole process. Call it at most once.
pub fn plant(name: &str) -> Result<()> {
    ensure!(
        rangedb_types::planted::plant(find(name)?.name),
        "this program has no planted bugs; build it with `--profile checked --features planted-bugs`"
    );
    Ok(())
}
