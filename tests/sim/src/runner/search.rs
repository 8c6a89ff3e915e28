//! Proves that the simulation finds the planted bugs.
//!
//! Any change of the product changes what a seed does. So a recorded seed only saves time: if it no longer finds its
//! bug, another one is searched.

use super::parent::{Launch, Outcome};
use crate::planted::{BUGS, Bug};
use anyhow::Result;
use clap::builder::PossibleValuesParser;

const SEEDS_MAX: u64 = 300;

#[derive(clap::Args)]
pub struct Search {
    /// The bugs; without any, all
    #[arg(value_parser = PossibleValuesParser::new(BUGS.iter().map(|bug| bug.name)))]
    names: Vec<String>,
    /// Also check that the seed passes without the bug
    #[arg(long)]
    control: bool,
    /// Only describe the bugs
    #[arg(long)]
    list: bool,
}

impl Search {
    /// True if all bugs were found.
    pub async fn run(&self) -> Result<bool> {
        let is_named = |bug: &Bug| self.names.iter().any(|name| name == bug.name);
        let mut has_passed = true;
        for bug in BUGS.iter().filter(|bug| self.names.is_empty() || is_named(bug)) {
            if self.list {
                println!("{}: {}", bug.name, bug.description);
            } else {
                has_passed &= self.check(bug).await?;
            }
        }
        Ok(has_passed)
    }

    async fn check(&self, bug: &Bug) -> Result<bool> {
        let name = bug.name;
        let Some(seed) = find(bug).await? else {
            println!("{name}: NOT FOUND by {SEEDS_MAX} seeds");
            return Ok(false);
        };
        let control = Launch::new(seed, &flags_of(bug));
        if self.control
            && let Outcome::Failed(violation) = control.run().await?
        {
            println!("{name}: without the bug, seed {seed} {violation}\n  repeat with: {control}");
            return Ok(false);
        }
        if seed != bug.seed {
            println!("{name}: record seed {seed} in tests/sim/src/planted.rs");
        }
        Ok(true)
    }
}

/// The first seed with which one of the bug's checkers fails.
async fn find(bug: &Bug) -> Result<Option<u64>> {
    let (name, mut flags) = (bug.name, flags_of(bug));
    flags.push(format!("--plant={name}"));
    let others = (1..=SEEDS_MAX).filter(|seed| *seed != bug.seed);
    for seed in [bug.seed].into_iter().chain(others) {
        let launch = Launch { only_with: Some(bug.workload), ..Launch::new(seed, &flags) };
        match launch.run().await? {
            Outcome::Failed(violation) if is_by_checker_of(bug, &violation) => {
                println!("{name}: found by seed {seed}: {violation}\n  repeat with: {launch}");
                return Ok(Some(seed));
            }
            Outcome::Failed(violation) => {
                println!("{name}: seed {seed} fails otherwise: {violation}")
            }
            Outcome::Passed(_) => println!("{name}: seed {seed} misses it"),
            Outcome::Skipped => {}
        }
    }
    Ok(None)
}

fn flags_of(bug: &Bug) -> Vec<String> {
    bug.flags.split_whitespace().map(str::to_owned).collect()
}

fn is_by_checker_of(bug: &Bug, violation: &str) -> bool {
    violation.split(' ').nth(1).is_some_and(|checker| bug.checkers.contains(&checker))
}
