//! The load of one range on its leader: how many requests it gets, how much work they are, and for which keys.
//!
//! Counting a request costs a few additions. Requests add their keys to a ring of samples in proportion to their work.

use super::work;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_types::Span;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

/// A sample is taken after this much work, at most one for a request. A prime, so that no pattern of requests hides one.
const SAMPLE_WORK: u64 = 509;
/// Maximum number of samples; the oldest is dropped.
const SAMPLES_MAX: usize = 1024;
/// So many are kept of a range that is not among the busiest.
const QUIET_SAMPLES_MAX: usize = 256;
/// The least number of samples from which a split key is chosen.
const SAMPLES_MIN: usize = 32;

/// The smallest and the largest key of a request, in one allocation.
#[derive(Clone)]
struct Sample {
    /// The first key, followed by the last one if it differs.
    keys: Box<[u8]>,
    first_bytes: usize,
}

impl Sample {
    fn new(first: &[u8], last: &[u8]) -> Self {
        let keys = if first == last { first.into() } else { [first, last].concat().into() };
        Self { keys, first_bytes: first.len() }
    }

    fn first(&self) -> &[u8] {
        &self.keys[..self.first_bytes]
    }

    fn last(&self) -> &[u8] {
        if self.keys.len() == self.first_bytes {
            self.first()
        } else {
            &self.keys[self.first_bytes..]
        }
    }
}

/// Requests since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TrafficTotals {
    pub reads: u64,
    pub writes: u64,
    pub bytes_written: u64,
    /// The estimated work of all requests, of those that write, and of those that are [`StepKind::Spanning`] or resolve.
    pub work: u64,
    pub write_work: u64,
    pub spanning_work: u64,
}

/// The part that a step has in its transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StepKind {
    /// Also a transaction within one range takes it.
    Local,
    /// It belongs to a commit in several ranges.
    Spanning,
    /// It follows such a commit.
    Resolution,
}

/// The load of one range.
#[derive(Default)]
pub struct Traffic {
    reads: AtomicU64,
    writes: AtomicU64,
    bytes_written: AtomicU64,
    work: AtomicU64,
    write_work: AtomicU64,
    spanning_work: AtomicU64,
    samples: Mutex<VecDeque<Sample>>,
}

impl Traffic {
    /// Counts a page of a scan or query, for its first key only, because a limit may end it anywhere.
    pub fn record_scan(&self, key: &[u8]) {
        self.count(&self.reads, work::SCAN, || Sample::new(key, key));
    }

    /// Counts a read for each key. Unless they are `independent`, they belong to one request.
    pub fn record_reads(&self, keys: &[Bytes], independent: bool) {
        let mut bounds = None;
        for key in keys {
            self.count(&self.reads, work::READ, || {
                if independent {
                    return Sample::new(key, key);
                }
                let (first, last) = bounds.get_or_insert_with(|| {
                    (keys.iter().min().unwrap_or(key), keys.iter().max().unwrap_or(key))
                });
                Sample::new(first, last)
            });
        }
    }

    /// Counts a write of a key and its bytes.
    pub fn record_write(&self, key: &[u8], bytes: usize) {
        self.count(&self.writes, self.add_written(work::WRITE, bytes), || Sample::new(key, key));
    }

    /// Counts a request with steps of transactions. [`Self::record_step`] adds their work.
    pub fn count_steps(&self) {
        self.writes.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds a step of a transaction, with the smallest span that contains its keys.
    pub fn record_step(&self, kind: StepKind, span: &Span, bytes: usize) {
        let base = if kind == StepKind::Resolution { work::RESOLUTION } else { work::STEP };
        let work = self.add_written(base, bytes);
        if kind != StepKind::Local {
            self.spanning_work.fetch_add(work, Ordering::Relaxed);
        }
        self.sample(work, || {
            // For a step on individual keys, the span's end is the last key plus a zero byte, so stripping that byte
            // gives the key. For other steps, the end only approximates the last key.
            let last = span.end.strip_suffix(&[0]).unwrap_or(&span.end);
            Sample::new(&span.start, if span.end.is_empty() { &[0xff; 8] } else { last })
        });
    }

    /// Returns the work of the write.
    fn add_written(&self, base: u64, bytes: usize) -> u64 {
        let work = base + bytes as u64 / work::BYTES_PER_MICRO;
        self.bytes_written.fetch_add(bytes as u64, Ordering::Relaxed);
        self.write_work.fetch_add(work, Ordering::Relaxed);
        work
    }

    fn count(&self, requests: &AtomicU64, work: u64, sample: impl FnOnce() -> Sample) {
        requests.fetch_add(1, Ordering::Relaxed);
        self.sample(work, sample);
    }

    fn sample(&self, work: u64, sample: impl FnOnce() -> Sample) {
        if self.work.fetch_add(work, Ordering::Relaxed) % SAMPLE_WORK + work >= SAMPLE_WORK {
            let sample = sample();
            let mut samples = self.samples.lock();
            if samples.len() >= SAMPLES_MAX {
                samples.pop_front();
            }
            samples.push_back(sample);
        }
    }

    /// Frees the samples, when they no longer describe the load of the range.
    pub fn clear_samples(&self) {
        *self.samples.lock() = VecDeque::new();
    }

    /// Frees the samples that only a busy range needs.
    pub fn trim_samples(&self) {
        let mut samples = self.samples.lock();
        let excess = samples.len().saturating_sub(QUIET_SAMPLES_MAX);
        samples.drain(..excess);
        samples.shrink_to(QUIET_SAMPLES_MAX);
    }

    pub fn totals(&self) -> TrafficTotals {
        TrafficTotals {
            reads: self.reads.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
            bytes_written: self.bytes_written.load(Ordering::Relaxed),
            work: self.work.load(Ordering::Relaxed),
            write_work: self.write_work.load(Ordering::Relaxed),
            spanning_work: self.spanning_work.load(Ordering::Relaxed),
        }
    }

    /// `None` if the span has too few samples.
    pub fn spread(&self, span: &Span) -> Option<KeySpread> {
        let mut by_first: Vec<Sample> = {
            let samples = Some(self.samples.lock()).filter(|it| it.len() >= SAMPLES_MIN)?;
            samples.iter().filter(|sample| span.contains(sample.first())).cloned().collect()
        };
        by_first.sort_unstable_by(|a, b| a.first().cmp(b.first()));
        let mut by_last: Vec<usize> = (0..by_first.len()).collect();
        by_last.sort_unstable_by_key(|at| by_first[*at].last());
        (by_first.len() >= SAMPLES_MIN).then_some(KeySpread { by_first, by_last })
    }

    /// The key that divides the work most evenly. At least a quarter of it lies wholly on either side, so at most
    /// half would cross it. `None` if there is no such key, or if there are too few samples.
    pub fn split_key(&self, span: &Span) -> Option<Vec<u8>> {
        let spread = self.spread(span)?;
        let smaller_side = |key: &[u8]| {
            let (left, right) = spread.sides(key);
            left.min(right)
        };
        let best = spread.by_first.iter().map(Sample::first).max_by_key(|key| smaller_side(key))?;
        (smaller_side(best) >= spread.by_first.len() / 4).then(|| best.to_vec())
    }
}

/// How the work of a range is spread over its keys. Shares are thousandths.
pub struct KeySpread {
    /// Never empty.
    by_first: Vec<Sample>,
    /// Indexes of `by_first`, in the order of the last keys.
    by_last: Vec<usize>,
}

impl KeySpread {
    /// The numbers of samples that lie wholly before a key, and wholly from it on.
    fn sides(&self, key: &[u8]) -> (usize, usize) {
        let begun = self.by_first.partition_point(|it| it.first() < key);
        let ended = self.by_last.partition_point(|at| self.by_first[*at].last() < key);
        (ended.min(begun), self.by_first.len() - begun)
    }

    /// The share of the work before a key, and the share that crosses it. Half of the second counts for the first.
    pub fn shares_at(&self, key: &[u8]) -> (u32, u32) {
        let ((left, right), count) = (self.sides(key), self.by_first.len());
        let share = |samples: usize| work::permille(samples as u64, count as u64);
        let crossing = count - left - right;
        (share(left + crossing / 2), share(crossing))
    }

    /// Ascending keys that divide the work into equal parts. A key with more work than a part is followed by the next one.
    pub fn quantiles(&self, parts: usize) -> Vec<&[u8]> {
        let mut ends: Vec<_> =
            self.by_first.iter().flat_map(|it| [it.first(), it.last()]).collect();
        ends.sort_unstable();
        let mut keys: Vec<&[u8]> = Vec::new();
        for key in (1..parts).map(|part| ends[ends.len() * part / parts]) {
            if keys.last().is_none_or(|last| *last < key) {
                keys.push(key);
            } else if keys.last() == Some(&key) {
                keys.extend(ends.get(ends.partition_point(|end| *end <= key)).copied());
            }
        }
        keys
    }

    /// The share of the requests that begin or end at the most frequent key.
    pub fn hottest_key_share(&self) -> u32 {
        let mut keys: Vec<_> = self.by_first.iter().map(Sample::first).collect();
        keys.extend(self.by_first.iter().filter(|it| it.first() != it.last()).map(Sample::last));
        keys.sort_unstable();
        let most = keys.chunk_by(|a, b| a == b).map(<[_]>::len).max().unwrap_or(0);
        work::permille(most as u64, self.by_first.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// So many reads give a sample.
    const SAMPLE_EVERY: u64 = SAMPLE_WORK.div_ceil(work::READ);

    fn asked(keys: impl IntoIterator<Item = u8>) -> Traffic {
        let traffic = Traffic::default();
        for key in keys {
            for _ in 0..SAMPLE_EVERY {
                traffic.record_reads(&[vec![b'k', key].into()], true);
            }
        }
        traffic
    }

    #[test]
    fn the_key_halves_the_requests() {
        let traffic = asked((0..100).map(|at| if at < 90 { 7 + at % 10 } else { 200 }));
        let key = traffic.split_key(&Span::all()).unwrap();
        assert!((b"k\x0b".to_vec()..=b"k\x0d".to_vec()).contains(&key), "{key:?}");
        assert_eq!(traffic.totals().reads, 1600);
    }

    #[test]
    fn a_single_hot_key_cannot_be_split() {
        assert_eq!(asked(std::iter::repeat_n(7, 100)).split_key(&Span::all()), None);
        let nearly = asked((0..100).map(|at| if at < 80 { 7 } else { 9 }));
        assert_eq!(nearly.split_key(&Span::all()), None);
        let two = asked((0..100).map(|at| if at < 60 { 7 } else { 9 }));
        assert_eq!(two.split_key(&Span::all()), Some(vec![b'k', 9]), "one key on either side");
        assert_eq!(asked(0..10).split_key(&Span::all()), None, "too few samples");
    }

    #[test]
    fn no_key_is_chosen_that_most_requests_would_cross() {
        // 100 requests, each with two keys that lie so far apart.
        let split_keys = |distance: u8| {
            let [steps, reads, independent] = [(); 3].map(|()| Traffic::default());
            for first in (0..100).flat_map(|first| [first; SAMPLE_EVERY as usize]) {
                let keys = [first + distance, first].map(|key| Bytes::from(vec![b'k', key]));
                let span = Span { start: keys[1].to_vec(), end: Span::of_key(&keys[0]).end };
                steps.record_step(StepKind::Local, &span, 4);
                reads.record_reads(&keys, false);
                independent.record_reads(&keys, true);
            }
            [steps, reads, independent].map(|it| it.split_key(&Span::all()).map(|key| key[1]))
        };
        assert_eq!(split_keys(10)[..2], [Some(55), Some(55)], "45 requests on either side");
        let [steps, reads, independent] = split_keys(60);
        assert_eq!((steps, reads), (None, None));
        assert!(independent.is_some());
    }

    #[test]
    fn quantiles_follow_the_work_and_enclose_a_hot_key() {
        let traffic = asked((0..50).chain([20; 50]));
        let spread = traffic.spread(&Span::all()).unwrap();
        let shares = spread.quantiles(4).into_iter().map(|key| (key[1], spread.shares_at(key).0));
        assert_eq!(shares.collect::<Vec<_>>(), [(20, 200), (21, 710), (25, 750)]);
        assert_eq!(spread.hottest_key_share(), 510);
        (0..120).for_each(|_| traffic.record_scan(b"z"));
        assert_eq!(traffic.spread(&Span::all()).unwrap().quantiles(2), [b"z"], "few, but costly");
    }

    #[test]
    fn half_of_the_transfers_between_any_keys_cross_the_middle() {
        let traffic = Traffic::default();
        for (first, last) in (0..60_u8).flat_map(|a| (a + 1..60).map(move |b| (a, b))) {
            traffic.record_step(
                StepKind::Local,
                &Span { start: vec![first], end: vec![last, 0] },
                0,
            );
        }
        let spread = traffic.spread(&Span::all()).unwrap();
        let (left, crossing) = spread.shares_at(spread.quantiles(2)[0]);
        assert!(left.abs_diff(500) < 30 && crossing.abs_diff(500) < 30, "{left} {crossing}");
    }

    #[test]
    fn only_keys_of_the_range_count() {
        let span = Span { start: vec![b'k', 50], end: vec![b'k', 90] };
        let key = asked(0..200).split_key(&span).unwrap();
        assert!(span.contains(&key) && key != span.start);
    }
}
