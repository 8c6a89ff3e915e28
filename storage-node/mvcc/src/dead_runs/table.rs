//! The dead runs of a replica in key order: how they are added, cut, joined and dropped. All keys are encoded.
//!
//! Dropping a run is always correct, and so is joining two that touch. The choices here only decide what reads cost.

use crate::BudgetShare;
use crate::key::{SpanBounds, next_encoded};
use rangedb_types::{Timestamp, planted};
use std::ops::{Range, RangeInclusive};

/// The runs of a *chain*, in which each begins where the last one ends. The head of a queue adds runs to its chain: one
/// growing run would always be too new for the transactions in progress.
const CHAIN_MAX: usize = 32;
/// The same when the table is full.
const CROWDED_CHAIN_MAX: usize = 4;
/// The consecutive pieces that puts leave of one run. Otherwise a refilled span would have a run between any two keys.
pub(super) const PIECES_MAX: usize = 8;

/// When some keys have lost their values. Both timestamps are upper bounds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deaths {
    /// No read at or above it finds a value.
    pub(crate) dead_from: Timestamp,
    /// The greatest version. The sweep of expired keys raises it above `dead_from`.
    pub(crate) newest: Timestamp,
    /// Some values have expired, and their removal may not be written yet.
    pub(crate) by_expiry: bool,
}

impl Deaths {
    pub(super) fn include(&mut self, other: Self) {
        self.dead_from = self.dead_from.max(other.dead_from);
        self.newest = self.newest.max(other.newest);
        self.by_expiry |= other.by_expiry;
    }
}

#[derive(Clone, Debug)]
pub(super) struct DeadRun {
    /// Not empty.
    pub(super) bounds: SpanBounds,
    pub(super) deaths: Deaths,
    /// No entry after this one has put a key of the run.
    pub(super) index: u64,
    pub(super) is_confirmed: bool,
    /// The greatest index at which a read has found it dead while it was unconfirmed.
    pub(super) found_at: u64,
    /// An estimate of the keys that a read saves.
    keys: usize,
    /// The same for all pieces of a run that was cut.
    origin: u64,
}

impl DeadRun {
    fn bytes(&self) -> usize {
        size_of::<Self>() + self.bounds.lower.len() + self.bounds.upper.len()
    }

    /// The longer the common prefix of its bounds, the fewer keys a run is likely to have.
    fn narrowness(&self) -> usize {
        self.bounds.lower.iter().zip(&self.bounds.upper).take_while(|(a, b)| a == b).count()
    }
}

#[derive(Debug)]
pub(super) struct RunTable {
    /// The last entry whose writes the runs reflect.
    pub(super) staged_index: u64,
    /// Disjoint, and in key order.
    #[expect(clippy::vec_box, reason = "an insertion moves all later runs, of tens of thousands")]
    runs: Vec<Box<DeadRun>>,
    bytes: usize,
    share: BudgetShare,
    last_origin: u64,
}

impl RunTable {
    pub(super) const fn new(staged_index: u64, share: BudgetShare) -> Self {
        Self { staged_index, runs: Vec::new(), bytes: 0, share, last_origin: 0 }
    }

    pub(super) fn exceeds_allowance(&self) -> bool {
        self.bytes > 0 && self.bytes > self.share.allowance()
    }

    pub(super) fn get(&self, at: usize) -> Option<&DeadRun> {
        self.runs.get(at).map(|run| &**run)
    }

    pub(super) fn overlapping<'a>(
        &'a self,
        bounds: &SpanBounds,
    ) -> impl DoubleEndedIterator<Item = &'a DeadRun> + ExactSizeIterator + use<'a> {
        self.runs[self.positions(bounds)].iter().map(|run| &**run)
    }

    pub(super) fn position_of(&self, key: &[u8]) -> Option<usize> {
        let at = self.runs.partition_point(|run| run.bounds.upper.as_slice() <= key);
        (self.runs.get(at)?.bounds.lower.as_slice() <= key).then_some(at)
    }

    /// The end of the confirmed run that contains `key`, and the indexes of the snapshots that may use it.
    pub(super) fn confirmed_end(&self, key: &[u8]) -> Option<(Vec<u8>, RangeInclusive<u64>)> {
        let run = &self.runs[self.position_of(key)?];
        run.is_confirmed.then(|| (run.bounds.upper.clone(), run.index..=self.staged_index))
    }

    /// Records that so many keys within `bounds` are all dead in the snapshot with this index. Confirmed runs stay as
    /// they are, because older reads can use them.
    pub(super) fn add(&mut self, bounds: &SpanBounds, deaths: Deaths, keys: usize, index: u64) {
        if bounds.lower >= bounds.upper || index > self.staged_index {
            return;
        }
        for bound in [&bounds.lower, &bounds.upper] {
            if let Some(at) = self.position_of(bound).filter(|at| !self.runs[*at].is_confirmed) {
                self.split(at, bound, bound);
            }
        }
        self.fill_gaps(bounds, keys);
        let positions = self.positions(bounds);
        for run in self.runs[positions.clone()].iter_mut().filter(|run| !run.is_confirmed) {
            if run.index <= index || planted!("dead-run-misses-concurrent-put") {
                (run.is_confirmed, run.index) = (true, index);
            }
            run.deaths.include(deaths);
            run.found_at = run.found_at.max(index);
        }
        self.shorten_chains(positions, CHAIN_MAX);
    }

    /// Records the deletion of a key that was dead already.
    pub(super) fn add_removal(&mut self, at: usize, version: Timestamp) {
        self.runs[at].deaths.include(Deaths { newest: version, ..Deaths::default() });
    }

    /// Takes a key out of the run at this position.
    pub(super) fn cut(&mut self, at: usize, key: &[u8]) {
        let origin = self.runs[at].origin;
        self.split(at, key, &next_encoded(key));
        let before = self.runs[..at].iter().rev().take_while(|run| run.origin == origin).count();
        let after = self.runs[at..].iter().take_while(|run| run.origin == origin).count();
        let pieces = at - before..at + after;
        if pieces.len() > PIECES_MAX {
            let narrowest = pieces.max_by_key(|at| self.runs[*at].narrowness());
            self.remove(narrowest.expect("there are several pieces"));
        }
    }

    /// Drops the part below `lower` of the run at this position.
    pub(super) fn raise_lower(&mut self, at: usize, lower: &[u8]) {
        self.split(at, &[], lower);
    }

    /// Frees a quarter of the runs at a time, so that a full table is rarely sorted.
    pub(super) fn shrink_to_allowance(&mut self) {
        while self.exceeds_allowance() {
            let kept = self.runs.len() * 3 / 4;
            self.shorten_chains(0..self.runs.len(), CROWDED_CHAIN_MAX);
            self.runs.sort_by_key(|run| std::cmp::Reverse((run.keys, run.index)));
            self.runs.truncate(kept);
            self.runs.sort_by(|a, b| a.bounds.lower.cmp(&b.bounds.lower));
            self.runs.shrink_to_fit();
            self.bytes = self.runs.iter().map(|run| run.bytes()).sum();
        }
        self.share.set(self.bytes);
    }

    fn positions(&self, bounds: &SpanBounds) -> Range<usize> {
        let first = self.runs.partition_point(|run| run.bounds.upper <= bounds.lower);
        first..first + self.runs[first..].partition_point(|run| run.bounds.lower < bounds.upper)
    }

    /// Adds unconfirmed runs wherever `bounds` has none. They share those of `keys` that no run accounts for.
    fn fill_gaps(&mut self, bounds: &SpanBounds, keys: usize) {
        let positions = self.positions(bounds);
        let (first, known) = (positions.start, &self.runs[positions]);
        let lowers = [&bounds.lower].into_iter().chain(known.iter().map(|run| &run.bounds.upper));
        let uppers = known.iter().map(|run| &run.bounds.lower).chain([&bounds.upper]);
        let gaps = (first..).zip(lowers.zip(uppers)).filter(|(_, (lower, upper))| lower < upper);
        let gaps: Vec<_> = gaps.map(|(at, gap)| (at, gap.0.clone(), gap.1.clone())).collect();
        let new_keys = keys.saturating_sub(known.iter().map(|run| run.keys).sum());
        let keys = 1 + new_keys / gaps.len().max(1);
        for (at, lower, upper) in gaps.into_iter().rev() {
            let (bounds, deaths) = (SpanBounds { lower, upper }, Deaths::default());
            let (index, origin) = (self.staged_index, self.new_origin());
            self.insert(
                at,
                DeadRun { bounds, deaths, index, is_confirmed: false, found_at: 0, keys, origin },
            );
        }
    }

    /// Replaces a run by its parts below `left_upper` and from `right_lower` on.
    pub(super) fn split(&mut self, at: usize, left_upper: &[u8], right_lower: &[u8]) {
        let run = self.remove(at);
        let left = SpanBounds { lower: run.bounds.lower, upper: left_upper.to_vec() };
        let right = SpanBounds { lower: right_lower.to_vec(), upper: run.bounds.upper };
        let has_both = left.lower < left.upper && right.lower < right.upper;
        let keys = if has_both { run.keys.div_ceil(2) } else { run.keys };
        for bounds in [right, left].into_iter().filter(|it| it.lower < it.upper) {
            self.insert(at, DeadRun { bounds, keys, ..run });
        }
    }

    /// Limits the length of the chains that have a run at one of these positions.
    fn shorten_chains(&mut self, positions: Range<usize>, length_max: usize) {
        let mut end = positions.end;
        while self.continues_chain(end) {
            end += 1;
        }
        while end > positions.start {
            let start = (0..end).rfind(|at| !self.continues_chain(*at)).unwrap_or(0);
            for length in (length_max + 1..=end - start).rev() {
                self.join_cheapest(start..start + length);
            }
            end = start;
        }
    }

    fn continues_chain(&self, at: usize) -> bool {
        let pair = at.checked_sub(1).and_then(|before| self.runs.get(before..=at));
        let Some([left, right]) = pair else { return false };
        left.is_confirmed && right.is_confirmed && left.bounds.upper == right.bounds.lower
    }

    /// Joins the two neighbours with the fewest keys for their age. Runs then grow with their age, and an old read of a
    /// queue visits about as many dead keys as have died since its version.
    fn join_cheapest(&mut self, chain: Range<usize>) {
        let died = |run: &DeadRun| run.deaths.dead_from.0;
        let now = self.runs[chain.clone()].iter().map(|run| died(run)).max().unwrap_or_default();
        let cost = |at: &usize| {
            let (a, b) = (&*self.runs[*at], &*self.runs[at + 1]);
            (a.keys + b.keys) as f64 / ((now - died(a).max(died(b))) as f64 + 1.0)
        };
        let cheapest = (chain.start..chain.end - 1).min_by(|a, b| cost(a).total_cmp(&cost(b)));
        let at = cheapest.expect("the chain has several runs");
        let (mut joined, right) = (self.remove(at), self.remove(at));
        joined.bounds.upper = right.bounds.upper;
        joined.deaths.include(right.deaths);
        joined.index = joined.index.max(right.index);
        joined.keys += right.keys;
        joined.origin = self.new_origin();
        self.insert(at, joined);
    }

    const fn new_origin(&mut self) -> u64 {
        self.last_origin += 1;
        self.last_origin
    }

    fn insert(&mut self, at: usize, run: DeadRun) {
        self.bytes += run.bytes();
        self.runs.insert(at, Box::new(run));
    }

    fn remove(&mut self, at: usize) -> DeadRun {
        self.bytes -= self.runs[at].bytes();
        *self.runs.remove(at)
    }
}
