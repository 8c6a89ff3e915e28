//! Keeps a watch from getting changes twice within a version that arrives in several pages.
//!
//! A watch that changes its feed reads an incomplete version again. And a page that begins inside a deleted span repeats
//! the rest of that deletion: after `delete [a, z)` and `put c`, the next page may begin with `delete [f, z)` and `put f`.
//!
//! Invariant: changes arrive in the order of versions and keys, and the deletion of a span precedes the writes inside it.

use bytes::Bytes;
use rangedb_proto::internal::v1::NodeChange;
use rangedb_proto::internal::v1::node_change::Kind;
use rangedb_types::key::next_key;
use rangedb_types::{Timestamp, is_before_end, reaches};

/// What a watch has got of the newest version.
#[derive(Default)]
pub(super) struct Delivered {
    pub(super) version: u64,
    /// The key of the last change of a single key.
    last_key: Option<Bytes>,
    /// The end of the last deleted span.
    deleted_end: Option<Bytes>,
}

impl Delivered {
    /// Removes what was delivered already, and remembers the rest. The changes are complete up to `reached`.
    pub(super) fn keep_new(&mut self, changes: &mut Vec<NodeChange>, reached: Timestamp) {
        changes.retain_mut(|change| self.add(change));
        // Copies, because slices would keep their page in memory.
        let is_incomplete = self.version > reached.0;
        for key in [&mut self.last_key, &mut self.deleted_end] {
            *key = key.take().filter(|_| is_incomplete).map(|it| Bytes::copy_from_slice(&it));
        }
    }

    /// False if nothing of the change is new. Cuts a deletion that begins among the delivered keys.
    fn add(&mut self, change: &mut NodeChange) -> bool {
        if change.version > self.version {
            *self = Self { version: change.version, ..Self::default() };
        }
        if change.version < self.version {
            return false;
        }
        let passed = self.last_key.as_ref().filter(|last| change.key <= **last);
        if change.kind() != Kind::DeleteRange {
            let is_new = passed.is_none();
            if is_new {
                self.last_key = Some(change.key.clone());
            }
            return is_new;
        }
        if let Some(last) = passed {
            change.key = next_key(last).into();
        }
        let is_covered = self.deleted_end.as_ref().is_some_and(|end| reaches(end, &change.end));
        let is_new = !is_covered && is_before_end(&change.key, &change.end);
        if is_new {
            self.deleted_end = Some(change.end.clone());
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is new of each page of the incomplete version 7. `a-z` deletes a span, and `a` is a put.
    fn deliver(pages: &[&'static str]) -> Vec<String> {
        let parse = |word: &'static str| {
            let (key, end) = word.split_once('-').unwrap_or((word, ""));
            let kind = if word.contains('-') { Kind::DeleteRange } else { Kind::Put };
            let (key, end, kind) = (key.into(), end.into(), kind.into());
            NodeChange { key, end, kind, version: 7, ..NodeChange::default() }
        };
        let show = |change: &NodeChange| match change.kind() {
            Kind::DeleteRange => {
                format!("{}-{}", change.key.escape_ascii(), change.end.escape_ascii())
            }
            _ => change.key.escape_ascii().to_string(),
        };
        let mut delivered = Delivered::default();
        let page = |page: &&'static str| {
            let mut changes = page.split(' ').map(parse).collect();
            delivered.keep_new(&mut changes, Timestamp(6));
            changes.iter().map(show).collect::<Vec<_>>().join(" ")
        };
        pages.iter().map(page).collect()
    }

    #[test]
    fn a_deletion_and_the_puts_inside_it_are_delivered_once() {
        assert_eq!(deliver(&["a-z a c", "f-z f g"]), ["a-z a c", "f g"]);
        assert_eq!(deliver(&["m-", "m"]), ["m-", "m"]);
        assert_eq!(deliver(&["a-m c", "a-m c d m-z m"]), ["a-m c", "d m-z m"]);
        assert_eq!(deliver(&["a-b c", "a-b c d"]), ["a-b c", "d"]);
    }

    #[test]
    fn the_rest_of_a_deletion_that_is_read_again_in_one_piece_is_not_lost() {
        assert_eq!(deliver(&["a-m c", "a-z c d"]), ["a-m c", "c\\x00-z d"]);
    }
}
