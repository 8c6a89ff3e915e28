//! The keys and values of a benchmark.
//!
//! Invariants: keys are numbered from 0 without gaps, in the order of their names; only keys whose first write was
//! acknowledged are chosen.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// Number of digits in a key.
const DIGITS: usize = 10;
/// Size of the random data that values are taken from.
const POOL_BYTES: usize = 1 << 20;
/// The skew of YCSB.
const THETA: f64 = 0.99;
/// The terms of the zeta sum after these are approximated by an integral.
const EXACT_TERMS_MAX: u64 = 10_000;
/// A prime above any number of keys. The multiplication by it is a permutation that separates the popular keys.
const SCATTER: u64 = 2_654_435_761;

/// How often each key is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Distribution {
    /// All keys equally often
    Uniform,
    /// A few keys very often, which are spread over all keys
    Zipfian,
    /// The same, and the keys that were inserted last are the most popular
    Latest,
}

pub struct Keys {
    prefix: String,
    distribution: Distribution,
    ranks: Zipfian,
    /// All keys below this number exist.
    existing: AtomicU64,
    inserts: Mutex<Inserts>,
}

/// Both collections have at most one entry for each concurrent operation.
struct Inserts {
    next: u64,
    unacknowledged: BTreeSet<u64>,
    /// Those of `unacknowledged` that later inserts write again.
    failed: Vec<u64>,
}

impl Keys {
    pub fn new(prefix: &str, count: u64, distribution: Distribution) -> Self {
        let inserts = Inserts { next: count, unacknowledged: BTreeSet::new(), failed: Vec::new() };
        Self {
            prefix: prefix.to_owned(),
            distribution,
            ranks: Zipfian::new(count),
            existing: AtomicU64::new(count),
            inserts: Mutex::new(inserts),
        }
    }

    pub fn name(&self, mut number: u64) -> Bytes {
        let mut name = Vec::with_capacity(self.prefix.len() + DIGITS);
        name.extend_from_slice(self.prefix.as_bytes());
        name.resize(self.prefix.len() + DIGITS, b'0');
        for digit in name.iter_mut().rev().take(DIGITS) {
            *digit += (number % 10) as u8;
            number /= 10;
        }
        name.into()
    }

    /// A key above all names: a colon follows the digits in ASCII.
    pub fn end(&self) -> Bytes {
        format!("{}:", self.prefix).into()
    }

    pub fn existing(&self) -> u64 {
        self.existing.load(Ordering::Relaxed)
    }

    pub fn choose(&self, random: &mut SmallRng) -> u64 {
        match self.distribution {
            Distribution::Uniform => random.random_range(0..self.existing()),
            Distribution::Zipfian => self.ranks.rank(random.random()) * SCATTER % self.ranks.count,
            Distribution::Latest => self.existing() - 1 - self.ranks.rank(random.random()),
        }
    }

    /// Chooses `count` different keys. At least that many must exist.
    pub fn choose_different(&self, count: usize, random: &mut SmallRng) -> Vec<u64> {
        let mut numbers = Vec::with_capacity(count);
        while numbers.len() < count {
            let mut number = self.choose(random);
            while numbers.contains(&number) {
                number = (number + 1) % self.existing();
            }
            numbers.push(number);
        }
        numbers
    }

    /// The number of a key that does not exist yet. [`Self::finish_insert`] must follow.
    pub fn begin_insert(&self) -> u64 {
        let mut inserts = self.inserts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(number) = inserts.failed.pop() {
            return number;
        }
        let number = inserts.next;
        inserts.next += 1;
        inserts.unacknowledged.insert(number);
        number
    }

    pub fn finish_insert(&self, number: u64, is_acknowledged: bool) {
        let mut inserts = self.inserts.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_acknowledged {
            inserts.failed.push(number);
            return;
        }
        inserts.unacknowledged.remove(&number);
        let first_gap = inserts.unacknowledged.first().copied().unwrap_or(inserts.next);
        self.existing.store(first_gap, Ordering::Relaxed);
    }
}

/// Ranks below `count`, where rank `r` has a probability proportional to `(r + 1)^-THETA`. The method is that of Gray
/// et al., "Quickly Generating Billion-Record Synthetic Databases", which YCSB uses.
struct Zipfian {
    count: u64,
    zeta: f64,
    zeta_of_two: f64,
    eta: f64,
}

impl Zipfian {
    fn new(count: u64) -> Self {
        let (zeta, zeta_of_two) = (zeta(count), zeta(2));
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - THETA)) / (1.0 - zeta_of_two / zeta);
        Self { count, zeta, zeta_of_two, eta }
    }

    /// `uniform` is in `[0, 1)`.
    fn rank(&self, uniform: f64) -> u64 {
        let rank = match uniform * self.zeta {
            sum if sum < 1.0 => 0,
            sum if sum < self.zeta_of_two => 1,
            _ => {
                let share = (self.eta * (uniform - 1.0) + 1.0).powf(1.0 / (1.0 - THETA));
                (self.count as f64 * share) as u64
            }
        };
        rank.min(self.count - 1)
    }
}

fn zeta(count: u64) -> f64 {
    let exact = count.min(EXACT_TERMS_MAX);
    let integral = |to: u64| (to as f64 + 0.5).powf(1.0 - THETA) / (1.0 - THETA);
    let sum: f64 = (1..=exact).map(|term| (term as f64).powf(-THETA)).sum();
    sum + (integral(count) - integral(exact))
}

/// Random data for values, which cannot be compressed.
pub struct Values {
    pool: Bytes,
    bytes: usize,
}

impl Values {
    pub fn new(bytes: usize) -> Self {
        let mut pool = vec![0; POOL_BYTES + bytes];
        rand::make_rng::<SmallRng>().fill_bytes(&mut pool);
        Self { pool: pool.into(), bytes }
    }

    pub fn next(&self, random: &mut SmallRng) -> Bytes {
        let start = random.random_range(0..=self.pool.len() - self.bytes);
        self.pool.slice(start..start + self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;

    fn frequencies(count: u64, distribution: Distribution) -> Vec<u32> {
        let (keys, mut random) = (Keys::new("", count, distribution), SmallRng::seed_from_u64(1));
        let mut chosen = vec![0; count as usize];
        (0..20_000).for_each(|_| chosen[keys.choose(&mut random) as usize] += 1);
        chosen
    }

    #[test]
    fn keys_are_chosen_as_often_as_their_distribution_says() {
        assert!(
            frequencies(10, Distribution::Uniform).iter().all(|it| (1_800..2_200).contains(it))
        );
        // Of 1,000 keys the first rank has 12.9 %, the second 6.5 %, and the first hundred have 68.5 %.
        let zipfian = frequencies(1_000, Distribution::Zipfian);
        assert!((2_400..2_800).contains(&zipfian[0]), "{}", zipfian[0]);
        assert!((1_150..1_450).contains(&zipfian[(SCATTER % 1_000) as usize]));
        let newest: u32 = frequencies(1_000, Distribution::Latest)[900..].iter().sum();
        assert!((13_200..14_400).contains(&newest), "{newest}");
        for count in 1..4 {
            assert!(frequencies(count, Distribution::Zipfian).iter().all(|it| *it > 0));
        }
    }

    #[test]
    fn the_zeta_sum_is_approximated_closely() {
        let exact: f64 = (1..=50_000).map(|term| f64::from(term).powf(-THETA)).sum();
        assert!((zeta(50_000) - exact).abs() < 1e-6);
    }

    #[test]
    fn an_inserted_key_is_chosen_only_when_all_before_it_exist() {
        let keys = Keys::new("/bench/", 5, Distribution::Latest);
        assert_eq!(keys.name(1_203), "/bench/0000001203");
        assert_eq!([keys.begin_insert(), keys.begin_insert()], [5, 6]);
        keys.finish_insert(6, true);
        keys.finish_insert(5, false);
        assert_eq!((keys.existing(), keys.begin_insert()), (5, 5));
        keys.finish_insert(5, true);
        let mut all = keys.choose_different(7, &mut SmallRng::seed_from_u64(1));
        all.sort_unstable();
        assert_eq!(all, [0, 1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn values_have_the_size_asked_for() {
        let mut random = SmallRng::seed_from_u64(1);
        for bytes in [0, 1, 256, 4096] {
            let values = Values::new(bytes);
            assert_eq!(values.next(&mut random).len(), bytes);
            assert!(bytes < 16 || values.next(&mut random) != values.next(&mut random));
        }
    }
}
