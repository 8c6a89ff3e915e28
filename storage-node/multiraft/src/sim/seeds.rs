//! Runs a random test on its seeds: `RANGEDB_SIM_SEED` alone, or those from `RANGEDB_SIM_FIRST` to `RANGEDB_SIM_SEEDS`.
//! `RUST_LOG` logs what the nodes do, to find out why a seed fails.

use super::{Result, Violation};

/// Number of seeds in a normal test run.
pub(super) const SEEDS: u64 = 6;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number is expected"))
}

/// Runs all seeds, also those after one that fails, and prints the summary that each one returns.
pub(super) fn run_seeds(mut run: impl FnMut(u64) -> Result<String>) {
    let seeds = match number("RANGEDB_SIM_SEED") {
        Some(seed) => seed..=seed,
        None => {
            number("RANGEDB_SIM_FIRST").unwrap_or(1)..=number("RANGEDB_SIM_SEEDS").unwrap_or(SEEDS)
        }
    };
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .with_writer(std::io::stderr)
        .without_time()
        .with_ansi(false)
        .finish();
    let _guard = tracing::subscriber::set_default(subscriber);
    let mut failed = Vec::new();
    for seed in seeds {
        let summary = run(seed).unwrap_or_else(|Violation { invariant, text }| {
            failed.push(seed);
            format!("VIOLATED: {invariant}: {text}")
        });
        eprintln!("RANGEDB_SIM_SEED={seed}: {summary}");
    }
    assert!(failed.is_empty(), "the seeds {failed:?} violate an invariant");
}
