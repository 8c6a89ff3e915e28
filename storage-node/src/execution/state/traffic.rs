//! The load of one range: how many requests it gets, and for which keys. Used by its leader for splits by load.
//!
//! Counting a request costs one addition. One request in sixteen adds its keys to a small ring of samples.

use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_types::Span;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

/// One request in this many adds its keys to the samples.
const SAMPLE_EVERY: u64 = 16;
/// Maximum number of samples; the oldest is dropped.
const SAMPLES_MAX: usize = 256;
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
}

/// The load of one range.
#[derive(Default)]
pub struct Traffic {
    reads: AtomicU64,
    writes: AtomicU64,
    bytes_written: AtomicU64,
    samples: Mutex<VecDeque<Sample>>,
}

impl Traffic {
    /// Counts a read of a key. A scan counts for its first key only, because a limit may end it anywhere.
    pub fn record_read(&self, key: &[u8]) {
        self.count(&self.reads, || Sample::new(key, key));
    }

    /// Counts a read for each key. Unless they are `independent`, they belong to one request.
    pub fn record_reads(&self, keys: &[Bytes], independent: bool) {
        let mut bounds = None;
        for key in keys {
            self.count(&self.reads, || {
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
        self.bytes_written.fetch_add(bytes as u64, Ordering::Relaxed);
        self.count(&self.writes, || Sample::new(key, key));
    }

    /// Counts a step of a transaction, with the smallest span that contains its keys.
    pub fn record_step(&self, span: &Span, bytes: usize) {
        self.bytes_written.fetch_add(bytes as u64, Ordering::Relaxed);
        self.count(&self.writes, || {
            // For a step on individual keys, the span's end is the last key plus a zero byte, so stripping that byte
            // gives the key. For other steps, the end only approximates the last key.
            let last = span.end.strip_suffix(&[0]).unwrap_or(&span.end);
            Sample::new(&span.start, if span.end.is_empty() { &[0xff; 8] } else { last })
        });
    }

    fn count(&self, requests: &AtomicU64, sample: impl FnOnce() -> Sample) {
        if requests.fetch_add(1, Ordering::Relaxed).is_multiple_of(SAMPLE_EVERY) {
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

    pub fn totals(&self) -> TrafficTotals {
        TrafficTotals {
            reads: self.reads.load(Ordering::Relaxed),
            writes: self.writes.load(Ordering::Relaxed),
            bytes_written: self.bytes_written.load(Ordering::Relaxed),
        }
    }

    /// The key that divides the requests most evenly. At least a quarter of them lie wholly on either side, so at most
    /// half would cross it. `None` if there is no such key, or if there are too few samples.
    pub fn split_key(&self, span: &Span) -> Option<Vec<u8>> {
        let samples: Vec<Sample> = {
            let samples = self.samples.lock();
            if samples.len() < SAMPLES_MIN {
                return None;
            }
            samples.iter().filter(|sample| span.contains(sample.first())).cloned().collect()
        };
        let mut firsts: Vec<&[u8]> = samples.iter().map(Sample::first).collect();
        let mut lasts: Vec<&[u8]> = samples.iter().map(Sample::last).collect();
        firsts.sort_unstable();
        lasts.sort_unstable();
        let smaller_side = |key: &[u8]| {
            let left = lasts.partition_point(|last| *last < key);
            left.min(firsts.len() - firsts.partition_point(|first| *first < key))
        };
        let best = firsts.iter().max_by_key(|key| smaller_side(key))?;
        let divides = samples.len() >= SAMPLES_MIN && smaller_side(best) >= samples.len() / 4;
        divides.then(|| best.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(keys: impl IntoIterator<Item = u8>) -> Traffic {
        let traffic = Traffic::default();
        for key in keys {
            for _ in 0..SAMPLE_EVERY {
                traffic.record_read(&[b'k', key]);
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
                steps.record_step(&span, 4);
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
    fn only_keys_of_the_range_count() {
        let span = Span { start: vec![b'k', 50], end: vec![b'k', 90] };
        let key = asked(0..200).split_key(&span).unwrap();
        assert!(span.contains(&key) && key != span.start);
    }
}
