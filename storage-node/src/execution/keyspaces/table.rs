//! The rules of key spaces, and what this node knows about their use.
//!
//! Invariant: no key belongs to two key spaces, which placement guarantees.

use super::allowance::{Allowance, LedRange, RangeSizes};
use super::recency::Recency;
use super::write_pacer::WritePacer;
use crate::execution::RequestError;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rangedb_proto::internal::v1::{KeyspaceAllowance, KeyspaceUse};
use rangedb_types::Span;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a write that was refused for lack of allowance is reported to placement as waiting. Gateways retry such a
/// write much sooner.
const WANTED_FOR: Duration = Duration::from_secs(1);
/// How long a cache postpones evictions while placement has not granted this node any bytes of its limit. After this
/// time, the node evicts as many bytes as it adds.
const FIRST_ALLOWANCE_WAIT: Duration = Duration::from_secs(3);

/// How long a quota's freed bytes do not return to this node's allowance after a step of a balanced commit. The commit's
/// intents are resolved within this time.
const BALANCED_FOR: Duration = Duration::from_secs(60);

const NO_DISK_SPACE: RequestError =
    RequestError::NotReady("old versions of the cache are being removed");

/// What happens when a key space reaches its byte limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Eviction {
    /// New data is refused.
    #[default]
    None,
    /// The keys that were not used for the longest time are removed.
    Lru,
    /// The keys that expire first are removed.
    Ttl,
}

/// The rules for all keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyspaceRule {
    pub prefix: Vec<u8>,
    /// The limit on the bytes of keys and present values in the whole cluster. Zero: no limit.
    pub bytes_max: u64,
    pub eviction: Eviction,
    /// The time to live of puts without one. Zero: they do not expire.
    pub ttl_default_ms: u64,
}

/// The size of a key space in the ranges that this node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceUsage {
    /// Bytes of keys and present values.
    pub live_bytes: u64,
    /// The number of keys with a value.
    pub keys: u64,
    /// Bytes on disk, with all versions.
    pub disk_bytes: u64,
    /// Bytes of keys and values in intents. Measured only for key spaces that do not evict.
    pub intent_bytes: u64,
    /// The number of ranges, and the sum of their digests (`rangedb_proto::coverage`).
    pub ranges: u32,
    pub coverage: u64,
}

/// The state that decides whether a key space admits new data. It outlives a change of the rules, because writes in
/// flight still refer to it.
#[derive(Default)]
struct LimitState {
    allowance: Allowance,
    /// The allowance that placement last granted under the present rules.
    granted: Option<KeyspaceAllowance>,
    /// `None` until the key space is measured.
    usage: Option<KeyspaceUsage>,
    /// The size of the largest write that waits for allowance, and when a write was last told to wait.
    wanted: Option<(u64, Instant)>,
    /// True if the key space is a cache that exceeds this node's share of its byte limit, and has no keys that may be
    /// evicted.
    cannot_evict: bool,
    /// When this node last received a step of a commit that frees as many bytes of the key space as it adds.
    balanced_at: Option<Instant>,
    pacer: WritePacer,
}

impl LimitState {
    fn wanted_bytes(&self) -> u64 {
        self.wanted.filter(|(_, at)| at.elapsed() < WANTED_FOR).map_or(0, |(bytes, _)| bytes)
    }
}

/// The bytes that were admitted for a write in flight. Keep this value until the write is applied or has failed.
pub struct KeyspaceReservation {
    state: Arc<Mutex<LimitState>>,
    range: LedRange,
    bytes: u64,
}

impl Drop for KeyspaceReservation {
    fn drop(&mut self) {
        self.state.lock().allowance.end_write(self.range, self.bytes);
    }
}

/// The rules of one key space, with this node's allowance and measurements for it.
pub struct Keyspace {
    pub rule: KeyspaceRule,
    /// All keys with the prefix.
    pub span: Span,
    /// When each key was last read. Only used for the eviction `Lru`.
    pub recency: Arc<Recency>,
    state: Arc<Mutex<LimitState>>,
    known_since: Instant,
}

impl Keyspace {
    /// A key space without an allowance.
    pub fn new(rule: KeyspaceRule) -> Self {
        let (span, known_since) = (Span::of_prefix(&rule.prefix), Instant::now());
        Self { span, rule, recency: Arc::default(), state: Arc::default(), known_since }
    }

    /// The same key space under a new rule. The unused allowance is dropped, because it was granted for the old rule.
    fn with_rule(&self, rule: KeyspaceRule) -> Self {
        let mut state = self.state.lock();
        let mut allowance = std::mem::take(&mut state.allowance);
        allowance.growth_max = allowance.growth;
        *state = LimitState { allowance, ..LimitState::default() };
        Self {
            recency: Arc::clone(&self.recency),
            state: Arc::clone(&self.state),
            ..Self::new(rule)
        }
    }

    fn begin_round(&self, granted: Option<KeyspaceAllowance>) {
        let mut state = self.state.lock();
        state.allowance.begin_round();
        if let Some(granted) = granted {
            state.allowance.growth_max = granted.growth_bytes_max;
            state.granted = Some(granted);
        }
    }

    /// True if keys are removed when the byte limit is reached.
    pub fn is_cache(&self) -> bool {
        self.rule.bytes_max > 0 && self.rule.eviction != Eviction::None
    }

    /// True if the key space has this prefix, and evicts nothing.
    pub(super) fn is_quota_of(&self, prefix: &[u8]) -> bool {
        !self.is_cache() && self.rule.prefix == prefix
    }

    /// Notes which writes the next measurement of the key space's size will include, so call this before it takes its
    /// snapshot. Returns true if a range without a measured size was written.
    pub fn begin_measurement(&self) -> bool {
        self.state.lock().allowance.begin_measurement()
    }

    pub fn end_measurement(&self, usage: KeyspaceUsage, sizes: &RangeSizes) {
        let mut state = self.state.lock();
        state.allowance.ignores_sizes =
            state.balanced_at.is_some_and(|at| at.elapsed() < BALANCED_FOR);
        state.allowance.end_measurement(sizes);
        state.usage = Some(usage);
    }

    /// The bytes that must be evicted.
    pub fn excess_bytes(&self) -> u64 {
        let state = self.state.lock();
        let is_known = state.granted.is_some() || self.known_since.elapsed() > FIRST_ALLOWANCE_WAIT;
        let excess_bytes = state.allowance.unused_bytes().min(0).unsigned_abs();
        if self.is_cache() && is_known { excess_bytes } else { 0 }
    }

    /// The mean size of a key with its value; `None` if this node leads no range with keys.
    pub fn mean_entry_bytes(&self) -> Option<f64> {
        let usage =
            self.state.lock().usage.filter(|usage| usage.keys > 0 && usage.live_bytes > 0)?;
        Some(usage.live_bytes as f64 / usage.keys as f64)
    }

    pub fn set_cannot_evict(&self, cannot_evict: bool) {
        self.state.lock().cannot_evict = cannot_evict;
    }

    /// Sets and refills the write rate limit of a cache, so call it regularly. `is_full`: the cache has nearly no disk
    /// space left.
    pub fn limit_write_rate(&self, bytes_per_second: Option<u64>, is_full: bool) {
        self.state.lock().pacer.refill(bytes_per_second, is_full, Instant::now());
    }

    /// Admits a value that is stored again. It needs disk space, but no allowance.
    /// `NotReady` if it exceeds the write rate of a cache.
    pub fn admit_renewal(&self, bytes: u64) -> Result<(), RequestError> {
        let pacer = &mut self.state.lock().pacer;
        if self.is_cache() && pacer.is_exhausted() {
            return Err(NO_DISK_SPACE);
        }
        pacer.record_write(bytes);
        Ok(())
    }

    /// True if writes have recently waited for a larger allowance.
    pub fn has_waiting_writes(&self) -> bool {
        self.state.lock().wanted_bytes() > 0
    }

    /// The report for placement; `None` until the key space is measured.
    pub fn report(&self) -> Option<KeyspaceUse> {
        let state = self.state.lock();
        let KeyspaceUsage { live_bytes, disk_bytes, intent_bytes, ranges, coverage, .. } =
            state.usage?;
        Some(KeyspaceUse {
            prefix: self.rule.prefix.clone().into(),
            live_bytes,
            disk_bytes,
            intent_bytes,
            ranges,
            coverage,
            growth_bytes: state.allowance.growth,
            unused_bytes: state.allowance.unused_bytes(),
            unmeasured_bytes: state.allowance.unmeasured_bytes(),
            wanted_bytes: state.wanted_bytes(),
        })
    }
}

/// All key spaces.
#[derive(Default)]
pub struct KeyspaceTable {
    /// False if there are no rules, so that requests need no lock then.
    has_rules: AtomicBool,
    /// Ordered by prefix.
    keyspaces: RwLock<Vec<Arc<Keyspace>>>,
    /// `round` is the last round of allowances that has arrived from placement. `measured_round` is the last one after
    /// which this node has measured its key spaces.
    round: AtomicU64,
    measured_round: AtomicU64,
    /// Notified when the next measurement should not wait for its interval.
    pub measurement_due: Notify,
}

impl KeyspaceTable {
    /// Adopts the rules and allowances of a round of placement.
    pub fn update(&self, round: u64, shares: Vec<(KeyspaceRule, Option<KeyspaceAllowance>)>) {
        let known = self.all();
        let find = |prefix: &Vec<u8>| {
            let at = known.binary_search_by(|keyspace| keyspace.rule.prefix.cmp(prefix)).ok()?;
            Some(&known[at])
        };
        let mut keyspaces = Vec::new();
        for (rule, granted) in shares {
            let keyspace = match find(&rule.prefix) {
                Some(keyspace) if keyspace.rule == rule => Arc::clone(keyspace),
                Some(keyspace) => Arc::new(keyspace.with_rule(rule)),
                None => Arc::new(Keyspace::new(rule)),
            };
            keyspace.begin_round(granted);
            keyspaces.push(keyspace);
        }
        keyspaces.sort_by(|a, b| a.rule.prefix.cmp(&b.rule.prefix));
        let has_rules = !keyspaces.is_empty();
        *self.keyspaces.write() = keyspaces;
        self.has_rules.store(has_rules, Ordering::Release);
        self.round.store(round, Ordering::Release);
        self.measurement_due.notify_one();
    }

    pub fn round(&self) -> u64 {
        self.round.load(Ordering::Acquire)
    }

    pub fn measured_round(&self) -> u64 {
        self.measured_round.load(Ordering::Acquire)
    }

    /// Records that the key spaces were measured after placement's allowances of `round` had arrived. Returns true if
    /// another round was recorded before.
    pub fn set_measured_round(&self, round: u64) -> bool {
        self.measured_round.swap(round, Ordering::AcqRel) != round
    }

    /// Gives up the unused allowances when the stream to placement has ended, because placement then grants those bytes
    /// to other nodes. Caches keep their allowances: they can evict a surplus later.
    pub fn drop_allowances(&self) {
        for keyspace in self.all().iter().filter(|keyspace| !keyspace.is_cache()) {
            let allowance = &mut keyspace.state.lock().allowance;
            allowance.growth_max = allowance.growth_max.min(allowance.growth);
        }
    }

    /// Records a step of a commit that frees as many bytes as it adds in the quotas with these prefixes.
    pub fn record_balanced(&self, quotas: &[Bytes]) {
        for prefix in quotas {
            if let Some(quota) = self.find(prefix).filter(|it| it.is_quota_of(prefix)) {
                quota.state.lock().balanced_at = Some(Instant::now());
            }
        }
    }

    /// Admits `bytes` of new data to a range of a key space with a byte limit.
    /// The error is `NotReady` if evictions, compactions or a larger allowance may soon make space.
    pub fn reserve(
        &self,
        keyspace: &Keyspace,
        range: LedRange,
        bytes: u64,
    ) -> Result<KeyspaceReservation, RequestError> {
        let mut state = keyspace.state.lock();
        if keyspace.is_cache() && state.pacer.is_exhausted() {
            return Err(NO_DISK_SPACE);
        }
        let (available, granted) = (state.allowance.available_bytes(), state.granted);
        let left = available.saturating_sub_unsigned(bytes);
        let evicts = keyspace.is_cache() && !state.cannot_evict;
        let overdraft = granted.filter(|_| evicts).map_or(0, |granted| granted.overdraft_bytes);
        if left.saturating_add_unsigned(overdraft / 2) < 0 {
            self.measurement_due.notify_one();
        }
        // A cache may exceed its allowance by `overdraft` bytes while evictions catch up. Until that margin is used up,
        // a write of any size is admitted, because one write may be larger than the whole margin.
        if left >= 0 || (evicts && available.saturating_add_unsigned(overdraft) >= 0) {
            state.allowance.begin_write(range, bytes);
            state.pacer.record_write(bytes);
            if let Some((wanted, _)) = state.wanted.as_mut().filter(|(it, _)| *it <= bytes) {
                *wanted = 1;
            }
            return Ok(KeyspaceReservation { state: Arc::clone(&keyspace.state), range, bytes });
        }
        match granted {
            Some(_) if evicts => Err(RequestError::NotReady("keys of the cache are being evicted")),
            Some(granted) if bytes > granted.free_bytes => {
                let quota = if keyspace.is_cache() { &[][..] } else { &keyspace.rule.prefix[..] };
                Err(RequestError::KeyspaceFull { quota: Bytes::copy_from_slice(quota) })
            }
            _ => {
                // Placement is told the size of the largest waiting write. Forget a size that exceeds the key space's
                // free bytes, or it would hide smaller writes that can still be granted.
                let fits = |wanted: &u64| granted.is_none_or(|it| *wanted <= it.free_bytes);
                let wanted = Some(state.wanted_bytes()).filter(fits).unwrap_or_default();
                state.wanted = Some((wanted.max(bytes), Instant::now()));
                Err(RequestError::NotReady("this node waits for free bytes of the key space"))
            }
        }
    }

    /// All key spaces, ordered by prefix.
    pub fn all(&self) -> Vec<Arc<Keyspace>> {
        if self.is_empty() { Vec::new() } else { self.keyspaces.read().clone() }
    }

    pub fn is_empty(&self) -> bool {
        !self.has_rules.load(Ordering::Acquire)
    }

    /// The key space of a key.
    pub fn find(&self, key: &[u8]) -> Option<Arc<Keyspace>> {
        if self.is_empty() {
            return None;
        }
        let keyspaces = self.keyspaces.read();
        // Key spaces do not overlap, so only the last one whose prefix sorts at or before the key can contain the key.
        let behind = keyspaces.partition_point(|it| it.rule.prefix.as_slice() <= key);
        let last = &keyspaces[behind.checked_sub(1)?];
        key.starts_with(&last.rule.prefix).then(|| Arc::clone(last))
    }

    /// The key space that evicts and contains all keys of a span.
    pub fn cache_around(&self, span: &Span) -> Option<Arc<Keyspace>> {
        self.find(&span.start).filter(|it| it.is_cache() && it.span.covers(span))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(prefix: &str) -> KeyspaceRule {
        let eviction = Eviction::Lru;
        KeyspaceRule { prefix: prefix.into(), bytes_max: 100, eviction, ttl_default_ms: 0 }
    }

    #[test]
    fn a_key_has_the_key_space_with_its_prefix() {
        let table = KeyspaceTable::default();
        assert!(table.is_empty() && table.find(b"b/1").is_none());
        table.update(1, ["d/", "b/", "b0"].map(|prefix| (rule(prefix), None)).to_vec());
        let find = |key: &str| {
            let found = table.find(key.as_bytes());
            found.map(|keyspace| String::from_utf8(keyspace.rule.prefix.clone()).unwrap())
        };
        for (key, prefix) in [("b/", "b/"), ("b/zz", "b/"), ("b0", "b0"), ("d/\u{7f}", "d/")] {
            assert_eq!(find(key).as_deref(), Some(prefix), "{key}");
        }
        for key in ["a", "b", "b.", "b1", "c/1", "d", "e"] {
            assert_eq!(find(key), None, "{key}");
        }
        let span = |start: &str, end: &str| Span { start: start.into(), end: end.into() };
        assert!(table.cache_around(&span("b/", "b0")).is_some());
        assert!(table.cache_around(&span("b/5", "b/7")).is_some());
        assert!(table.cache_around(&span("b/", "b1")).is_none());
        assert!(table.cache_around(&span("d/", "")).is_none());
        table.update(2, Vec::new());
        assert!(table.is_empty() && table.find(b"b/1").is_none());
    }

    const GRANTED: Option<KeyspaceAllowance> =
        Some(KeyspaceAllowance { growth_bytes_max: 20, overdraft_bytes: 10, free_bytes: 50 });

    fn write(table: &KeyspaceTable, bytes: u64) -> &'static str {
        let range = LedRange { range_id: rangedb_types::RangeId(1), version: 1, term: 1 };
        match table.reserve(&table.find(b"a/1").unwrap(), range, bytes) {
            Ok(_) => "admitted",
            Err(RequestError::KeyspaceFull { .. }) => "full",
            Err(_) => "waits",
        }
    }

    #[test]
    fn without_eviction_nothing_is_admitted_beyond_the_allowance() {
        let table = KeyspaceTable::default();
        let quota = KeyspaceRule { eviction: Eviction::None, ..rule("a/") };
        table.update(1, vec![(quota.clone(), None)]);
        assert_eq!(write(&table, 1), "waits", "there is no allowance yet");
        table.update(2, vec![(quota.clone(), GRANTED)]);
        assert_eq!([15, 6, 51].map(|bytes| write(&table, bytes)), ["admitted", "waits", "full"]);
        table.drop_allowances();
        assert_eq!(write(&table, 1), "waits");
        table.update(3, vec![(quota.clone(), GRANTED)]);
        assert_eq!(write(&table, 1), "admitted");
        table.update(4, vec![(KeyspaceRule { bytes_max: 10, ..quota }, None)]);
        assert_eq!(write(&table, 1), "waits", "the allowance was for other rules");
    }

    #[test]
    fn bytes_that_a_balanced_commit_frees_are_not_admitted_again() {
        for (balanced, expected) in [("b/", "admitted"), ("a/", "full")] {
            let table = KeyspaceTable::default();
            let rule = KeyspaceRule { eviction: Eviction::None, ..rule("a/") };
            table.update(1, vec![(rule, GRANTED)]);
            let range = LedRange { range_id: rangedb_types::RangeId(1), version: 1, term: 1 };
            let measure = |bytes| {
                let quota = table.find(b"a/1").unwrap();
                quota.begin_measurement();
                quota.end_measurement(KeyspaceUsage::default(), &[(range, Some(bytes))].into());
            };
            measure(90);
            table.record_balanced(&[Bytes::from(balanced)]);
            measure(10);
            assert_eq!(write(&table, 60), expected);
        }
    }

    #[test]
    fn writes_to_a_cache_wait_for_evictions_and_new_rules_keep_the_recency() {
        let table = KeyspaceTable::default();
        table.update(1, vec![(rule("a/"), GRANTED)]);
        assert_eq!(
            [30, 60, 1].map(|bytes| write(&table, bytes)),
            ["admitted", "admitted", "waits"]
        );
        let first = table.find(b"a/1").unwrap();
        first.set_cannot_evict(true);
        assert_eq!(write(&table, 60), "full");
        table.update(2, vec![(KeyspaceRule { bytes_max: 500, ..rule("a/") }, None)]);
        assert!(Arc::ptr_eq(&table.find(b"a/1").unwrap().recency, &first.recency));
    }

    #[tokio::test(start_paused = true)]
    async fn writes_to_a_cache_wait_for_disk_space_but_not_without_end() {
        let table = KeyspaceTable::default();
        table.update(1, vec![(rule("a/"), GRANTED)]);
        let steps = [
            (0, Some(2), "admitted"),
            (1, Some(2), "waits"),
            (1, Some(2), "admitted"),
            (0, None, "admitted"),
            (0, Some(0), "waits"),
            (60, Some(0), "admitted"),
        ];
        for (seconds, rate, expected) in steps {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            table.find(b"a/1").unwrap().limit_write_rate(rate, rate == Some(0));
            assert_eq!(write(&table, 5), expected, "after {seconds} s at {rate:?}");
        }
    }
}
