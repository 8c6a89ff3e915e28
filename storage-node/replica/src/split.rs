//! Checks a split and computes the resulting ranges. Pure.

use super::command::SplitPlan;
use rangedb_types::limits::SPLIT_KEYS_MAX;
use rangedb_types::{Epoch, RangeDescriptor, Replica, Span};
use std::collections::BTreeSet;

/// Why a split is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SplitError {
    #[error("the range has changed since the split was decided")]
    EpochMismatch,
    #[error("the range's replicas are being changed; split it afterwards")]
    Joint,
    #[error("the split keys do not ascend strictly inside the range")]
    KeyOutside,
    #[error("the split has {keys} keys; it must have from 1 to {SPLIT_KEYS_MAX}")]
    KeyCount { keys: usize },
    #[error("{ids} new replica ids were given for {replicas} replicas")]
    Ids { ids: usize, replicas: usize },
}

/// Only the proposing leader checks `SPLIT_KEYS_MAX`; replicas that apply the split do not.
pub fn check_key_count(plan: &SplitPlan) -> Result<(), SplitError> {
    match plan.parts.len() {
        1..=SPLIT_KEYS_MAX => Ok(()),
        keys => Err(SplitError::KeyCount { keys }),
    }
}

/// True if the ids of the new ranges and replicas differ from each other, and from those of the range that is split.
pub(crate) fn has_new_ids(range: &RangeDescriptor, plan: &SplitPlan) -> bool {
    let mut ranges = BTreeSet::from([range.range_id]);
    let mut replicas: BTreeSet<_> = range.replicas.iter().map(|it| it.replica_id).collect();
    plan.parts.iter().all(|part| {
        ranges.insert(part.new_range_id)
            && part.new_replica_ids.iter().all(|id| replicas.insert(*id))
    })
}

/// Computes the parts of a range after a split: the left one, which keeps the range id, and the new ones in key order.
/// All have the same epoch.
pub fn split(
    range: &RangeDescriptor,
    epoch: Epoch,
    plan: &SplitPlan,
) -> Result<(RangeDescriptor, Vec<RangeDescriptor>), SplitError> {
    if epoch != range.epoch {
        return Err(SplitError::EpochMismatch);
    }
    if range.is_joint() {
        return Err(SplitError::Joint);
    }
    let mut previous = &range.span.start;
    for part in &plan.parts {
        if part.key <= *previous || !range.span.contains(&part.key) {
            return Err(SplitError::KeyOutside);
        }
        let (ids, replicas) = (part.new_replica_ids.len(), range.replicas.len());
        if ids != replicas {
            return Err(SplitError::Ids { ids, replicas });
        }
        previous = &part.key;
    }
    let epoch = Epoch { version: epoch.version + 1, ..epoch };
    let mut ends = plan.parts.iter().map(|part| &part.key);
    let mut span_from = |start: &[u8]| Span {
        start: start.to_vec(),
        end: ends.next().unwrap_or(&range.span.end).clone(),
    };
    let left = RangeDescriptor { span: span_from(&range.span.start), epoch, ..range.clone() };
    let created = plan.parts.iter().map(|part| {
        let replicas = range.replicas.iter().zip(&part.new_replica_ids);
        RangeDescriptor {
            range_id: part.new_range_id,
            span: span_from(&part.key),
            epoch,
            replicas: replicas.map(|(old, id)| Replica { replica_id: *id, ..*old }).collect(),
        }
    });
    Ok((left, created.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{BoundaryChange, SplitPart, decode, decode_boundary, encode_boundary};
    use rangedb_types::{NodeId, RangeId, ReplicaId, ReplicaRole};

    fn range() -> RangeDescriptor {
        let replica = |id, role| Replica { replica_id: ReplicaId(id), node_id: NodeId(id), role };
        RangeDescriptor {
            range_id: RangeId(1),
            span: Span { start: b"b".to_vec(), end: b"x".to_vec() },
            epoch: Epoch { version: 4, conf_version: 9 },
            replicas: vec![replica(1, ReplicaRole::Voter), replica(2, ReplicaRole::Learner)],
        }
    }

    fn plan(key: &[u8]) -> SplitPlan {
        plan_of(&[key])
    }

    fn plan_of(keys: &[&[u8]]) -> SplitPlan {
        let part = |(key, at): (&&[u8], u64)| SplitPart {
            key: key.to_vec(),
            new_range_id: RangeId(7 + at),
            new_replica_ids: vec![ReplicaId(11 + 2 * at), ReplicaId(12 + 2 * at)],
            bytes: 100 + at,
        };
        SplitPlan { left_bytes: 99, parts: keys.iter().zip(0..).map(part).collect() }
    }

    #[test]
    fn each_part_of_a_split_at_many_keys_ends_where_the_next_begins() {
        let old = range();
        let (left, created) = split(&old, old.epoch, &plan_of(&[b"c", b"m", b"t"])).unwrap();
        let parts: Vec<_> = std::iter::once(&left)
            .chain(&created)
            .map(|it| {
                (it.range_id.0, it.span.start[0], it.span.end[0], it.replicas[1].replica_id.0)
            })
            .collect();
        let expected =
            [(1, b'b', b'c', 2), (7, b'c', b'm', 12), (8, b'm', b't', 14), (9, b't', b'x', 16)];
        assert_eq!(parts, expected);
        assert!(created.iter().all(|part| part.epoch == left.epoch));
        for keys in [[&b"m"[..], b"c"], [b"m", b"m"], [b"m", b"x"]] {
            assert_eq!(split(&old, old.epoch, &plan_of(&keys)).err(), Some(SplitError::KeyOutside));
        }
    }

    #[test]
    fn an_entry_has_a_limited_number_of_split_keys() {
        let check = |keys| check_key_count(&plan_of(&vec![&b"m"[..]; keys])).is_ok();
        assert!(check(1) && check(SPLIT_KEYS_MAX));
        assert!(!check(0) && !check(SPLIT_KEYS_MAX + 1));
    }

    #[test]
    fn all_parts_of_a_split_are_in_its_entry() {
        let (epoch, change) = (range().epoch, BoundaryChange::Split(plan_of(&[b"c", b"m", b"t"])));
        let data = encode_boundary(rangedb_types::FeatureLevel::FLOOR, epoch, &change);
        let mut command = decode(9, data[1..].to_vec().into()).unwrap();
        assert_eq!(decode_boundary(9, &mut command), Ok(Some((epoch, change))));
    }

    #[test]
    fn a_split_leaves_no_gap_and_no_overlap() {
        let old = range();
        let (left, created) = split(&old, old.epoch, &plan(b"m")).unwrap();
        let [right] = created.try_into().unwrap();
        assert_eq!((left.span.start, left.span.end.clone()), (b"b".to_vec(), b"m".to_vec()));
        assert_eq!((right.span.start, right.span.end), (left.span.end, b"x".to_vec()));
        assert_eq!((left.epoch, right.epoch.version), (Epoch { version: 5, conf_version: 9 }, 5));
        assert_eq!((left.range_id, right.range_id), (RangeId(1), RangeId(7)));
        let roles: Vec<_> = right.replicas.iter().map(|one| (one.replica_id.0, one.role)).collect();
        assert_eq!(roles, [(11, ReplicaRole::Voter), (12, ReplicaRole::Learner)]);
        assert_eq!(left.replicas, old.replicas);
    }

    #[test]
    fn a_split_outside_of_the_range_or_of_another_epoch_does_nothing() {
        let mut old = range();
        for key in [&b"a"[..], b"b", b"x", b"y", b""] {
            assert_eq!(split(&old, old.epoch, &plan(key)).err(), Some(SplitError::KeyOutside));
        }
        let late = Epoch { conf_version: 8, ..old.epoch };
        assert_eq!(split(&old, late, &plan(b"m")).err(), Some(SplitError::EpochMismatch));
        let mut few = plan_of(&[b"m", b"t"]);
        few.parts[1].new_replica_ids.pop();
        let ids = SplitError::Ids { ids: 1, replicas: 2 };
        assert_eq!(split(&old, old.epoch, &few).err(), Some(ids));
        old.replicas[1].role = ReplicaRole::IncomingVoter;
        assert_eq!(split(&old, old.epoch, &plan(b"m")).err(), Some(SplitError::Joint));
    }
}
