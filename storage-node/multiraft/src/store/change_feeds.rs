//! Tells subscribers which ranges have changed.
//!
//! A notification says only that something was applied in a range which this node leads, and the largest version there.
//! It costs nothing without subscribers, and ranges without changes cause none.

use parking_lot::{Mutex, RwLock};
use rangedb_types::{RangeId, Timestamp};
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
    changed: Mutex<HashMap<RangeId, Timestamp>>,
    notify: Notify,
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

    /// True if it is worth calling [`Self::mark`].
    pub fn has_subscribers(&self) -> bool {
        self.count.load(Ordering::Acquire) > 0
    }

    /// Call after a change of a range became visible.
    pub fn mark(&self, range_id: RangeId, largest_commit: Timestamp) {
        let feeds = self.feeds.read();
        let mut is_any_gone = false;
        for feed in feeds.iter() {
            match feed.upgrade() {
                Some(feed) => feed.mark(range_id, largest_commit),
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

impl ChangeFeed {
    fn mark(&self, range_id: RangeId, largest_commit: Timestamp) {
        let mut changed = self.changed.lock();
        let was_empty = changed.is_empty();
        let known = changed.entry(range_id).or_default();
        *known = (*known).max(largest_commit);
        drop(changed);
        if was_empty {
            self.notify.notify_one();
        }
    }

    /// The changed ranges with their largest versions. Waits until there are some.
    pub async fn take(&self) -> HashMap<RangeId, Timestamp> {
        loop {
            let changed = std::mem::take(&mut *self.changed.lock());
            if !changed.is_empty() {
                return changed;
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
        assert_eq!(changed[&RangeId(1)], Timestamp(5));
        drop(feed);
        feeds.mark(RangeId(1), Timestamp(7));
        assert!(!feeds.has_subscribers());
    }
}
