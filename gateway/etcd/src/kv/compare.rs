//! Decides the comparisons of a Txn.
//!
//! A comparison of a span holds if it holds for each key. So that many of them do not each visit all keys, the keys are
//! sorted once by the compared field. The least and the greatest field of a span then tell whether one lies below or
//! above the operand, and a binary search whether one equals it.

use crate::keys::KeySpan;
use crate::wire::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::wire::{Compare, KeyValue};
use crate::work::Steps;
use bytes::Bytes;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;

/// So many comparisons of spans visit their keys, which is faster than sorting them.
const VISITS_MAX: usize = 8;
const TARGETS: usize = CompareTarget::Lease as usize + 1;

pub(super) struct Comparer<'a> {
    keys: &'a BTreeMap<Bytes, KeyValue>,
    steps: &'a Steps,
    visits: usize,
    /// `keys` as a list; empty until the first index is made.
    listed: Vec<(&'a Bytes, &'a KeyValue)>,
    /// By the number of the target. The last one is for all unknown targets.
    indexes: [Option<FieldIndex>; TARGETS + 1],
}

impl<'a> Comparer<'a> {
    pub const fn new(keys: &'a BTreeMap<Bytes, KeyValue>, steps: &'a Steps) -> Self {
        Self { keys, steps, visits: 0, listed: Vec::new(), indexes: [const { None }; TARGETS + 1] }
    }

    /// A span without keys compares as zeros, and fails every comparison of values.
    pub fn holds(&mut self, compare: &Compare, span: &KeySpan) -> bool {
        let end = if span.is_empty() { &span.start } else { &span.end };
        let mut keys = self.keys.range::<Bytes, _>(&span.start..end).peekable();
        if keys.peek().is_none() {
            return compare.target != CompareTarget::Value as i32
                && accepts(compare, to_operand(compare, &KeyValue::default()));
        }
        self.visits += usize::from(!span.is_one_key());
        if !span.is_one_key() && self.visits > VISITS_MAX {
            return self.holds_by_index(compare, span);
        }
        keys.all(|(_, key)| {
            self.steps.add(1);
            accepts(compare, to_operand(compare, key))
        })
    }

    /// The span has keys.
    fn holds_by_index(&mut self, compare: &Compare, span: &KeySpan) -> bool {
        if self.listed.is_empty() {
            self.listed.extend(self.keys);
        }
        let (listed, target) = (&self.listed, CompareTarget::try_from(compare.target).ok());
        let index =
            self.indexes[target.map_or(TARGETS, |it| it as usize)].get_or_insert_with(|| {
                self.steps.add(listed.len());
                FieldIndex::new(listed.len(), |a, b| by_field(target, listed[a].1, listed[b].1))
            });
        let position = |bound: &Bytes| listed.partition_point(|(key, _)| *key < bound);
        let positions = position(&span.start)..position(&span.end);
        let ordering = |position: usize| to_operand(compare, listed[position].1);
        index.extremes(positions.clone()).into_iter().all(|it| accepts(compare, ordering(it)))
            && (accepts(compare, Ordering::Equal) || !index.has_equal(&positions, ordering))
    }
}

/// One field of keys, which are given by their positions in the order of keys.
struct FieldIndex {
    /// The positions in the order of the field, and of equal fields in their own order.
    sorted: Vec<usize>,
    /// A segment tree over the positions: the least and the greatest index into `sorted`. The children of node `n` are
    /// `2n` and `2n + 1`, and the leaves are the second half.
    tree: Vec<(usize, usize)>,
}

impl FieldIndex {
    fn new(length: usize, order: impl Fn(usize, usize) -> Ordering) -> Self {
        let mut sorted: Vec<usize> = (0..length).collect();
        sorted.sort_by(|a, b| order(*a, *b));
        let mut tree = vec![(0, 0); 2 * length];
        for (rank, position) in sorted.iter().enumerate() {
            tree[length + position] = (rank, rank);
        }
        for node in (1..length).rev() {
            tree[node] = widest(tree[2 * node], tree[2 * node + 1]);
        }
        Self { sorted, tree }
    }

    /// Which of these positions have the least and the greatest field. There is at least one.
    fn extremes(&self, positions: Range<usize>) -> [usize; 2] {
        let leaves = self.sorted.len();
        let (mut left, mut right) = (leaves + positions.start, leaves + positions.end);
        let mut found = self.tree[left];
        while left < right {
            if left % 2 == 1 {
                found = widest(found, self.tree[left]);
            }
            if right % 2 == 1 {
                found = widest(found, self.tree[right - 1]);
            }
            (left, right) = (left.div_ceil(2), right / 2);
        }
        [self.sorted[found.0], self.sorted[found.1]]
    }

    /// True if the field equals the operand at one of these positions.
    fn has_equal(&self, positions: &Range<usize>, to_operand: impl Fn(usize) -> Ordering) -> bool {
        let is_before = |it: &usize| to_operand(*it).then(it.cmp(&positions.start)).is_lt();
        let first = self.sorted.get(self.sorted.partition_point(is_before));
        first.is_some_and(|it| to_operand(*it).is_eq() && positions.contains(it))
    }
}

fn widest(a: (usize, usize), b: (usize, usize)) -> (usize, usize) {
    (a.0.min(b.0), a.1.max(b.1))
}

fn by_field(target: Option<CompareTarget>, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        Some(CompareTarget::Version) => a.version.cmp(&b.version),
        Some(CompareTarget::Create) => a.create_revision.cmp(&b.create_revision),
        Some(CompareTarget::Mod) => a.mod_revision.cmp(&b.mod_revision),
        Some(CompareTarget::Lease) => a.lease.cmp(&b.lease),
        Some(CompareTarget::Value) => a.value.cmp(&b.value),
        None => Ordering::Equal,
    }
}

/// Compares the field of a key with the operand. As in etcd, an unknown target is equal.
fn to_operand(compare: &Compare, key: &KeyValue) -> Ordering {
    use {CompareTarget as Target, TargetUnion as Operand};
    match (Target::try_from(compare.target), &compare.target_union) {
        (Ok(Target::Version), Some(Operand::Version(it))) => key.version.cmp(it),
        (Ok(Target::Version), _) => key.version.cmp(&0),
        (Ok(Target::Create), Some(Operand::CreateRevision(it))) => key.create_revision.cmp(it),
        (Ok(Target::Create), _) => key.create_revision.cmp(&0),
        (Ok(Target::Mod), Some(Operand::ModRevision(it))) => key.mod_revision.cmp(it),
        (Ok(Target::Mod), _) => key.mod_revision.cmp(&0),
        (Ok(Target::Lease), Some(Operand::Lease(it))) => key.lease.cmp(it),
        (Ok(Target::Lease), _) => key.lease.cmp(&0),
        (Ok(Target::Value), Some(Operand::Value(it))) => key.value.cmp(it),
        (Ok(Target::Value), _) => key.value.len().cmp(&0),
        (Err(_), _) => Ordering::Equal,
    }
}

/// As in etcd, an unknown relation holds.
fn accepts(compare: &Compare, ordering: Ordering) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Random as _, SeededRandom};
    use tokio::time::Instant;

    #[test]
    fn the_index_decides_as_a_visit_of_all_keys_does() {
        let (steps, name) = (Steps::until(Instant::now()), |it| Bytes::from(format!("{it:02}")));
        for seed in 0..100 {
            let mut random = SeededRandom::new(seed);
            let mut below = |limit: u64| random.below(limit) as i64;
            let keys = (0..below(30)).map(|it| {
                let [create_revision, mod_revision, version, lease] = [3; 4].map(&mut below);
                let (key, value) = (name(it), name(below(3)).slice(below(3) as usize..));
                (name(it), KeyValue { key, create_revision, mod_revision, version, value, lease })
            });
            let keys = keys.collect();
            let mut indexed = Comparer::new(&keys, &steps);
            for _ in 0..300 {
                let (start, operand) = (below(30), below(4));
                let span = KeySpan { start: name(start), end: name(start + below(9)) };
                let operands = [
                    TargetUnion::Version(operand),
                    TargetUnion::CreateRevision(operand),
                    TargetUnion::ModRevision(operand),
                    TargetUnion::Value(name(operand)),
                    TargetUnion::Lease(operand),
                ];
                let (target, result) = (below(6) as i32, below(5) as i32);
                let target_union = operands.get(target as usize).filter(|_| below(5) > 0).cloned();
                let compare = Compare { target, result, target_union, ..Compare::default() };
                let visited = Comparer::new(&keys, &steps).holds(&compare, &span);
                assert_eq!(indexed.holds(&compare, &span), visited, "seed {seed}: {compare:?}");
            }
        }
    }
}
