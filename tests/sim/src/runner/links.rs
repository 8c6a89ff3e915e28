//! Runs the scenario `links` for many cases.

use super::parent::{Launch, Outcome};
use crate::scenarios::BARRIERS;
use crate::scenarios::links::Case;
use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::num::NonZeroUsize;

#[derive(clap::Args)]
pub struct Links {
    /// Without any, all. A number adds up the calls that fail between three servers: 1 for 1>2, 2 for 1>3, 4 for 2>1, 8
    /// for 2>3, 16 for 3>1, 32 for 3>2. A name, such as node-to-placement, is a case of separate services
    #[arg(value_delimiter = ',')]
    cases: Vec<Case>,
    /// How calls fail. Each case runs with each of these
    #[arg(long, value_delimiter = ',', default_value = "drop", value_parser = BARRIERS)]
    barrier: Vec<String>,
    /// The seed of all runs
    #[arg(long, default_value = "1")]
    seed: u64,
    /// Cases that run at the same time
    #[arg(long, default_value = "1")]
    jobs: NonZeroUsize,
}

impl Links {
    /// True if all cases have passed.
    pub async fn run(&self) -> Result<bool> {
        let cases = if self.cases.is_empty() { Case::all().collect() } else { self.cases.clone() };
        let runs =
            self.barrier.iter().flat_map(|barrier| cases.iter().map(move |it| (*it, barrier)));
        let runs = stream::iter(runs).map(|(case, barrier)| self.run_case(case, barrier));
        let passed: Vec<_> = runs.buffered(self.jobs.get()).try_collect().await?;
        let failed = passed.iter().filter(|has_passed| !**has_passed).count();
        println!("{} cases passed, {failed} failed", passed.len() - failed);
        Ok(failed == 0)
    }

    async fn run_case(&self, case: Case, barrier: &str) -> Result<bool> {
        let flags = [
            "--scenario=links".to_owned(),
            format!("--case={case}"),
            format!("--barrier={barrier}"),
        ];
        let (launch, title) = (Launch::new(self.seed, &flags), case.describe());
        let outcome = launch.run().await?;
        match &outcome {
            Outcome::Passed(report) => println!("{barrier} {title:26} passed: {}", report.summary),
            Outcome::Failed(violation) => {
                println!("{barrier} {title:26} {violation}\n  repeat with: {launch}");
            }
            Outcome::Skipped => unreachable!("a scenario has no plan"),
        }
        Ok(matches!(outcome, Outcome::Passed(_)))
    }
}
