//! Computes changes from two states, and combines changes.

use crate::records::{Entry, EntryKind};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use rangedb_types::{Span, Touching, merge_spans};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) type EntryStream<'a, E> = BoxStream<'a, Result<Entry, E>>;
/// Compares what one state has of a key with an entry of the state that it is to become.
pub type IsSame = fn(Option<&Entry>, &Entry) -> bool;

/// Calls `combine` once for each key of two streams that are ordered by key.
pub(crate) fn join<'a, T: Send + 'a, E: Send + 'a>(
    left: EntryStream<'a, E>,
    right: EntryStream<'a, E>,
    combine: impl Fn(Option<Entry>, Option<Entry>) -> Option<T> + Copy + Send + 'a,
) -> BoxStream<'a, Result<T, E>> {
    let sides = [left, right].map(|entries| (entries.fuse(), None::<Entry>));
    let next = stream::try_unfold(sides, move |mut sides| async move {
        loop {
            for (entries, head) in &mut sides {
                if head.is_none() {
                    *head = entries.try_next().await?;
                }
            }
            let order = match (&sides[0].1, &sides[1].1) {
                (Some(left), Some(right)) => left.key.cmp(&right.key),
                (None, None) => return Ok(None),
                _ => Ordering::Equal,
            };
            let left = sides[0].1.take_if(|_| order.is_le());
            let right = sides[1].1.take_if(|_| order.is_ge());
            if let Some(entry) = combine(left, right) {
                return Ok(Some((entry, sides)));
            }
        }
    });
    next.boxed()
}

/// The puts and deletes that turn one state into another; all three are ordered by key.
pub fn difference<'a, E: Send + 'a>(
    from: EntryStream<'a, E>,
    to: EntryStream<'a, E>,
    is_same: IsSame,
) -> EntryStream<'a, E> {
    join(from, to, move |from, to| change(from, to, is_same))
}

/// The put or delete that turns one state of a key into another.
pub(crate) fn change(from: Option<Entry>, to: Option<Entry>, is_same: IsSame) -> Option<Entry> {
    // Copies, because shared bytes would keep the unchanged keys around them in memory.
    let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
    match to {
        Some(to) if is_same(from.as_ref(), &to) => None,
        Some(to) => Some(Entry { key: copy(&to.key), value: copy(&to.value), ..to }),
        None => from.map(|from| Entry::delete(copy(&from.key))),
    }
}

/// The effect of consecutive changes: first delete `deleted_spans`, then write `keys`.
#[derive(Debug, Default)]
pub struct ChangeSet {
    deleted_spans: Vec<Span>,
    /// The last put or delete of every key that a change has named.
    pub keys: BTreeMap<Bytes, Entry>,
    /// The keys that no deletion of a span has visited since their last change.
    undeleted: BTreeSet<Bytes>,
}

impl ChangeSet {
    /// Adds the next change, as far as it concerns `within`.
    pub fn add(&mut self, change: Entry, within: &Span) {
        if change.kind() != EntryKind::DeleteRange {
            if within.contains(&change.key) {
                self.undeleted.insert(change.key.clone());
                self.keys.insert(change.key.clone(), change);
            }
            return;
        }
        let deleted = Span { start: change.key.to_vec(), end: change.value.to_vec() };
        let Some(deleted) = deleted.intersect(within) else { return };
        let following = self.undeleted.range(change.key..);
        let covered: Vec<_> = following.take_while(|key| deleted.contains(key)).cloned().collect();
        // The keys stay in the set: a gateway that has lost its job may still be writing one of them, and only a newer
        // write of the same key prevents that.
        for key in covered {
            self.undeleted.remove(&key);
            self.keys.insert(key.clone(), Entry::delete(key));
        }
        self.deleted_spans.push(deleted);
    }

    /// The union of the deleted spans, in key order.
    pub fn deleted_spans(&self) -> Vec<Span> {
        merge_spans(self.deleted_spans.clone(), Touching::Join)
    }
}
