//! The prewrites of batches that wait for older transactions in a range.
//!
//! A prewrite waits in the queues of all its keys, also of the free ones. Otherwise a younger batch could place an
//! intent there meanwhile, to which the older one would have to yield. The order only saves retries: no result depends
//! on it, and every wait has a time limit.

use crate::execution::latch::Scope;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_types::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// Maximum number of places in all queues of a range. Further prewrites do not wait.
const PLACES_MAX: usize = 16_384;

/// The waiting prewrites by key and transaction id, so the oldest transaction of a key comes first.
type Places = BTreeMap<(Bytes, Timestamp), Arc<Notify>>;

/// The prewrites that wait in one range, in a queue for each key.
#[derive(Default)]
pub struct WaitingPrewrites {
    places: Arc<Mutex<Places>>,
}

/// Keeps one prewrite in the queues of its keys until this value is dropped.
pub struct WaitingPrewrite {
    places: Arc<Mutex<Places>>,
    id: Timestamp,
    keys: Vec<Bytes>,
    woken: Arc<Notify>,
}

impl WaitingPrewrites {
    /// True if a transaction that is older than `id` waits for one of the keys.
    pub fn has_older(&self, id: Timestamp, keys: &[Bytes]) -> bool {
        let places = self.places.lock();
        keys.iter().any(|key| oldest(&places, key).is_some_and(|(oldest, _)| oldest < id))
    }

    /// Joins the queues of the keys; `None` if they are full.
    pub fn enqueue(&self, id: Timestamp, keys: &[Bytes]) -> Option<WaitingPrewrite> {
        let mut places = self.places.lock();
        if places.len() + keys.len() > PLACES_MAX {
            return None;
        }
        let woken = Arc::new(Notify::new());
        places.extend(keys.iter().map(|key| ((key.clone(), id), Arc::clone(&woken))));
        Some(WaitingPrewrite { places: Arc::clone(&self.places), id, keys: keys.to_vec(), woken })
    }

    /// Wakes the prewrites that may continue if intents in this scope were removed.
    pub fn notify_released(&self, scope: &Scope) {
        let places = self.places.lock();
        wake_oldest(&places, scope.listed());
        if let Scope::Span(span) = scope {
            let inside = places.iter().filter(|((key, _), _)| span.contains(key));
            inside.for_each(|(_, woken)| woken.notify_one());
        }
    }
}

impl WaitingPrewrite {
    /// Resolves when an intent or an older prewrite may have left one of the keys since the last call.
    pub async fn woken(&self) {
        self.woken.notified().await;
    }
}

impl Drop for WaitingPrewrite {
    fn drop(&mut self) {
        let mut places = self.places.lock();
        for key in &self.keys {
            places.remove(&(key.clone(), self.id));
        }
        wake_oldest(&places, &self.keys);
    }
}

fn oldest<'a>(places: &'a Places, key: &Bytes) -> Option<(Timestamp, &'a Notify)> {
    let ((found, id), woken) = places.range((key.clone(), Timestamp::ZERO)..).next()?;
    (found == key).then_some((*id, woken.as_ref()))
}

fn wake_oldest(places: &Places, keys: &[Bytes]) {
    keys.iter().filter_map(|key| oldest(places, key)).for_each(|(_, woken)| woken.notify_one());
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn only_the_oldest_prewrite_of_a_key_is_woken() {
        let queues = WaitingPrewrites::default();
        let keys = [Bytes::from("a"), Bytes::from("b")];
        let enqueue = |id, keys| queues.enqueue(Timestamp(id), keys).unwrap();
        let (eight, six, seven) =
            (enqueue(8, &keys[..1]), enqueue(6, &keys), enqueue(7, &keys[1..]));
        let is_woken = |prewrite: &WaitingPrewrite| prewrite.woken().now_or_never().is_some();
        assert!(
            queues.has_older(Timestamp(7), &keys[1..]) && !queues.has_older(Timestamp(6), &keys)
        );
        queues.notify_released(&Scope::Key(keys[0].clone()));
        assert_eq!([&six, &seven, &eight].map(is_woken), [true, false, false]);
        drop(six);
        assert_eq!([&seven, &eight].map(is_woken), [true, true]);
        drop((seven, eight));
        assert!(queues.places.lock().is_empty());
    }

    #[test]
    fn full_queues_take_no_further_prewrite() {
        let queues = WaitingPrewrites::default();
        let keys: Vec<_> = (0..PLACES_MAX).map(|number| Bytes::from(number.to_string())).collect();
        let all = queues.enqueue(Timestamp(1), &keys);
        assert!(all.is_some() && queues.enqueue(Timestamp(2), &keys[..1]).is_none());
    }
}
