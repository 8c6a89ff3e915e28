//! Tells subscribers which keys have changed.
//!
//! A notification names a range that this node leads, its largest version, and the smallest and the largest key that
//! got a new version. It costs nothing without subscribers, and ranges without changes cause none.

use crate::store::Store;
use parking_lot::{Mutex, RwLock};
use rangedb_engine::{BatchOp, Family};
use rangedb_mvcc::key::{decode_key, split_version};
use rangedb_types::key::next_key;
use rangedb_types::{RangeId, Span, Timestamp};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// All subscribers of a store.
#[derive(Default)]
pub struct ChangeFeeds {
    feeds: RwLock<Vec<Weak<ChangeFeed>>>,
    count: AtomicUsize,
}

/// The changes that one subscriber has not taken yet: at most one for each range.
#[derive(Default)]
pub struct ChangeFeed {
    changed: Mutex<HashMap<RangeId, RangeChange>>,
    notify: Notify,
}

/// What has changed in one range.
#[derive(Debug, Default)]
struct RangeChange {
    largest_commit: Timestamp,
    keys: ChangedKeys,
}

impl RangeChange {
    /// A span that contains all changed keys. It may exceed the range.
    fn span(&self) -> Span {
        let decode =
            |key| decode_key(Family::Write, split_version(Family::Write, key).ok()?.0).ok();
        let ChangedKeys::Between(first, last) = &self.keys else { return Span::all() };
        let bounds = decode(first).zip(decode(last));
        bounds.map_or(Span::all(), |(start, last)| Span { start, end: next_key(&last) })
    }
}

/// The keys of a range that may have new versions.
#[derive(Debug, Default)]
pub(crate) enum ChangedKeys {
    #[default]
    None,
    /// The smallest and the largest changed key, encoded as in the engine's write column family.
    Between(Vec<u8>, Vec<u8>),
    All,
}

impl ChangedKeys {
    /// Adds the changes of a log entry. Intents and the removal of old versions change no key.
    pub(crate) fn add_entry<'a>(&mut self, changes: impl Iterator<Item = BatchOp<'a>>) {
        for change in changes {
            match change {
                BatchOp::Put { family: Family::Write, key, .. } => self.add_key(key),
                BatchOp::Put { family: Family::RangeTombstone, .. } => *self = Self::All,
                _ => {}
            }
        }
    }

    fn add_key(&mut self, key: &[u8]) {
        match self {
            Self::None => *self = Self::Between(key.to_vec(), key.to_vec()),
            Self::Between(first, _) if key < first.as_slice() => key.clone_into(first),
            Self::Between(_, last) if key > last.as_slice() => key.clone_into(last),
            Self::Between(..) | Self::All => {}
        }
    }

    fn add_all(&mut self, other: &Self) {
        match other {
            Self::None => {}
            Self::Between(first, last) => [first, last].into_iter().for_each(|it| self.add_key(it)),
            Self::All => *self = Self::All,
        }
    }
}

impl ChangeFeeds {
    /// A new subscriber. It is removed when it is dropped.
    pub fn subscribe(&self) -> Arc<ChangeFeed> {
        let feed = Arc::new(ChangeFeed::default());
        let mut feeds = self.feeds.write();
        feeds.retain(|feed| feed.strong_count() > 0);
        feeds.push(Arc::downgrade(&feed));
        self.count.store(feeds.len(), Ordering::Release);
        feed
    }

    /// False if there are no subscribers, so that the caller can skip tracking changed keys.
    pub fn has_subscribers(&self) -> bool {
        self.count.load(Ordering::Acquire) > 0
    }

    /// Notifies the subscribers that any key of a range may have changed.
    pub fn mark(&self, range_id: RangeId, largest_commit: Timestamp) {
        self.mark_keys(range_id, largest_commit, &ChangedKeys::All);
    }

    /// Notifies the subscribers that `keys` have changed. Call after the changes became visible.
    pub(crate) fn mark_keys(
        &self,
        range_id: RangeId,
        largest_commit: Timestamp,
        keys: &ChangedKeys,
    ) {
        if matches!(keys, ChangedKeys::None) {
            return;
        }
        let feeds = self.feeds.read();
        let mut is_any_gone = false;
        for feed in feeds.iter() {
            match feed.upgrade() {
                Some(feed) => feed.mark(range_id, largest_commit, keys),
                None => is_any_gone = true,
            }
        }
        drop(feeds);
        if is_any_gone {
            let mut feeds = self.feeds.write();
            feeds.retain(|feed| feed.strong_count() > 0);
            self.count.store(feeds.len(), Ordering::Release);
        }
    }
}

impl Store {
    /// Notifies the subscribers as if every key of a range had changed. False if there are none.
    pub fn mark_changed(&self, range_id: RangeId, largest_commit: Timestamp) -> bool {
        self.shared.change_feeds.mark(range_id, largest_commit);
        self.shared.change_feeds.has_subscribers()
    }
}

impl ChangeFeed {
    fn mark(&self, range_id: RangeId, largest_commit: Timestamp, keys: &ChangedKeys) {
        let mut changed = self.changed.lock();
        let was_empty = changed.is_empty();
        let known = changed.entry(range_id).or_default();
        known.largest_commit = known.largest_commit.max(largest_commit);
        known.keys.add_all(keys);
        drop(changed);
        if was_empty {
            self.notify.notify_one();
        }
    }

    /// The changed ranges, each with a span of its changed keys and its largest version.
    /// Waits until there are some.
    pub async fn take(&self) -> Vec<(RangeId, Span, Timestamp)> {
        loop {
            let changed = std::mem::take(&mut *self.changed.lock());
            if !changed.is_empty() {
                return changed
                    .iter()
                    .map(|(id, it)| (*id, it.span(), it.largest_commit))
                    .collect();
            }
            self.notify.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn a_subscriber_gets_every_changed_range_once() {
        let feeds = ChangeFeeds::default();
        feeds.mark(RangeId(1), Timestamp(1));
        let feed = feeds.subscribe();
        assert!(feeds.has_subscribers() && feed.take().now_or_never().is_none());
        for (range_id, version) in [(1, 5), (2, 6), (1, 4)] {
            feeds.mark(RangeId(range_id), Timestamp(version));
        }
        let changed = feed.take().now_or_never().expect("two ranges have changed");
        assert_eq!(changed.len(), 2);
        assert!(changed.contains(&(RangeId(1), Span::all(), Timestamp(5))));
        drop(feed);
        feeds.mark(RangeId(1), Timestamp(7));
        assert!(!feeds.has_subscribers());
    }

    #[test]
    fn a_change_spans_the_keys_with_new_versions_or_after_a_tombstone_all() {
        let feeds = ChangeFeeds::default();
        let feed = feeds.subscribe();
        let span_after = |written: &[(Family, &str)]| {
            for (family, key) in written {
                let key = &rangedb_mvcc::key::versioned_key(key.as_bytes(), Timestamp(5));
                let mut keys = ChangedKeys::default();
                keys.add_entry([BatchOp::Put { family: *family, key, value: b"" }].into_iter());
                feeds.mark_keys(RangeId(1), Timestamp(5), &keys);
            }
            feed.take().now_or_never().map(|changed| changed[0].1.clone())
        };
        let (write, lock) = (Family::Write, Family::Lock);
        assert_eq!(span_after(&[(lock, "a"), (Family::Data, "a")]), None);
        assert_eq!(span_after(&[(write, "m")]), Some(Span::of_key(b"m")));
        let span = span_after(&[(write, "m"), (write, "m\0"), (write, "c"), (lock, "z")]);
        assert_eq!(span, Some(Span { start: "c".into(), end: "m\0\0".into() }));
        assert_eq!(span_after(&[(Family::RangeTombstone, "c"), (write, "m")]), Some(Span::all()));
    }
}
