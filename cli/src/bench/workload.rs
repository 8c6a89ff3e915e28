//! The operations of a benchmark, and their mixtures.
//!
//! Invariant: an operation with a wrong or empty answer is an error.

use super::keys::{Distribution, Keys, Values};
use super::target::{Answer, BenchTarget, Found, OperationError, Scanned, WatchedVersions};
use super::transactions;
use futures::StreamExt as _;
use rand::RngExt as _;
use rand::rngs::SmallRng;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Operation {
    Get,
    Put,
    /// A put of a new key.
    Insert,
    /// A get, then a put if the key is unchanged; repeated until it is.
    Update,
    Increment,
    /// A transaction that reads a counter and writes the next number; repeated after a conflict.
    #[strum(serialize = "increment")]
    IncrementByTransaction,
    /// A transaction that reads and writes two accounts; repeated after a conflict.
    Transfer,
    /// A put at the tail, then a transaction that takes the first key; the latter is repeated after a conflict.
    Queue,
    Batch,
    Scan,
    /// A scan of a random number of keys, as in YCSB.
    #[strum(serialize = "scan")]
    ShortScan,
    /// A put, and the wait for its change.
    Watch,
    Echo,
    Fsync,
}

/// A named mixture of operations.
#[derive(Clone, Copy, Debug)]
pub struct Mixture {
    pub name: &'static str,
    pub main: Operation,
    /// Another operation, and its percentage.
    pub other: Option<(Operation, u8)>,
    /// The default.
    pub distribution: Distribution,
    /// The accounts of a transfer are consecutive.
    pub has_neighbours: bool,
}

/// The core workloads of Cooper et al., "Benchmarking Cloud Serving Systems with YCSB".
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Ycsb {
    /// 50 % gets, 50 % puts
    A,
    /// 95 % gets, 5 % puts
    B,
    /// Only gets
    C,
    /// 95 % gets of the latest keys, 5 % inserts
    D,
    /// 95 % scans of 1 to --scan-keys keys, 5 % inserts
    E,
    /// 50 % gets, 50 % updates (read, then write if unchanged)
    F,
}

impl Mixture {
    pub fn only(main: Operation) -> Self {
        let name = main.into();
        Self { name, main, other: None, distribution: Distribution::Uniform, has_neighbours: false }
    }

    pub const fn ycsb(workload: Ycsb) -> Self {
        use Distribution::{Latest, Zipfian};
        use Operation::{Get, Insert, Put, ShortScan, Update};
        let (name, main, other, distribution) = match workload {
            Ycsb::A => ("ycsb-a", Get, Some((Put, 50)), Zipfian),
            Ycsb::B => ("ycsb-b", Get, Some((Put, 5)), Zipfian),
            Ycsb::C => ("ycsb-c", Get, None, Zipfian),
            Ycsb::D => ("ycsb-d", Get, Some((Insert, 5)), Latest),
            Ycsb::E => ("ycsb-e", ShortScan, Some((Insert, 5)), Zipfian),
            Ycsb::F => ("ycsb-f", Get, Some((Update, 50)), Zipfian),
        };
        Self { name, main, other, distribution, has_neighbours: false }
    }

    /// True if the keys must exist.
    pub const fn reads(&self) -> bool {
        use Operation::{Get, Queue, Scan, ShortScan, Transfer, Update};
        matches!(self.main, Get | Update | Scan | ShortScan | Transfer | Queue)
    }

    pub fn choose(&self, random: &mut SmallRng) -> Operation {
        match self.other {
            Some((other, percent)) if random.random_range(0..100_u8) < percent => other,
            _ => self.main,
        }
    }
}

/// What all clients share.
pub struct Workload {
    pub mixture: Mixture,
    pub targets: Vec<BenchTarget>,
    pub keys: Keys,
    pub values: Values,
    pub value_bytes: usize,
    /// Neither is larger than the number of keys, if the mixture uses it.
    pub batch_keys: usize,
    pub scan_keys: u64,
    pub timeout: Duration,
    /// Lost attempts. They count when they are lost, because an operation that starves never ends.
    pub conflicts: AtomicU64,
}

/// The state of one client.
pub struct Caller {
    pub number: usize,
    pub random: SmallRng,
    watch: Option<WatchedVersions>,
}

impl Caller {
    pub fn new(number: usize, random: SmallRng) -> Self {
        Self { number, random, watch: None }
    }
}

/// A successful operation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Done {
    /// The start of the latency, if that is not the start of the operation.
    pub measured_from: Option<Instant>,
}

impl Workload {
    pub async fn execute(&self, operation: Operation, caller: &mut Caller) -> Answer<Done> {
        let (target, random) = (self.target(caller.number), &mut caller.random);
        match operation {
            Operation::Get => {
                let key = self.keys.name(self.keys.choose(random));
                self.check_found(target.get(key).await?)?;
            }
            Operation::Put => {
                let number = self.keys.choose(random);
                self.put(number, caller).await?;
            }
            Operation::Insert => self.insert(caller).await?,
            Operation::Update => self.update(target, random).await?,
            Operation::Increment => {
                let key = self.keys.name(self.keys.choose(random));
                check_version(target.increment(key).await?)?;
            }
            Operation::IncrementByTransaction => {
                let key = self.keys.name(self.keys.choose(random));
                let conflicts = Box::pin(target.increment_by_transaction(key)).await?;
                self.conflicts.fetch_add(conflicts, Ordering::Relaxed);
            }
            Operation::Transfer => Box::pin(self.transfer(target, random)).await?,
            Operation::Queue => {
                self.insert(caller).await?;
                let take = || transactions::take_first_job(target, &self.keys);
                Box::pin(self.until_committed(take)).await?;
            }
            Operation::Batch => self.batch(target, random).await?,
            Operation::Scan => self.scan(target, self.scan_keys, random).await?,
            Operation::ShortScan => {
                let count = random.random_range(1..=self.scan_keys);
                self.scan(target, count, random).await?;
            }
            Operation::Watch => {
                let watched = Box::pin(tokio::time::timeout(self.timeout, self.watch(caller)));
                return watched.await.map_err(|_| OperationError::failed("no change in time"))?;
            }
            Operation::Echo => target.echo().await?,
            Operation::Fsync => return Err(OperationError::failed("fsync is not a request")),
        }
        Ok(Done::default())
    }

    fn target(&self, caller: usize) -> &BenchTarget {
        &self.targets[caller % self.targets.len()]
    }

    async fn put(&self, number: u64, caller: &mut Caller) -> Answer<u64> {
        let (key, value) = (self.keys.name(number), self.values.next(&mut caller.random));
        check_version(self.target(caller.number).put(key, value).await?)
    }

    /// Writes the value with which a key begins.
    pub async fn fill(&self, number: u64, caller: &mut Caller) -> Answer<u64> {
        if self.mixture.main != Operation::Transfer {
            return self.put(number, caller).await;
        }
        let balance = transactions::opening_balance(self.value_bytes);
        check_version(self.target(caller.number).put(self.keys.name(number), balance).await?)
    }

    async fn insert(&self, caller: &mut Caller) -> Answer<()> {
        let number = self.keys.begin_insert();
        let written = self.put(number, caller).await;
        self.keys.finish_insert(number, written.is_ok());
        written.map(drop)
    }

    /// Reads a key that was written, and returns its version.
    pub async fn get(&self, number: u64, caller: usize) -> Answer<u64> {
        self.check_found(self.target(caller).get(self.keys.name(number)).await?)
    }

    async fn update(&self, target: &BenchTarget, random: &mut SmallRng) -> Answer<()> {
        let (key, value) = (self.keys.name(self.keys.choose(random)), self.values.next(random));
        let attempt = || async {
            let version = self.check_found(target.get(key.clone()).await?)?;
            target.put_if(key.clone(), value.clone(), version).await
        };
        self.until_committed(attempt).await
    }

    async fn transfer(&self, target: &BenchTarget, random: &mut SmallRng) -> Answer<()> {
        let transfer =
            transactions::Transfer::choose(&self.keys, self.mixture.has_neighbours, random);
        if let BenchTarget::Client(client) = target {
            let run = |txn| transfer.run(txn, self.value_bytes);
            return Box::pin(client.transact(&self.conflicts, run)).await;
        }
        self.until_committed(|| transfer.attempt(target, self.value_bytes)).await
    }

    /// Repeats an attempt without a pause until it returns true.
    async fn until_committed<F>(&self, attempt: impl Fn() -> F) -> Answer<()>
    where
        F: Future<Output = Answer<bool>>,
    {
        let deadline = Instant::now() + self.timeout;
        while Instant::now() < deadline {
            if attempt().await? {
                return Ok(());
            }
            self.conflicts.fetch_add(1, Ordering::Relaxed);
        }
        Err(OperationError::failed("every attempt within --timeout had a conflict"))
    }

    async fn batch(&self, target: &BenchTarget, random: &mut SmallRng) -> Answer<()> {
        let mut writes = Vec::with_capacity(self.batch_keys);
        for number in self.keys.choose_different(self.batch_keys, random) {
            writes.push((self.keys.name(number), self.values.next(random)));
        }
        check_version(target.batch(writes).await?).map(drop)
    }

    /// The span has exactly `count` keys. With a limit and an open end, etcd would count all further keys.
    async fn scan(&self, target: &BenchTarget, count: u64, random: &mut SmallRng) -> Answer<()> {
        let first = self.keys.choose(random).min(self.keys.existing() - count);
        let (start, end) = (self.keys.name(first), self.keys.name(first + count));
        let mut scanned = Scanned::default();
        target.scan(start, end, |value| scanned.add(value)).await?;
        check_scanned(scanned, count, self.value_bytes)
    }

    /// Each client writes a key of its own, and watches it over the next connection, thus at another server if there
    /// are several. After an error it opens a new watch.
    async fn watch(&self, caller: &mut Caller) -> Answer<Done> {
        let number = caller.number as u64;
        let mut watch = match caller.watch.take() {
            Some(watch) => watch,
            None => {
                let mut watch =
                    self.target(caller.number + 1).watch(self.keys.name(number)).await?;
                next_versions(&mut watch).await?;
                watch
            }
        };
        let version = self.put(number, caller).await?;
        let answered = Instant::now();
        while !next_versions(&mut watch).await?.contains(&version) {}
        caller.watch = Some(watch);
        Ok(Done { measured_from: Some(answered) })
    }

    /// Returns the version. The size is not compared, because another run may have written the value.
    fn check_found(&self, found: Option<Found>) -> Answer<u64> {
        match found {
            None => Err(OperationError::failed(
                "a key is missing; with --no-fill, all keys must exist already",
            )),
            Some(Found { value_bytes: 0, .. }) if self.value_bytes > 0 => {
                Err(OperationError::failed("a value that was written is empty"))
            }
            Some(found) => check_version(found.version),
        }
    }
}

async fn next_versions(watch: &mut WatchedVersions) -> Answer<Vec<u64>> {
    Ok(watch.next().await.ok_or_else(|| OperationError::failed("the watch has ended"))??)
}

fn check_version(version: u64) -> Answer<u64> {
    if version == 0 {
        Err(OperationError::failed("the answer has no version"))
    } else {
        Ok(version)
    }
}

fn check_scanned(scanned: Scanned, count: u64, value_bytes: usize) -> Answer<()> {
    let Scanned { keys, empty_values } = scanned;
    if keys == count && (empty_values == 0 || value_bytes == 0) {
        return Ok(());
    }
    let message = format!("a scan of {count} keys found {keys}, and {empty_values} empty values");
    Err(OperationError::failed(message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    #[test]
    fn a_scan_with_missing_keys_or_values_is_an_error() {
        check_scanned(Scanned { keys: 3, empty_values: 0 }, 3, 256).unwrap();
        check_scanned(Scanned { keys: 3, empty_values: 3 }, 3, 0).unwrap();
        for (keys, empty_values) in [(0, 0), (2, 0), (4, 0), (3, 1)] {
            check_scanned(Scanned { keys, empty_values }, 3, 256).unwrap_err();
        }
    }

    #[test]
    fn a_mixture_has_its_percentages() {
        let (mixture, mut random) = (Mixture::ycsb(Ycsb::B), SmallRng::seed_from_u64(1));
        let puts = (0..10_000).filter(|_| mixture.choose(&mut random) == Operation::Put).count();
        assert!((400..600).contains(&puts), "{puts}");
    }
}
