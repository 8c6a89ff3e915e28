//! Measures how soon the simulation finds the planted bugs.
//!
//! No seeds are recorded, because a change of the product moves the events of a seed. Every search begins anew.

use super::parent::{Launch, Outcome};
use crate::planted::{self, Bug};
use anyhow::Result;
use clap::builder::PossibleValuesParser;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};
use tokio::time::timeout;

#[derive(clap::Args)]
pub struct Search {
    /// The bugs; without any, all
    #[arg(value_parser = PossibleValuesParser::new(planted::all().map(|bug| bug.name)))]
    names: Vec<String>,
    /// The first seed of each search
    #[arg(long, value_name = "SEED", default_value = "1")]
    first: u64,
    /// Give up the search for a bug after this time
    #[arg(long, default_value = "5")]
    minutes: u32,
    /// Searches that run at the same time
    #[arg(long, default_value = "1")]
    jobs: NonZeroUsize,
    /// Count a seed only if it passes without the bug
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
        let bugs = planted::all().filter(|bug| self.names.is_empty() || is_named(bug));
        if self.list {
            bugs.for_each(|bug| println!("{}: {}", bug.name, bug.description));
            return Ok(true);
        }
        let searches = stream::iter(bugs).map(|bug| self.search(bug));
        let found: Vec<_> = searches.buffer_unordered(self.jobs.get()).try_collect().await?;
        Ok(!found.contains(&false))
    }

    async fn search(&self, bug: &Bug) -> Result<bool> {
        let Ok(found) = timeout(Duration::from_secs(60) * self.minutes, self.find(bug)).await
        else {
            println!("{}: NOT FOUND in {} min", bug.name, self.minutes);
            return Ok(false);
        };
        found.map(|()| true)
    }

    /// Runs the seeds that have the bug's workload, until one of them finds it.
    async fn find(&self, bug: &Bug) -> Result<()> {
        let (name, began) = (bug.name, Instant::now());
        let flags: Vec<_> = bug.flags.split_whitespace().map(str::to_owned).collect();
        let with_bug = [&flags[..], &[format!("--plant={name}")]].concat();
        for seed in self.first.. {
            let launch = Launch { only_with: Some(bug.workload), ..Launch::new(seed, &with_bug) };
            let Outcome::Failed(violation) = launch.run().await? else { continue };
            let (seconds, control) = (began.elapsed().as_secs(), Launch::new(seed, &flags));
            if !is_by_checker_of(bug, &violation) {
                println!("{name}: seed {seed} fails otherwise: {violation}");
            } else if self.control
                && let Outcome::Failed(violation) = control.run().await?
            {
                println!(
                    "{name}: without the bug, seed {seed} {violation}\n  repeat with: {control}"
                );
            } else {
                println!(
                    "{name}: found after {seconds} s by seed {seed}: {violation}\n  repeat with: {launch}"
                );
                break;
            }
        }
        Ok(())
    }
}

fn is_by_checker_of(bug: &Bug, violation: &str) -> bool {
    violation.split(' ').nth(1).is_some_and(|it| it == "panic" || bug.checkers.contains(&it))
}
