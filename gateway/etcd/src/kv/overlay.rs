//! The keys that a Txn has read, with its writes so far.
//!
//! Invariant: an operation visits only the keys that it changes or examines, not those that were deleted before.

use super::select::{self, select};
use crate::error::Error;
use crate::keys::KeySpan;
use crate::wire::range_request::SortOrder;
use crate::wire::{KeyValue, PutRequest, RangeRequest, RangeResponse};
use crate::work::Steps;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;

/// Memory for a key in an answer, besides its bytes.
const ANSWER_KEY_BYTES: u64 = 256;

/// A key that exists before the Txn, or that the Txn puts.
pub(super) struct Slot<'a> {
    /// The native key.
    pub key: &'a Bytes,
    pub before: Option<&'a KeyValue>,
    pub is_written: bool,
    /// If it is written; `None`: deleted.
    pub after: Option<Box<KeyValue>>,
}

impl Slot<'_> {
    fn present(&self) -> Option<&KeyValue> {
        if self.is_written { self.after.as_deref() } else { self.before }
    }
}

pub(super) struct Overlay<'a> {
    /// In the order of keys.
    slots: Vec<Slot<'a>>,
    existing: Ranks,
    steps: &'a Steps,
    /// The revision of the writes.
    pub revision: i64,
    pub has_written: bool,
}

impl<'a> Overlay<'a> {
    /// `put_keys` are the native keys of all puts that will follow.
    pub fn new(
        state: &'a BTreeMap<Bytes, KeyValue>,
        put_keys: impl Iterator<Item = &'a Bytes>,
        revision: i64,
        steps: &'a Steps,
    ) -> Self {
        let mut slots = Vec::with_capacity(state.len());
        for (key, before) in state {
            slots.push(Slot { key, before: Some(before), is_written: false, after: None });
        }
        for key in put_keys {
            slots.push(Slot { key, before: None, is_written: false, after: None });
        }
        steps.add(slots.len());
        // The sort is stable, so the slot from the state stays.
        slots.sort_by_key(|slot| slot.key);
        slots.dedup_by_key(|slot| slot.key);
        let existing = Ranks::new(slots.iter().map(|slot| slot.before.is_some()));
        Self { slots, existing, steps, revision, has_written: false }
    }

    /// Returns the previous state of the key.
    pub fn put(&mut self, key: &Bytes, put: &PutRequest) -> Result<Option<KeyValue>, Error> {
        let position = self.position(key);
        let before = self.slots[position].present().cloned();
        let kept = || before.as_ref().ok_or(Error::KeyNotFound);
        let after = KeyValue {
            key: put.key.clone(),
            create_revision: before.as_ref().map_or(self.revision, |it| it.create_revision),
            mod_revision: self.revision,
            version: before.as_ref().map_or(1, |it| it.version + 1),
            value: if put.ignore_value { kept()?.value.clone() } else { put.value.clone() },
            lease: if put.ignore_lease { kept()?.lease } else { put.lease },
        };
        self.write(position, Some(Box::new(after)));
        Ok(before)
    }

    /// Passes the previous state of each deleted key to `deleted`.
    pub fn delete(&mut self, span: &KeySpan, mut deleted: impl FnMut(&KeyValue)) {
        let ranks = self.ranks(span);
        for _ in ranks.clone() {
            deleted(self.nth(ranks.start));
            self.write(self.existing.position(ranks.start), None);
        }
    }

    /// The answer to a Range, without its header.
    pub fn range(&self, span: &KeySpan, request: &RangeRequest) -> RangeResponse {
        let (all, examined) = (self.ranks(span), self.examined(span, request));
        let mut keys: Vec<KeyValue> = examined.map(|rank| self.nth(rank).clone()).collect();
        if !request.count_only && !select::is_in_key_order(request) {
            return select(request, keys);
        }
        if request.sort_order() == SortOrder::Descend {
            keys.reverse();
        }
        let more = !request.count_only && keys.len() < all.len();
        select::respond(request, keys, more, all.len() as i64)
    }

    /// A bound of the memory that [`Self::range`] needs.
    pub fn range_bytes(&self, span: &KeySpan, request: &RangeRequest) -> u64 {
        let keys = self.examined(span, request).map(|rank| self.nth(rank));
        keys.map(|it| (it.key.len() + it.value.len()) as u64 + ANSWER_KEY_BYTES).sum()
    }

    /// In the order of keys.
    pub fn into_written(self) -> impl Iterator<Item = Slot<'a>> {
        self.slots.into_iter().filter(|slot| slot.is_written)
    }

    /// The ranks of the keys that a Range must look at.
    fn examined(&self, span: &KeySpan, request: &RangeRequest) -> Range<usize> {
        let all = self.ranks(span);
        let count = match select::limit(request) {
            _ if request.count_only => 0,
            Some(limit) if select::is_in_key_order(request) => limit.min(all.len()),
            _ => all.len(),
        };
        let descends = request.sort_order() == SortOrder::Descend;
        if descends { all.end - count..all.end } else { all.start..all.start + count }
    }

    /// The ranks of the keys that exist in a span.
    fn ranks(&self, span: &KeySpan) -> Range<usize> {
        let rank = |bound| self.existing.rank(self.position(bound));
        let start = rank(&span.start);
        start..rank(&span.end).max(start)
    }

    fn nth(&self, rank: usize) -> &KeyValue {
        self.steps.add(1);
        self.slots[self.existing.position(rank)].present().expect("only existing keys have a rank")
    }

    /// Of the first slot at or after the key.
    fn position(&self, key: &Bytes) -> usize {
        self.slots.partition_point(|slot| slot.key < key)
    }

    fn write(&mut self, position: usize, after: Option<Box<KeyValue>>) {
        let slot = &mut self.slots[position];
        let change = isize::from(after.is_some()) - isize::from(slot.present().is_some());
        (slot.is_written, slot.after, self.has_written) = (true, after, true);
        self.existing.add(position, change);
    }
}

/// Numbers the marked ones among some positions, from 0: a binary indexed tree (Fenwick, 1994). Element `n - 1` counts
/// the marks of the last `n.isolate_lowest_one()` positions before `n`.
struct Ranks(Vec<usize>);

impl Ranks {
    fn new(marks: impl Iterator<Item = bool>) -> Self {
        let mut counts: Vec<usize> = marks.map(usize::from).collect();
        for end in 1..=counts.len() {
            let count = counts[end - 1];
            if let Some(parent) = counts.get_mut(end + end.isolate_lowest_one() - 1) {
                *parent += count;
            }
        }
        Self(counts)
    }

    /// Sets a mark with 1, and removes it with -1.
    fn add(&mut self, position: usize, change: isize) {
        let mut end = position + 1;
        while let Some(count) = self.0.get_mut(end - 1) {
            *count = count.checked_add_signed(change).expect("only a mark that is set is removed");
            end += end.isolate_lowest_one();
        }
    }

    /// The number of marks before a position.
    fn rank(&self, mut position: usize) -> usize {
        let mut rank = 0;
        while position > 0 {
            rank += self.0[position - 1];
            position -= position.isolate_lowest_one();
        }
        rank
    }

    /// The marked position with this rank.
    fn position(&self, mut rank: usize) -> usize {
        let (mut position, mut width) = (0, self.0.len().next_power_of_two());
        while width > 0 {
            if let Some(count) = self.0.get(position + width - 1).filter(|count| **count <= rank) {
                rank -= count;
                position += width;
            }
            width /= 2;
        }
        position
    }
}
