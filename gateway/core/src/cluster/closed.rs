//! The prefixes whose use is restricted, as placement last reported them:
//!
//! * No caller without an identity may use an etcd store that requires a login.
//! * No caller may use a prefix whose keys a restore, a rewind or the copy of a link is replacing.
//! * Calls of the native API may read the stores of the etcd API, but not write them.
//! * No caller may read such a prefix later, at a version at which it was being replaced.
//!
//! Invariant: all keys are closed until placement has reported once.

use crate::errors::Failure;
use parking_lot::RwLock;
use rangedb_proto::v1::EtcdStore;
use rangedb_types::{Span, Timestamp, is_before_end};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The versions between which a link, a restore or a rewind was writing a prefix. The keys show no consistent state at those versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyTime {
    pub began: Timestamp,
    pub ended: Timestamp,
}

/// The restricted prefixes of one report from placement.
struct Listed {
    /// The spans whose keys are being replaced, each with the error message for callers.
    replaced: Vec<(Span, String)>,
    stores: Vec<(Span, Arc<EtcdStore>)>,
}

/// The prefixes that callers may not use, or may not write, at present.
#[derive(Default)]
pub struct ClosedPrefixes {
    /// `None` before the first report.
    listed: watch::Sender<Option<Listed>>,
    /// Fast paths that spare calls the lock of `listed`. `all_open`: no prefix is being replaced. `all_writable`: there
    /// is no etcd store either.
    all_open: AtomicBool,
    all_writable: AtomicBool,
    /// The spans that links and jobs have finished copying, with the versions of each copy.
    copies: RwLock<Vec<(Span, CopyTime)>>,
}

impl ClosedPrefixes {
    pub fn replace<'a>(
        &self,
        replaced: impl Iterator<Item = (String, &'a [u8])>,
        stores: Vec<EtcdStore>,
    ) {
        let replaced: Vec<_> = replaced.map(|(why, it)| (Span::of_prefix(it), why)).collect();
        let stores: Vec<_> =
            stores.into_iter().map(|it| (Span::of_prefix(&it.prefix), Arc::new(it))).collect();
        self.listed.send_modify(|listed| {
            self.all_open.store(replaced.is_empty(), Ordering::Release);
            self.all_writable.store(replaced.is_empty() && stores.is_empty(), Ordering::Release);
            *listed = Some(Listed { replaced, stores });
        });
    }

    /// Replaces the list of finished copies. Call this before the [`Self::replace`] that reopens the copied prefixes,
    /// or a read at a version during a copy could be admitted.
    pub fn replace_copies(&self, copies: Vec<(Span, CopyTime)>) {
        *self.copies.write() = copies;
    }

    /// The most recently finished copy for which `is_wanted` is true.
    pub fn last_copy(&self, is_wanted: impl Fn(&Span, CopyTime) -> bool) -> Option<CopyTime> {
        let mut last: Option<CopyTime> = None;
        for (span, copy) in self.copies.read().iter() {
            if is_wanted(span, *copy) && last.is_none_or(|last| last.ended <= copy.ended) {
                last = Some(*copy);
            }
        }
        last
    }

    /// True once placement has reported the closed prefixes.
    pub fn is_known(&self) -> bool {
        self.listed.borrow().is_some()
    }

    /// The store of the etcd API with this prefix, if there is one.
    pub fn store(&self, prefix: &[u8]) -> Result<Option<Arc<EtcdStore>>, Failure> {
        self.check(false, |closed| closed.overlaps(&Span::of_prefix(prefix)))?;
        Ok(store_of(self.listed.borrow().as_ref(), prefix).cloned())
    }

    /// Waits until this gateway knows that a store exists, or that it does not, at most until the deadline.
    pub async fn wait_for_store(&self, prefix: &[u8], exists: bool, deadline: Instant) {
        let mut listed = self.listed.subscribe();
        let known = listed.wait_for(|it| store_of(it.as_ref(), prefix).is_some() == exists);
        // A timeout is ignored: the store has been created or removed even if this gateway has not heard of it yet.
        let _is_late = timeout_at(deadline, known).await.is_err();
    }

    /// Waits until this gateway knows that a store requires a login, or that it does not, at most until the deadline.
    pub async fn wait_for_login(&self, prefix: &[u8], is_required: bool, deadline: Instant) {
        let mut listed = self.listed.subscribe();
        let known = listed.wait_for(|it| {
            store_of(it.as_ref(), prefix).is_none_or(|store| store.requires_login == is_required)
        });
        // A timeout is ignored, as above.
        let _is_late = timeout_at(deadline, known).await.is_err();
    }

    /// The first store that requires a login, and for which `is_wanted` is true. That also gets its keys.
    pub fn store_with_login(
        &self,
        is_wanted: impl Fn(&Span, &EtcdStore) -> bool,
    ) -> Option<Arc<EtcdStore>> {
        if self.is_empty() {
            return None;
        }
        let listed = self.listed.borrow();
        let mut stores = listed.as_ref()?.stores.iter();
        let found = stores.find(|(span, store)| store.requires_login && is_wanted(span, store));
        found.map(|(_, store)| Arc::clone(store))
    }

    pub fn is_empty(&self) -> bool {
        self.all_writable.load(Ordering::Acquire)
    }

    pub fn check_span(
        &self,
        is_native_write: bool,
        start: &[u8],
        end: &[u8],
    ) -> Result<(), Failure> {
        self.check(is_native_write, |span| {
            is_before_end(&span.start, end) && is_before_end(start, &span.end)
        })
    }

    pub fn check(
        &self,
        is_native_write: bool,
        overlaps: impl Fn(&Span) -> bool,
    ) -> Result<(), Failure> {
        if (if is_native_write { &self.all_writable } else { &self.all_open })
            .load(Ordering::Acquire)
        {
            return Ok(());
        }
        let listed = self.listed.borrow();
        let Some(Listed { replaced, stores }) = &*listed else {
            let why =
                "this gateway is starting, and does not know yet which keys a restore has closed";
            return Err(Failure::PlacementUnavailable { why: why.to_owned() });
        };
        if is_native_write && let Some((_, store)) = stores.iter().find(|(it, _)| overlaps(it)) {
            return Err(Failure::SystemKey(format!(
                "keys that begin with `{}` belong to an etcd store, and only its etcd port writes them; leave them out (`admin etcd remove` deletes the store with all its keys)",
                store.prefix.escape_ascii()
            )));
        }
        match replaced.iter().find(|(span, _)| overlaps(span)) {
            Some((_, why)) => Err(Failure::PrefixClosed { message: why.clone() }),
            None => Ok(()),
        }
    }
}

fn store_of<'a>(listed: Option<&'a Listed>, prefix: &[u8]) -> Option<&'a Arc<EtcdStore>> {
    listed?.stores.iter().map(|(_, store)| store).find(|store| store.prefix == prefix)
}
