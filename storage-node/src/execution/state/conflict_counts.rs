//! The keys with the most conflicts on this node in the last minutes, for `admin doctor` and the console.
//!
//! Any number of keys may have conflicts, so each minute keeps only a summary (Misra and Gries, "Finding Repeated
//! Elements"). When it is full, a conflict of an unlisted key cancels one conflict of every listed key. With room for
//! two keys, `a a a b c` leaves `a: 2`.
//!
//! Invariants: a count is never too high, and too low by less than one in [`KEYS_MAX`] of the node's conflicts; only
//! requests with a conflict take the lock.

use crate::execution::error::RequestError;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

const MINUTE: Duration = Duration::from_secs(60);
/// The counts of a minute are dropped this long after the minute began.
const KEPT_FOR: Duration = Duration::from_secs(5 * 60);
/// Maximum number of keys in the summary of one minute.
const KEYS_MAX: usize = 128;
/// Maximum number of keys that a node reports. This is more than a gateway lists, because the conflicts of a key lie on
/// several nodes after its leader has moved.
const REPORTED_KEYS_MAX: usize = 32;

#[derive(Default)]
pub struct ConflictCounts {
    /// One summary for each recent minute with conflicts, the oldest first.
    minutes: Mutex<VecDeque<Minute>>,
}

struct Minute {
    start: Instant,
    counts: HashMap<Bytes, u64>,
}

impl ConflictCounts {
    /// Counts the error of a write or a step, if it is a conflict.
    pub fn record_refusal(&self, error: &RequestError) {
        if let RequestError::WriteConflict { key, .. } | RequestError::KeyLocked { key, .. } = error
        {
            self.record(key);
        }
    }

    pub fn record(&self, key: &[u8]) {
        let (mut minutes, now) = (self.minutes.lock(), Instant::now());
        if minutes.back().is_none_or(|last| now >= last.start + MINUTE) {
            minutes.retain(Minute::is_recent);
            minutes.push_back(Minute { start: now, counts: HashMap::new() });
        }
        minutes.back_mut().expect("the present minute was added").count(key);
    }

    /// Keys with their conflicts, the greatest number first.
    pub fn most_contended(&self) -> Vec<(Bytes, u64)> {
        let mut sums = HashMap::<Bytes, u64>::new();
        for minute in self.minutes.lock().iter().filter(|it| it.is_recent()) {
            for (key, count) in &minute.counts {
                *sums.entry(key.clone()).or_default() += count;
            }
        }
        let mut keys = Vec::from_iter(sums);
        keys.sort_unstable_by(|a, b| b.1.cmp(&a.1).then(a.0.cmp(&b.0)));
        keys.truncate(REPORTED_KEYS_MAX);
        keys
    }
}

impl Minute {
    fn is_recent(&self) -> bool {
        self.start.elapsed() < KEPT_FOR
    }

    fn count(&mut self, key: &[u8]) {
        if let Some(count) = self.counts.get_mut(key) {
            *count += 1;
        } else if self.counts.len() < KEYS_MAX {
            // The key is copied, because a slice would keep the whole request in memory.
            self.counts.insert(Bytes::copy_from_slice(key), 1);
        } else {
            self.counts.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_contended_key_is_found_among_many_others_in_bounded_memory() {
        let counts = ConflictCounts::default();
        for number in 0..20_000_u64 {
            // The summary has often been full when the key first appears.
            let is_hot = number >= 10_000 && number.is_multiple_of(10);
            counts.record(&if is_hot { *b"the same" } else { number.to_be_bytes() });
            assert!(counts.minutes.lock()[0].counts.len() <= KEYS_MAX);
        }
        let keys = counts.most_contended();
        assert!(keys.len() <= REPORTED_KEYS_MAX && keys[0].0 == "the same", "{keys:?}");
        assert!((1_000 - 20_000 / KEYS_MAX as u64..=1_000).contains(&keys[0].1), "{keys:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_conflicts_of_the_last_five_minutes_count() {
        let counts = ConflictCounts::default();
        counts.record(b"old");
        for _ in 0..20 {
            tokio::time::advance(MINUTE).await;
            counts.record(b"steady");
            counts.record_refusal(&RequestError::Aborted);
        }
        assert_eq!(counts.most_contended(), [(Bytes::from("steady"), 5)]);
        assert_eq!(counts.minutes.lock().len(), 5);
        tokio::time::advance(KEPT_FOR).await;
        assert!(counts.most_contended().is_empty());
    }
}
