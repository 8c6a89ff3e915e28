//! Runs many seeds, and sums up what they have reached.

use super::child::Report;
use super::parent::{Launch, Outcome};
use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_host::SystemRandom;
use rangedb_types::Random as _;
use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

/// Random seeds stay short enough to type.
const RANDOM_SEED_MAX: u64 = 1_000_000_000;

/// A batch of so many whole plans must reach every coverage mark.
const LONG_BATCH_SEEDS: u64 = 300;

#[derive(clap::Args)]
#[group(skip)]
pub struct Batch {
    /// The first seed [default: a random one]
    #[arg(long, value_name = "SEED")]
    first: Option<u64>,
    /// Run this many seeds
    #[arg(long, required_unless_present = "minutes")]
    seeds: Option<NonZeroUsize>,
    /// Begin no seed after this time
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: Option<u64>,
    /// Seeds that run at the same time
    #[arg(long, default_value = "1")]
    jobs: NonZeroUsize,
    /// Go on after a failure
    #[arg(long)]
    keep_going: bool,
    /// Run each seed twice, and compare the traces
    #[arg(long)]
    twice: bool,
}

impl Batch {
    /// True if all seeds have passed, and a long batch has reached every mark.
    pub async fn run(&self, flags: &[String]) -> Result<bool> {
        let first = self.first.unwrap_or_else(|| SystemRandom.next_u64() % RANDOM_SEED_MAX);
        println!("first seed {first}");
        let (began, mut summary) = (Instant::now(), Summary::default());
        let has_time = || self.minutes.is_none_or(|limit| began.elapsed().as_secs() / 60 < limit);
        let seeds = (first..=u64::MAX).take(self.seeds.map_or(usize::MAX, NonZeroUsize::get));
        let mut runs = stream::iter(seeds.take_while(|_| has_time()))
            .map(|seed| self.run_seed(Launch::new(seed, flags)))
            .buffer_unordered(self.jobs.get());
        while (self.keep_going || summary.failed.is_empty())
            && let Some((launch, outcome, real_time)) = runs.try_next().await?
        {
            let seed = launch.seed;
            match outcome {
                Outcome::Passed(report) => {
                    let (trace, names) = (report.trace, report.work.join(","));
                    let real = real_time.as_secs_f64();
                    println!("seed {seed} trace {trace:016x} in {real:.1} s: {report}; {names}");
                    summary.add(report, real_time);
                }
                Outcome::Failed(violation) => {
                    println!("seed {seed} {violation}\n  repeat with: {launch}");
                    summary.failed.push(seed);
                }
                Outcome::Skipped => unreachable!("a batch takes every plan"),
            }
        }
        let is_long = flags.is_empty() && summary.passed >= LONG_BATCH_SEEDS;
        let lacks_marks = is_long && summary.paths.values().any(|(seeds, _)| *seeds == 0);
        if lacks_marks {
            println!("FAILED coverage: some marks were never reached");
        }
        Ok(summary.failed.is_empty() && !lacks_marks)
    }

    /// Also returns the real time of the first run.
    async fn run_seed(&self, launch: Launch) -> Result<(Launch, Outcome, Duration)> {
        let began = Instant::now();
        let (mut outcome, real_time) = (launch.run().await?, began.elapsed());
        if self.twice {
            let (first, second) = (ending(&outcome), ending(&launch.run().await?));
            if first != second {
                outcome =
                    Outcome::Failed(format!("FAILED determinism with {first}, then {second}"));
            }
        }
        Ok((launch, outcome, real_time))
    }
}

/// What two runs of a seed must have in common.
fn ending(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Passed(report) => format!("trace {:016x}", report.trace),
        Outcome::Failed(violation) => format!("`{violation}`"),
        Outcome::Skipped => "nothing".to_owned(),
    }
}

/// The sums cover the seeds that have passed.
#[derive(Default)]
struct Summary {
    passed: u64,
    failed: Vec<u64>,
    simulated_seconds: f64,
    real_time: Duration,
    operations: u64,
    faults: u64,
    /// How many seeds have reached each path, and how often in all.
    paths: BTreeMap<String, (u64, u64)>,
}

/// So a batch that is interrupted prints its summary too.
impl Drop for Summary {
    fn drop(&mut self) {
        // Printing panics once stdout is closed.
        if !std::thread::panicking() {
            self.print_totals();
            self.print_paths();
        }
    }
}

impl Summary {
    fn add(&mut self, report: Report, real_time: Duration) {
        self.passed += 1;
        self.simulated_seconds += report.simulated_seconds;
        self.real_time += real_time;
        self.operations += report.operations;
        self.faults += report.faults;
        let workloads = report.work.iter().map(|kind| (format!("work: {kind}"), 1));
        for (path, count) in report.paths.into_iter().chain(workloads) {
            let (seeds, times) = self.paths.entry(path).or_default();
            *seeds += u64::from(count > 0);
            *times += count;
        }
    }

    fn print_totals(&self) {
        let Self { passed, failed, simulated_seconds, operations, faults, .. } = self;
        println!("\n{passed} seeds passed, in {} s of all jobs", self.real_time.as_secs());
        if !failed.is_empty() {
            println!("{} seeds failed: {failed:?}", failed.len());
        }
        if *passed > 0 {
            let speed = simulated_seconds / self.real_time.as_secs_f64();
            let [operation_rate, fault_rate] =
                [operations, faults].map(|count| *count as f64 / self.real_time.as_secs_f64());
            println!("{operations} operations checked, {operation_rate:.0} in a real second");
            println!("{faults} faults injected, {fault_rate:.2} in a real second");
            println!("{simulated_seconds:.0} simulated s, {speed:.1} for each real one");
        }
    }

    fn print_paths(&self) {
        let (reached, missed): (Vec<_>, Vec<_>) =
            self.paths.iter().partition(|(_, (seeds, _))| *seeds > 0);
        if !reached.is_empty() {
            println!("\n seeds     times  path");
        }
        for (path, (seeds, times)) in reached {
            println!("{seeds:6} {times:9}  {path}");
        }
        for (path, _) in missed {
            println!("never reached: {path}");
        }
    }
}
