//! Runs the planner against a simulated cluster with seeded randomness. A failure prints its seed;
//! `RANGEDB_SIM_SEED` replays it, `RANGEDB_SIM_SEEDS` sets the number of seeds, `RANGEDB_SIM_TRACE` prints every
//! plan. `RANGEDB_SIM_RANGES` sets the number of ranges in `large`, and with any value selects the full sizes in `pieces`.

mod busy_ranges;
mod execution;
mod faults;
mod injected_bugs;
mod invariants;
mod large;
mod large_layouts;
mod load;
mod packing;
mod pieces;
mod random_faults;
mod regions;
mod scale;
mod tiers;
mod traffic;
mod world;

const SEEDS: u64 = 20;

/// Runs a simulation for every seed.
fn for_seeds(run: impl Fn(u64)) {
    let number = |name: &str| {
        std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number is expected"))
    };
    if let Some(seed) = number("RANGEDB_SIM_SEED") {
        return run(seed);
    }
    for seed in 0..number("RANGEDB_SIM_SEEDS").unwrap_or(SEEDS) {
        println!("RANGEDB_SIM_SEED={seed}");
        run(seed);
    }
}
