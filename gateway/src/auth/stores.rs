//! The stores of the etcd API, as placement last reported them. Native calls may read their keys, but not write them.

use crate::errors::Failure;
use rangedb_auth::End;
use rangedb_proto::v1::EtcdStore;
use rangedb_types::Span;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

struct Listed {
    stores: Vec<(Span, Arc<EtcdStore>)>,
    at: Instant,
}

/// The stores that this gateway knows.
#[derive(Default)]
pub struct KnownStores {
    /// `None` before the first report.
    listed: watch::Sender<Option<Listed>>,
    /// False if there are none, so that requests take no lock then.
    has_stores: AtomicBool,
}

impl KnownStores {
    pub fn replace(&self, stores: Vec<EtcdStore>) {
        let has_stores = !stores.is_empty();
        let stores = stores.into_iter().map(|it| (Span::of_prefix(&it.prefix), Arc::new(it)));
        // Before waiting tasks are woken.
        self.has_stores.store(has_stores, Ordering::Release);
        self.listed.send_replace(Some(Listed { stores: stores.collect(), at: Instant::now() }));
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_stores.load(Ordering::Acquire)
    }

    pub(super) fn get(&self, prefix: &[u8]) -> Option<Arc<EtcdStore>> {
        let listed = self.listed.borrow();
        let mut stores = listed.as_ref()?.stores.iter();
        stores.find(|(_, store)| store.prefix == prefix).map(|(_, store)| Arc::clone(store))
    }

    pub(super) fn age(&self) -> Option<Duration> {
        self.listed.borrow().as_ref().map(|listed| listed.at.elapsed())
    }

    /// Waits until this gateway knows that a store exists, or that it does not, at most until the deadline.
    pub async fn wait_for(&self, prefix: &[u8], exists: bool, deadline: Instant) {
        let mut listed = self.listed.subscribe();
        let is_known = |listed: &Option<Listed>| {
            let mut stores = listed.iter().flat_map(|listed| &listed.stores);
            stores.any(|(_, store)| store.prefix == prefix) == exists
        };
        // The change is made in any case.
        let _is_late = timeout_at(deadline, listed.wait_for(is_known)).await.is_err();
    }

    pub(super) fn check_key_write(&self, key: &[u8]) -> Result<(), Failure> {
        self.check_write(|store| store.contains(key))
    }

    pub(super) fn check_span_write(&self, start: &[u8], end: End<'_>) -> Result<(), Failure> {
        self.check_write(|store| super::closed::overlaps(store, start, end))
    }

    fn check_write(&self, overlaps: impl Fn(&Span) -> bool) -> Result<(), Failure> {
        if self.is_empty() {
            return Ok(());
        }
        let listed = self.listed.borrow();
        match listed.iter().flat_map(|listed| &listed.stores).find(|(span, _)| overlaps(span)) {
            Some((_, store)) => Err(Failure::SystemKey(format!(
                "keys that begin with `{}` belong to an etcd store, and only its etcd port writes them; leave them out, or remove the store with `admin etcd remove`",
                store.prefix.escape_ascii()
            ))),
            None => Ok(()),
        }
    }
}
