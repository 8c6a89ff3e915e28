//! Joins the comparisons of a range's slices into one decision about the replica. Pure.
//!
//! A pass is the checks of a range from one that covers its first key until the next such check, at one epoch.
//!
//! Invariant: a replica is confirmed or outvoted only by a majority of voters that have agreed with one another on every
//! slice of a pass, and only if these slices cover the range. A majority for one slice is not enough: a repair replaces
//! the whole replica, which may hold the last correct copy of another slice.

use super::majority::{Agreement, agreement};
use rangedb_multiraft::store::consistency_checks::ComputedChecksum;
use rangedb_types::{Epoch, RangeId, ReplicaId, Span};
use std::collections::BTreeMap;

/// Maximum number of gaps between the compared slices of a pass. With more, the next pass decides.
const GAPS_MAX: usize = 64;

/// The newest pass of each range, while it is incomplete.
#[derive(Default)]
pub(super) struct Passes(BTreeMap<RangeId, Pass>);

impl Passes {
    /// Adds a comparison, in any order; `voters` as for [`agreement`]. Until the pass is complete, the result is
    /// `Undecided` if the replica differs in this slice, and otherwise `Unknown`.
    pub(super) fn add(&mut self, own: &ComputedChecksum, voters: &[Option<u64>]) -> Agreement {
        let range_id = own.range.range_id;
        let mut pass = match self.0.remove(&range_id) {
            Some(pass) if pass.id == pass_id(own) => pass,
            // A late comparison of an earlier pass stands alone.
            Some(newer) if newer.index > own.result.applied_index => {
                self.0.insert(range_id, newer);
                return Pass::new(own, voters.len()).add(own, voters);
            }
            _ => Pass::new(own, voters.len()),
        };
        let result = pass.add(own, voters);
        if !pass.gaps.is_empty() {
            self.0.insert(range_id, pass);
        }
        result
    }

    /// Forgets the passes of replicas that have left the node.
    pub(super) fn retain(&mut self, exists: impl Fn(RangeId, ReplicaId) -> bool) {
        self.0.retain(|range_id, pass| exists(*range_id, pass.id.0));
    }
}

/// Within one epoch, the bounds and the order of the voters are fixed.
type PassId = (ReplicaId, Epoch, u64);

fn pass_id(own: &ComputedChecksum) -> PassId {
    (own.replica_id, own.range.epoch, own.pass_index)
}

struct Pass {
    id: PassId,
    /// The log index of one of its checks.
    index: u64,
    /// The keys that remain to be compared.
    gaps: Vec<Span>,
    /// A number for each voter; `None` if it has missed a slice. Voters have the same number if they have agreed on
    /// every slice, and [`OWN_GROUP`] if they have also agreed with this replica.
    groups: Vec<Option<u64>>,
}

const OWN_GROUP: u64 = 0;

impl Pass {
    fn new(own: &ComputedChecksum, voters_count: usize) -> Self {
        Self {
            id: pass_id(own),
            index: own.result.applied_index,
            gaps: vec![own.range.span.clone()],
            groups: vec![Some(OWN_GROUP); voters_count],
        }
    }

    fn add(&mut self, own: &ComputedChecksum, voters: &[Option<u64>]) -> Agreement {
        assert_eq!(voters.len(), self.groups.len(), "the voters change only with the epoch");
        let mut numbers = BTreeMap::from([((OWN_GROUP, own.result.checksum), OWN_GROUP)]);
        for (group, checksum) in self.groups.iter_mut().zip(voters) {
            let unused = numbers.len() as u64;
            *group = group.zip(*checksum).map(|pair| *numbers.entry(pair).or_insert(unused));
        }
        if self.gaps.len() <= GAPS_MAX {
            let compared = std::slice::from_ref(&own.span);
            self.gaps = self.gaps.drain(..).flat_map(|gap| gap.without(compared)).collect();
        }
        let of_range = if self.gaps.is_empty() {
            agreement(OWN_GROUP, &self.groups)
        } else {
            Agreement::Unknown
        };
        match (of_range, agreement(own.result.checksum, voters)) {
            (Agreement::Unknown, Agreement::Outvoted | Agreement::Undecided) => {
                Agreement::Undecided
            }
            _ => of_range,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Agreement::{Confirmed, Outvoted, Undecided, Unknown};
    use super::*;
    use rangedb_multiraft::store::consistency_checks::ChecksumResult;
    use rangedb_types::RangeDescriptor;
    use std::sync::Arc;

    const BOUNDS: [&str; 4] = ["", "f", "m", ""];
    /// The checksums of three voters for one slice; 0 stands for a voter that did not answer.
    type Sums = [u64; 3];
    const EQUAL: Sums = [1, 1, 1];
    const FIRST_WRONG: Sums = [2, 1, 1];

    /// Slice `at` of the pass that begins at `pass_index`.
    fn slice(pass_index: u64, at: usize) -> ComputedChecksum {
        let (span, epoch) = (Span::all(), Epoch::default());
        let range = RangeDescriptor { range_id: RangeId(1), span, epoch, replicas: Vec::new() };
        let applied_index = pass_index + at as u64;
        ComputedChecksum {
            check_id: applied_index,
            replica_id: ReplicaId(1),
            range: Arc::new(range),
            span: Span { start: BOUNDS[at].into(), end: BOUNDS[at + 1].into() },
            pass_index,
            result: ChecksumResult { applied_index, checksum: 0, entries: 0 },
        }
    }

    /// Compares as the first voter.
    fn add(passes: &mut Passes, mut own: ComputedChecksum, sums: Sums) -> Agreement {
        own.result.checksum = sums[0];
        passes.add(&own, &sums.map(|sum| (sum > 0).then_some(sum)))
    }

    fn pass(passes: &mut Passes, pass_index: u64, sums: [Sums; 3]) -> [Agreement; 3] {
        [0, 1, 2].map(|at| add(passes, slice(pass_index, at), sums[at]))
    }

    #[test]
    fn replicas_that_are_wrong_in_different_slices_do_not_outvote_anyone() {
        // One voter is wrong in the first slice, and another in the last. Each of the three compares.
        let results = [0, 1, 2].map(|voter| {
            let mut sums = [FIRST_WRONG, EQUAL, [1, 2, 1]];
            sums.iter_mut().for_each(|slice| slice.swap(0, voter));
            pass(&mut Passes::default(), 10, sums)
        });
        assert_eq!(results[0], [Undecided, Unknown, Undecided]);
        assert_eq!(results[1..], [[Unknown, Unknown, Undecided]; 2]);
    }

    #[test]
    fn a_pass_decides_as_one_checksum_of_the_range_would() {
        // Every voter has one of two checksums for every slice, and the others may also miss it.
        let all: Vec<Sums> = (0..18).map(|n| [1 + n % 2, n / 2 % 3, n / 6]).collect();
        for n in 0..18 * 18 * 18 {
            let sums = [all[n % 18], all[n / 18 % 18], all[n / 324]];
            let whole = [0, 1, 2].map(|voter| {
                sums.iter().try_fold(0, |sum, it| (it[voter] > 0).then_some(sum * 3 + it[voter]))
            });
            let expected = agreement(whole[0].unwrap(), &whole);
            let [first, second, last] = pass(&mut Passes::default(), 10, sums);
            assert!([first, second].iter().all(|it| matches!(it, Unknown | Undecided)), "{sums:?}");
            assert!(last == expected || (last, expected) == (Undecided, Unknown), "{sums:?}");
        }
    }

    #[test]
    fn a_difference_in_an_incomplete_pass_is_reported_and_the_next_pass_decides() {
        for (missed, seen) in [(0, [1, 2]), (1, [0, 2]), (2, [0, 1])] {
            let passes = &mut Passes::default();
            assert_eq!(seen.map(|at| add(passes, slice(10, at), FIRST_WRONG)), [Undecided; 2]);
            assert_eq!(add(passes, slice(20, missed), EQUAL), Unknown, "passes are not mixed");
            assert_eq!(
                pass(passes, 30, [FIRST_WRONG, EQUAL, EQUAL]),
                [Undecided, Unknown, Outvoted]
            );
            assert_eq!(pass(passes, 40, [EQUAL; 3]), [Unknown, Unknown, Confirmed]);
            assert!(passes.0.is_empty());
        }
    }

    #[test]
    fn a_change_of_bounds_or_voters_ends_a_pass() {
        for epoch in [Epoch { version: 1, conf_version: 0 }, Epoch { version: 0, conf_version: 1 }]
        {
            let (passes, mut last) = (&mut Passes::default(), slice(10, 2));
            Arc::make_mut(&mut last.range).epoch = epoch;
            add(passes, slice(10, 0), FIRST_WRONG);
            add(passes, slice(10, 1), FIRST_WRONG);
            assert_eq!(add(passes, last, FIRST_WRONG), Undecided);
        }
    }

    #[test]
    fn comparisons_may_finish_in_any_order() {
        let passes = &mut Passes::default();
        assert_eq!(add(passes, slice(20, 2), EQUAL), Unknown);
        assert_eq!(add(passes, slice(20, 0), FIRST_WRONG), Undecided);
        assert_eq!(add(passes, slice(10, 1), EQUAL), Unknown, "of an earlier pass");
        assert_eq!(add(passes, slice(20, 1), EQUAL), Outvoted);
    }

    #[test]
    fn a_check_of_the_whole_range_is_a_complete_pass() {
        let whole = ComputedChecksum { span: Span::all(), ..slice(10, 0) };
        assert_eq!(add(&mut Passes::default(), whole, FIRST_WRONG), Outvoted);
    }
}
