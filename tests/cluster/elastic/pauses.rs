//! The delay of writes by a split and by a leadership transfer.

use anyhow::{Result, ensure};
use rand::seq::SliceRandom as _;
use rand::{SeedableRng as _, rngs::StdRng};
use rangedb_tests::admin::{check_contiguous_ranges, split_at, transfer_leader_of_first_range};
use rangedb_tests::logs::PEER_LOST;
use rangedb_tests::workload::{Profile, percentile_ms};
use rangedb_tests::{ProcessCluster, Topology, Workload, admin, full, rounds, seed, speed, wait};
use std::time::{Duration, Instant};

/// The number of splits and transfers; a full run has 200.
const ROUNDS: usize = 10;
/// Time before and after a change, so that delayed writes are acknowledged.
const AROUND: Duration = Duration::from_millis(150);
const SPLIT_MS_MAX: f64 = 50.0;
const TRANSFER_MS_MAX: f64 = 100.0;
/// Additional tolerance when only few rounds are made on a busy machine.
const FEW_ROUNDS_FACTOR: f64 = 10.0;

#[tokio::test(flavor = "multi_thread")]
async fn splits_and_transfers_hardly_delay_writes() -> Result<()> {
    let cluster = ProcessCluster::start(Topology::default()).await?;
    cluster.wait_until_replicated().await?;
    let client = cluster.client().await?;
    admin::set_config(&client, "range_merge_size", "0B").await?;
    let seed = seed();
    let profile = Profile { writers: 4, readers: 1, keys_per_writer: 256, ..Profile::new(seed) };
    let workload = Workload::start(&cluster.endpoints(), profile).await?;
    let rounds = rounds(ROUNDS);
    wait::let_run(Duration::from_secs(1)).await;

    let mut no_change = Delays::default();
    for _ in 0..rounds {
        let begun = Instant::now();
        wait::let_run(AROUND * 2).await;
        no_change.add(&workload, begun);
    }
    let mut transfers = Delays::default();
    for _ in 0..rounds {
        wait::let_run(AROUND).await;
        let begun = Instant::now();
        transfer_leader_of_first_range(&client).await?;
        wait::let_run(AROUND).await;
        transfers.add(&workload, begun);
    }
    let mut prefixes: Vec<u8> = (1..=u8::MAX).collect();
    prefixes.shuffle(&mut StdRng::seed_from_u64(seed));
    let mut splits = Delays::default();
    for prefix in prefixes.iter().take(rounds) {
        wait::let_run(AROUND).await;
        let begun = Instant::now();
        split_at(&client, format!("workload/{prefix:02x}").as_bytes()).await?;
        wait::let_run(AROUND).await;
        splits.add(&workload, begun);
    }
    no_change.print("no change");
    let factor = if full() { 1.0 } else { FEW_ROUNDS_FACTOR };
    let summary = workload.stop().await?.verify(&client).await?;
    let (transfer_ms, split_ms) = (transfers.print("a transfer"), splits.print("a split"));
    println!("{summary:?}");
    check_contiguous_ranges(&client).await?;
    ensure!(summary.refused == 0, "{} writes failed in spite of retries", summary.refused);
    speed::check(split_ms <= SPLIT_MS_MAX * factor, format!("a split: {split_ms:.1} ms"))?;
    speed::check(
        transfer_ms <= TRANSFER_MS_MAX * factor,
        format!("a transfer: {transfer_ms:.1} ms"),
    )?;
    cluster.finish(PEER_LOST).await
}

/// The delays of writes around changes.
#[derive(Default)]
struct Delays {
    slowest: Vec<Duration>,
    pauses: Vec<Duration>,
}

impl Delays {
    fn add(&mut self, workload: &Workload, begun: Instant) {
        let now = Instant::now();
        self.slowest.extend(workload.latencies(begun, now).last());
        self.pauses.push(workload.longest_pause(begun, now));
    }

    /// Prints the delays; returns the 99th percentile of the slowest writes, in milliseconds.
    fn print(mut self, what: &str) -> f64 {
        self.slowest.sort();
        self.pauses.sort();
        let at = |times: &[Duration]| {
            [5000, 9000, 9900, 10_000].map(|hundredths| percentile_ms(times, hundredths))
        };
        println!(
            "{what}, {} times: slowest write p50, p90, p99, worst {:.1?} ms; longest pause {:.1?} ms",
            self.pauses.len(),
            at(&self.slowest),
            at(&self.pauses)
        );
        percentile_ms(&self.slowest, 9900)
    }
}
