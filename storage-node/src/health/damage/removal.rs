//! Decides when a damaged table file may be removed, which costs the node all replicas that need it. Pure.
//!
//! Invariant: of the voters of a range, one stays unmarked, even if all decide at the same moment. A replica is marked
//! only if another has led in some term, and if it has not voted for itself in a later, last term. The candidate of the
//! range's highest term has done just that, unless another replica has won the term, which then has.

use super::spans;
use rangedb_engine::{DamagedFile, Family};
use rangedb_multiraft::store::ReplicaStatus;
use rangedb_mvcc::key::bounds;
use rangedb_types::{RangeDescriptor, RangeId, ReplicaId, ReplicaRole, Span};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// True if the file may hold records of a range with this span.
pub(super) fn affects(file: &DamagedFile, span: &Span) -> bool {
    let range = bounds(span);
    !file.family.is_range_data() || (range.lower < file.end && file.start < range.upper)
}

/// False for the meta family: which replicas this node has, and had, is stored nowhere else.
pub(super) fn is_replaceable(file: &DamagedFile) -> bool {
    file.family != Family::Meta
}

/// False if no other replica could lead the range and fill this one.
pub(super) fn has_other_voter(range: &RangeDescriptor, own: ReplicaId) -> bool {
    range.replicas.iter().any(|it| it.replica_id != own && it.role != ReplicaRole::Learner)
}

/// The ranges that take part in a merge that has begun, on either side.
pub(super) fn merging_ranges(replicas: &[ReplicaStatus]) -> BTreeSet<RangeId> {
    let mut merging = BTreeSet::new();
    for replica in replicas {
        let Some(freeze) = replica.frozen else { continue };
        merging.extend([freeze.merge_id.left_range_id, replica.descriptor.range_id]);
    }
    merging
}

/// Another node has led a range in this term, while its replica on this node had this version of the bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OtherLeader {
    pub version: u64,
    pub term: u64,
}

impl OtherLeader {
    /// True if the replica may still be marked. `campaigned`: its last term, if it has voted for itself in that.
    pub(super) fn allows_mark(self, range: &RangeDescriptor, campaigned: Option<u64>) -> bool {
        self.version == range.epoch.version && campaigned.is_none_or(|term| term <= self.term)
    }
}

/// What keeps a file from being removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Blockers {
    /// The replicas that reach beyond the file's span, or may soon do so by a merge.
    pub unsplit: Vec<RangeId>,
    /// The other replicas, if no other node has led their ranges.
    pub unled: Vec<RangeId>,
}

/// What the node has seen of the replicas that need damaged files.
#[derive(Default)]
pub(super) struct Removals {
    /// By the id of the range: at most one for each replica.
    pub other_leaders: BTreeMap<u64, OtherLeader>,
}

impl Removals {
    /// Records the present leaders of the ranges that need one of the files.
    pub(super) fn observe(&mut self, files: &[DamagedFile], replicas: &[ReplicaStatus]) {
        let before = std::mem::take(&mut self.other_leaders);
        for replica in replicas {
            let (range, term) = (&replica.descriptor, replica.term);
            let (range_id, version) = (range.range_id.get(), range.epoch.version);
            let other = replica.leader.filter(|leader| leader.replica_id != replica.replica_id);
            let earlier = before.get(&range_id).copied().filter(|it| it.version == version);
            if let Some(leader) = other.map(|_| OtherLeader { version, term }).or(earlier)
                && files.iter().any(|file| affects(file, &range.span))
            {
                self.other_leaders.insert(range_id, leader);
            }
        }
    }

    /// `must_split` is false for a marked or halted replica, which applies no split, and for all below feature level 6.
    pub(super) fn blockers(
        &self,
        file: &DamagedFile,
        replicas: &[ReplicaStatus],
        must_split: impl Fn(RangeId) -> bool,
    ) -> Blockers {
        let (span, merging) = (spans::of_file(file), merging_ranges(replicas));
        let mut blockers = Blockers::default();
        for replica in replicas.iter().filter(|it| affects(file, &it.descriptor.span)) {
            let (range, range_id) = (&replica.descriptor, replica.descriptor.range_id);
            let is_apart = span.as_ref().is_none_or(|span| span.covers(&range.span))
                && !merging.contains(&range_id);
            if !has_other_voter(range, replica.replica_id) {
                blockers.unled.push(range_id);
            } else if !is_apart && must_split(range_id) {
                blockers.unsplit.push(range_id);
            } else if !self.other_leaders.contains_key(&range_id.get()) {
                blockers.unled.push(range_id);
            }
        }
        blockers
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use rangedb_mvcc::key::encode_key;
    use rangedb_raft_log::LogPosition;
    use rangedb_replica::apply::Freeze;
    use rangedb_replica::command::MergeId;
    use rangedb_types::{Epoch, NodeId, Replica};
    use std::sync::Arc;

    const OWN: u64 = 1;

    /// Has the keys from "f" to "h".
    pub fn file() -> DamagedFile {
        let end = [encode_key(b"h"), vec![0]].concat();
        DamagedFile { number: 1, family: Family::Lock, start: encode_key(b"f"), end }
    }

    /// Its replicas have the ids from 1 on.
    pub fn range(id: u64, (start, end): (&str, &str), voters: u64) -> RangeDescriptor {
        let voter = |id| Replica {
            replica_id: ReplicaId(id),
            node_id: NodeId(id),
            role: ReplicaRole::Voter,
        };
        RangeDescriptor {
            range_id: RangeId(id),
            span: Span { start: start.into(), end: end.into() },
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas: (1..=voters).map(voter).collect(),
        }
    }

    fn replica(id: u64, span: (&str, &str), leader: u64) -> ReplicaStatus {
        let range = range(id, span, 3);
        ReplicaStatus {
            replica_id: ReplicaId(OWN),
            leader: range.replica(ReplicaId(leader)).copied(),
            descriptor: Arc::new(range),
            is_leader: leader == OWN,
            term: 7,
            applied_index: 0,
            last_index: 0,
            caught_up: Vec::new(),
            down: Vec::new(),
            needs_snapshot: false,
            size_bytes: None,
            is_recently_written: false,
            frozen: None,
            min_match_index: 0,
        }
    }

    /// The ids of the unsplit and of the unled ranges.
    fn blockers(removals: &mut Removals, replicas: &[ReplicaStatus]) -> [Vec<u64>; 2] {
        removals.observe(&[file()], replicas);
        let Blockers { unsplit, unled } = removals.blockers(&file(), replicas, |_| true);
        [unsplit, unled].map(|ids| ids.into_iter().map(RangeId::get).collect())
    }

    #[test]
    fn a_file_affects_the_ranges_of_its_first_and_last_key_and_those_between() {
        let spans = [("", "f"), ("f", "g"), ("g", "h"), ("h", "h\0"), ("h\0", "")]
            .map(|(start, end)| Span { start: start.into(), end: end.into() });
        let affected = |file| spans.each_ref().map(|span| affects(&file, span));
        assert_eq!(affected(file()), [false, true, true, true, false]);
        assert_eq!(affected(DamagedFile { family: Family::Expiry, ..file() }), [true; 5]);
    }

    #[test]
    fn a_file_stays_until_its_span_is_split_off_and_another_node_has_led_that() {
        let removals = &mut Removals::default();
        let whole = [replica(1, ("f", ""), 2)];
        assert_eq!(blockers(removals, &whole), [vec![1], vec![]]);
        assert_eq!(removals.blockers(&file(), &whole, |_| false), Blockers::default());

        let split = |leader| {
            let mut left = replica(1, ("f", "h\0"), leader);
            Arc::make_mut(&mut left.descriptor).epoch.version += 1;
            [left, replica(2, ("h\0", ""), OWN)]
        };
        assert_eq!(blockers(removals, &split(OWN)), [vec![], vec![1]], "that was before the split");
        for leader in [3, 0] {
            assert!(blockers(removals, &split(leader)).iter().all(Vec::is_empty));
        }
        assert_eq!(removals.other_leaders, [(1, OtherLeader { version: 2, term: 7 })].into());
    }

    #[test]
    fn a_file_stays_while_a_merge_of_its_range_is_in_progress() {
        for (frozen, left_range_id) in [(1, RangeId(1)), (2, RangeId(2))] {
            let mut replicas =
                [replica(1, ("", "f"), 2), replica(2, ("f", "h\0"), 2), replica(3, ("h\0", ""), 2)];
            let merge_id = MergeId { left_range_id, left_version: 1 };
            replicas[frozen].frozen = Some(Freeze { merge_id, position: LogPosition::default() });
            assert_eq!(blockers(&mut Removals::default(), &replicas), [vec![2], vec![]]);
        }
    }
}
