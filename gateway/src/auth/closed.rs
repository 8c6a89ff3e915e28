//! The prefixes that no caller may use, because a restore, a rewind or the copy of a link is replacing their keys.
//!
//! Invariant: all keys are closed until placement has reported the jobs once.

use super::stores::KnownStores;
use crate::errors::Failure;
use parking_lot::RwLock;
use rangedb_auth::End;
use rangedb_proto::v1::EtcdStore;
use rangedb_types::Span;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The closed prefixes, as placement last reported them.
#[derive(Default)]
pub struct ClosedPrefixes {
    /// With the texts for callers. `None` before the first report.
    spans: RwLock<Option<Vec<(String, Span)>>>,
    /// True if `spans` is known and has none, so that requests usually take no lock.
    all_open: AtomicBool,
    /// Closed to native writes. They are replaced before `spans`, so they are known when those are.
    pub stores: KnownStores,
}

impl ClosedPrefixes {
    pub fn replace<'a>(&self, prefixes: impl Iterator<Item = (String, &'a [u8])>) {
        let closed: Vec<_> = prefixes.map(|(why, prefix)| (why, Span::of_prefix(prefix))).collect();
        let mut spans = self.spans.write();
        self.all_open.store(closed.is_empty(), Ordering::Release);
        *spans = Some(closed);
    }

    #[must_use]
    pub fn is_known(&self) -> bool {
        self.spans.read().is_some()
    }

    /// The store of the etcd API with this prefix, if there is one.
    ///
    /// # Errors
    /// `PrefixClosed`; `PlacementUnavailable` before the first report.
    pub fn store(&self, prefix: &[u8]) -> Result<Option<Arc<EtcdStore>>, Failure> {
        self.check(|closed| closed.overlaps(&Span::of_prefix(prefix)))?;
        Ok(self.stores.get(prefix))
    }

    /// The time since the last report; `None` before the first one. Placement reports once a second.
    #[must_use]
    pub fn list_age(&self) -> Option<Duration> {
        self.stores.age()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all_open.load(Ordering::Acquire)
    }

    pub(super) fn check_key(&self, key: &[u8]) -> Result<(), Failure> {
        self.check(|closed| closed.contains(key))
    }

    pub(super) fn check_span(&self, start: &[u8], end: End<'_>) -> Result<(), Failure> {
        self.check(|closed| overlaps(closed, start, end))
    }

    fn check(&self, overlaps: impl Fn(&Span) -> bool) -> Result<(), Failure> {
        if self.is_empty() {
            return Ok(());
        }
        let spans = self.spans.read();
        let Some(spans) = spans.as_ref() else {
            let why =
                "this gateway is starting, and does not know yet which keys a restore has closed";
            return Err(Failure::PlacementUnavailable { why: why.to_owned() });
        };
        match spans.iter().find(|(_, span)| overlaps(span)) {
            Some((why, _)) => Err(Failure::PrefixClosed { message: why.clone() }),
            None => Ok(()),
        }
    }
}

pub(super) fn overlaps(span: &Span, start: &[u8], end: End<'_>) -> bool {
    let ends_before = matches!(end, End::Before(end) if *end <= span.start[..]);
    !ends_before && (span.end.is_empty() || *start < span.end[..])
}
