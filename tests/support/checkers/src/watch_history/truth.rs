//! What happened: all changes that watches must deliver, and the value of every key at every version.

use super::outcomes::Outcomes;
use super::spans::joined;
use super::{History, Operation, Violation, ViolationKind};
use bytes::Bytes;
use rangedb_client::proto::{Change, ChangeKind};
use rangedb_types::{Span, Timestamp};
use std::collections::{BTreeMap, HashMap};

/// What happened to one key.
#[derive(Clone, Copy, Debug)]
enum Event<'a> {
    Put { value: &'a Bytes, ttl_ms: u64 },
    Delete,
    Expire,
}

impl Event<'_> {
    const fn kind(self) -> ChangeKind {
        match self {
            Self::Put { .. } => ChangeKind::Put,
            Self::Delete => ChangeKind::Delete,
            Self::Expire => ChangeKind::Expire,
        }
    }
}

/// All changes.
pub(super) struct Truth<'a> {
    history: &'a History,
    /// Of single keys, in the order in which watches deliver them.
    changes: BTreeMap<(u64, &'a [u8]), Event<'a>>,
    /// The same, by key.
    of_keys: HashMap<&'a [u8], BTreeMap<u64, Event<'a>>>,
    /// The deleted spans of each version: disjoint, in key order.
    deletions: BTreeMap<u64, Vec<Span>>,
}

impl<'a> Truth<'a> {
    /// Expiries are no writes of clients: what one watch has delivered, all others must deliver.
    pub(super) fn of(history: &'a History, outcomes: &'a Outcomes<'a>) -> Result<Self, Violation> {
        let (changes, of_keys) = (BTreeMap::new(), HashMap::new());
        let mut truth = Self { history, changes, of_keys, deletions: BTreeMap::new() };
        let mut deletions: BTreeMap<u64, Vec<Span>> = BTreeMap::new();
        for (version, operation) in outcomes.applied().chain(outcomes.parts()) {
            match operation {
                Operation::Put { key, value, ttl_ms } => {
                    truth.add(version, key, Event::Put { value, ttl_ms: *ttl_ms })?;
                }
                Operation::Delete { key } => truth.add(version, key, Event::Delete)?,
                Operation::DeleteRange(span) => {
                    deletions.entry(version).or_default().push(span.clone());
                }
            }
        }
        truth.deletions =
            deletions.into_iter().map(|(version, spans)| (version, joined(spans))).collect();
        history.try_for_each_change(|change| {
            let is_known = || {
                let found = truth.changes.get(&(change.version, &change.key[..]));
                matches!(found, Some(Event::Expire))
            };
            if change.kind() != ChangeKind::Expire || is_known() {
                return Ok(());
            }
            truth.add(change.version, &change.key, Event::Expire)
        })?;
        Ok(truth)
    }

    fn add(&mut self, version: u64, key: &'a [u8], event: Event<'a>) -> Result<(), Violation> {
        self.of_keys.entry(key).or_default().insert(version, event);
        match self.changes.insert((version, key), event) {
            None => Ok(()),
            Some(other) => {
                let detail =
                    format!("`{}` at {version}: {event:?} and {other:?}", key.escape_ascii());
                Err(Violation::new(ViolationKind::SharedVersion, detail).about(key))
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.changes.len() + self.deletions.len()
    }

    pub(super) fn expired(&self) -> usize {
        self.changes.values().filter(|event| matches!(event, Event::Expire)).count()
    }

    /// The changes of single keys above `after`, up to `until`: version, key and kind, in order.
    pub(super) fn changes(
        &self,
        after: u64,
        until: u64,
    ) -> impl Iterator<Item = (u64, &'a [u8], ChangeKind)> {
        let first: (u64, &'a [u8]) = (after.saturating_add(1), &[]);
        let following = self
            .changes
            .range(first..)
            .map(|((version, key), event)| (*version, *key, event.kind()));
        following.take_while(move |(version, ..)| *version <= until)
    }

    /// True if a put that was delivered without its value may have happened.
    pub(super) fn allows_put(&self, put: &Change) -> bool {
        match self.of_keys.get(&put.key[..]).and_then(|events| events.get(&put.version)) {
            Some(event) => matches!(event, Event::Put { ttl_ms, .. } if *ttl_ms == put.ttl_ms),
            None => self.history.has_gap(put.version..=put.version),
        }
    }

    /// False if a gap may hide the last change of a key below a version.
    pub(super) fn is_known_before(&self, key: &[u8], version: u64) -> bool {
        let last = self.of_keys.get(key).and_then(|events| events.range(..version).next_back());
        !self.history.has_gap(last.map_or(0, |(at, _)| *at)..=version)
    }

    /// The deleted spans above `after`, up to `until`.
    pub(super) fn deletions(
        &self,
        after: u64,
        until: u64,
    ) -> impl Iterator<Item = (u64, &Vec<Span>)> {
        let following = self.deletions.range(after.saturating_add(1)..);
        following.map(|(version, spans)| (*version, spans)).take_while(move |(at, _)| *at <= until)
    }

    /// The newest change of a key below a version, unless its span was deleted since.
    fn last_before(&self, key: &[u8], version: u64) -> Option<(u64, Event<'a>)> {
        let (at, event) = self.of_keys.get(key)?.range(..version).next_back()?;
        let mut later = self.deletions.range(at + 1..version);
        let is_deleted = later.any(|(_, spans)| spans.iter().any(|span| span.contains(key)));
        (!is_deleted).then_some((*at, *event))
    }

    /// The value that a read just before `version` returned, and its version.
    pub(super) fn previous(&self, key: &[u8], version: u64) -> Option<(u64, &'a Bytes)> {
        match self.last_before(key, version)? {
            (at, Event::Put { value, ttl_ms }) if !is_over(at, ttl_ms, version - 1) => {
                Some((at, value))
            }
            _ => None,
        }
    }

    /// Keys expire when their time to live is over, and not before.
    pub(super) fn check_expiry(&self, expired_by: u64) -> Result<(), Violation> {
        let is_expired = |key: &[u8], before: u64, at: u64| match self.last_before(key, before) {
            Some((written, Event::Put { ttl_ms, .. })) => is_over(written, ttl_ms, at),
            _ => false,
        };
        for ((version, key), event) in &self.changes {
            if matches!(event, Event::Expire)
                && !is_expired(key, *version, *version)
                && self.is_known_before(key, *version)
            {
                let before = self.last_before(key, *version);
                let detail = format!("`{}` at {version}, after {before:?}", key.escape_ascii());
                return Err(Violation::new(ViolationKind::ExpiredEarly, detail).about(key));
            }
        }
        for key in self.of_keys.keys() {
            if is_expired(key, u64::MAX, expired_by) && self.is_known_before(key, expired_by) {
                let last = self.last_before(key, u64::MAX);
                let detail = format!("`{}`, {last:?}, at {expired_by}", key.escape_ascii());
                return Err(Violation::new(ViolationKind::NotExpired, detail).about(key));
            }
        }
        Ok(())
    }
}

/// True if a value that was written at one version with this time to live is gone at another.
fn is_over(written: u64, ttl_ms: u64, at: u64) -> bool {
    let lived_ms = Timestamp(at).physical_ms().saturating_sub(Timestamp(written).physical_ms());
    ttl_ms > 0 && lived_ms > ttl_ms
}
