//! Checksums of a replica's contents, which consistency checks compare between replicas.

pub use rangedb_replica::command::{CheckPlan, CheckedSlice};

use parking_lot::Mutex;
use rangedb_types::{RangeDescriptor, ReplicaId, Span, reaches};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum number of checks and of checksums that are kept.
const RESULTS_MAX: usize = 8;
/// Maximum number of checksums of a node that wait to be compared.
pub(crate) const UNCOMPARED_MAX: usize = 1024;
/// Maximum number of spans in [`UnfinishedComparisons`]. The oldest is dropped, and waits for its next interval.
const UNFINISHED_MAX: usize = 1024;

/// The checksum of one replica's contents at one log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChecksumResult {
    pub applied_index: u64,
    pub checksum: u64,
    pub entries: u64,
}

/// A checksum that a replica of this node has computed.
#[derive(Clone, Debug)]
pub struct ComputedChecksum {
    pub check_id: u64,
    pub replica_id: ReplicaId,
    /// The range's descriptor at the log index of the check.
    pub range: Arc<RangeDescriptor>,
    /// The keys that the checksum covers: the range's, or one slice of them.
    pub span: Span,
    pub result: ChecksumResult,
}

/// The keys that periodic comparisons have yet to reach, in the ranges of this node.
///
/// Every replica derives them from the checks that it applies, so a new leader knows where to continue. They are kept
/// by key and not by range, so splits and merges do not affect them.
#[derive(Default)]
pub struct UnfinishedComparisons(Mutex<Vec<Span>>);

impl UnfinishedComparisons {
    /// Makes all keys of a range wait for their comparison.
    pub fn begin(&self, range: &Span) {
        self.replace(range, Some(range.clone()));
    }

    /// Records a check that the replica of `range` has applied.
    pub(crate) fn record(&self, range: &Span, slice: Option<&CheckedSlice>) {
        match slice {
            None => self.replace(range, None),
            Some(CheckedSlice { span, is_periodic: true }) => {
                let rest = Span { start: span.end.clone(), end: range.end.clone() };
                self.replace(range, (!reaches(&span.end, &range.end)).then_some(rest));
            }
            // The caller of a verification continues it, and it may begin in the middle of the range.
            Some(_) => {}
        }
    }

    /// The part of a range from its first waiting key on.
    pub fn rest_of(&self, range: &Span) -> Option<Span> {
        let first = self.0.lock().iter().filter_map(|span| span.intersect(range)).min()?;
        Some(Span { start: first.start, end: range.end.clone() })
    }

    fn replace(&self, range: &Span, rest: Option<Span>) {
        let mut spans = self.0.lock();
        let outside = spans.drain(..).flat_map(|span| span.without(std::slice::from_ref(range)));
        let mut kept: Vec<_> = outside.chain(rest).collect();
        kept.drain(..kept.len().saturating_sub(UNFINISHED_MAX));
        *spans = kept;
    }
}

/// The consistency checks that one replica has applied.
#[derive(Default)]
pub struct ConsistencyChecks {
    /// Ids and log indexes of the checks that this replica has applied.
    begun: Mutex<VecDeque<(u64, u64)>>,
    results: Mutex<VecDeque<(u64, ChecksumResult)>>,
    added: Notify,
}

impl ConsistencyChecks {
    /// Registers a check that the replica has applied.
    pub fn begin(&self, check_id: u64, index: u64) {
        let mut begun = self.begun.lock();
        if begun.len() >= RESULTS_MAX {
            begun.pop_front();
        }
        begun.push_back((check_id, index));
    }

    /// The log index of a check that this replica has applied.
    pub fn index_of(&self, check_id: u64) -> Option<u64> {
        let begun = self.begun.lock();
        begun.iter().find(|(id, _)| *id == check_id).map(|(_, index)| *index)
    }

    pub fn add(&self, check_id: u64, result: ChecksumResult) {
        let mut results = self.results.lock();
        if results.len() >= RESULTS_MAX {
            results.pop_front();
        }
        results.push_back((check_id, result));
        drop(results);
        self.added.notify_waiters();
    }

    fn find(&self, check_id: u64) -> Option<ChecksumResult> {
        let results = self.results.lock();
        results.iter().find(|(id, _)| *id == check_id).map(|(_, result)| *result)
    }

    pub async fn wait(&self, check_id: u64, limit: Duration) -> Option<ChecksumResult> {
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            let added = self.added.notified();
            if let Some(result) = self.find(check_id) {
                return Some(result);
            }
            if tokio::time::timeout_at(deadline, added).await.is_err() {
                return self.find(check_id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: &str, end: &str) -> Span {
        Span { start: start.into(), end: end.into() }
    }

    fn slice(start: &str, end: &str, is_periodic: bool) -> CheckedSlice {
        CheckedSlice { span: span(start, end), is_periodic }
    }

    #[test]
    fn a_follower_knows_where_a_periodic_comparison_continues() {
        let (unfinished, all) = (UnfinishedComparisons::default(), Span::all());
        unfinished.record(&all, Some(&slice("", "c", true)));
        unfinished.record(&all, Some(&slice("c", "f", true)));
        unfinished.record(&all, Some(&slice("", "x", false)));
        assert_eq!(unfinished.rest_of(&all), Some(span("f", "")));
        unfinished.record(&all, Some(&slice("f", "", true)));
        assert_eq!(unfinished.rest_of(&all), None);
    }

    #[test]
    fn no_key_escapes_a_periodic_comparison_by_a_split_or_a_merge() {
        let unfinished = UnfinishedComparisons::default();
        unfinished.record(&span("c", ""), Some(&slice("c", "f", true)));
        // A split at "m".
        let (left, right) = (span("c", "m"), span("m", ""));
        assert_eq!(unfinished.rest_of(&left), Some(span("f", "m")));
        unfinished.record(&right, Some(&slice("m", "t", true)));
        unfinished.record(&left, Some(&slice("f", "h", true)));
        assert_eq!(unfinished.rest_of(&right), Some(span("t", "")));
        // Both are merged into their left neighbour.
        assert_eq!(unfinished.rest_of(&Span::all()), Some(span("h", "")));
        unfinished.record(&Span::all(), None);
        assert_eq!(unfinished.rest_of(&Span::all()), None);
    }
}
