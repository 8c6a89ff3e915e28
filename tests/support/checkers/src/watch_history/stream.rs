//! Checks what one stream has delivered.

use super::spans::joined;
use super::truth::Truth;
use super::{StreamRecord, Violation, ViolationKind, WatchRecord};
use rangedb_client::proto::{Change, ChangeKind, WatchResponse};
use rangedb_types::Span;
use std::collections::BTreeMap;

/// Returns the number of delivered changes. All of them must be known to `truth`. Fails at the first violation.
pub(super) fn check(
    truth: &Truth<'_>,
    watch: &WatchRecord,
    stream: &StreamRecord,
) -> Result<usize, Violation> {
    let mut received = Received {
        watch,
        start: (stream.after_version > 0).then_some(stream.after_version),
        complete: stream.after_version,
        has_responses: false,
        is_continued: false,
        last: None,
        changes: BTreeMap::new(),
        deletions: BTreeMap::new(),
    };
    for response in &stream.responses {
        received.add(response)?;
    }
    received.check_completeness(truth)?;
    received.check_previous_values(truth)?;
    if watch.keys_only {
        received.check_puts_without_values(truth)?;
    }
    Ok(received.changes.len() + received.deletions.len())
}

/// What a stream has delivered so far.
struct Received<'a> {
    watch: &'a WatchRecord,
    /// Changes above this version must be delivered. Without `after_version`: that of the first response.
    start: Option<u64>,
    /// Changes up to this version were delivered, as the stream says.
    complete: u64,
    has_responses: bool,
    /// The last response had no version.
    is_continued: bool,
    last: Option<&'a Change>,
    changes: BTreeMap<(u64, &'a [u8]), &'a Change>,
    deletions: BTreeMap<u64, Vec<Span>>,
}

impl<'a> Received<'a> {
    fn add(&mut self, response: &'a WatchResponse) -> Result<(), Violation> {
        let next = response.changes.first().map(|change| change.version);
        let unfinished = self.last.filter(|_| self.is_continued);
        if let Some(last) = unfinished.filter(|last| next != Some(last.version)) {
            return Err(Violation::of(ViolationKind::NotContinued, last));
        }
        for change in &response.changes {
            self.add_change(change)?;
        }
        self.is_continued = response.version == 0;
        if self.is_continued {
            return match next {
                Some(_) => Ok(()),
                None => Err(Violation::new(ViolationKind::NotContinued, "an empty response")),
            };
        }
        if response.version < self.complete {
            let detail = format!("{} after {}", response.version, self.complete);
            return Err(Violation::new(ViolationKind::WentBack, detail));
        }
        if let Some(last) = self.last.filter(|last| last.version > response.version) {
            return Err(Violation::of(ViolationKind::BeyondVersion, last));
        }
        self.complete = response.version;
        self.has_responses = true;
        self.start.get_or_insert(response.version);
        Ok(())
    }

    fn add_change(&mut self, change: &'a Change) -> Result<(), Violation> {
        let is_deletion = change.kind() == ChangeKind::DeleteRange;
        let span = Span { start: change.key.to_vec(), end: change.end.to_vec() };
        let at = (change.version, &change.key[..]);
        let is_watched = if is_deletion {
            self.watch.span.covers(&span)
        } else {
            self.watch.span.contains(&change.key)
        };
        let is_doubled = if is_deletion {
            let before = self.deletions.get(&change.version);
            before.is_some_and(|before| before.iter().any(|before| before.overlaps(&span)))
        } else {
            self.changes.contains_key(&at)
        };
        let is_ordered = self.last.is_none_or(|last| (last.version, &last.key[..]) < at);
        let violation_kind = if !is_watched || !self.watch.wants(change.kind()) {
            Some(ViolationKind::Outside)
        } else if is_doubled {
            Some(ViolationKind::Doubled)
        } else if change.version <= self.complete {
            Some(if self.has_responses { ViolationKind::Late } else { ViolationKind::BeforeStart })
        } else if !is_ordered {
            Some(ViolationKind::OutOfOrder)
        } else {
            None
        };
        if let Some(violation_kind) = violation_kind {
            return Err(Violation::of(violation_kind, change));
        }
        if is_deletion {
            self.deletions.entry(change.version).or_default().push(span);
        } else {
            self.changes.insert(at, change);
        }
        self.last = Some(change);
        Ok(())
    }

    /// Everything that happened up to the last complete version was delivered.
    fn check_completeness(&self, truth: &Truth<'_>) -> Result<(), Violation> {
        let Some(start) = self.start else { return Ok(()) };
        let watched = &self.watch.span;
        for (version, key, kind) in truth.changes(start, self.complete) {
            let is_wanted = watched.contains(key) && self.watch.wants(kind);
            if is_wanted && !self.changes.contains_key(&(version, key)) {
                return Err(self.missing(version, &format!("`{}`", key.escape_ascii())).about(key));
            }
        }
        for (version, spans) in truth.deletions(start, self.complete) {
            // A deletion is one change, however many ranges it has.
            let wanted = joined(spans.iter().filter_map(|span| span.intersect(watched)));
            let delivered = self.deletions.get(&version).map_or(&[][..], |spans| &spans[..]);
            if wanted != delivered && self.watch.wants(ChangeKind::DeleteRange) {
                let detail = format!("the deletion of {wanted:?}, of which there is {delivered:?}");
                return Err(self.missing(version, &detail));
            }
        }
        Ok(())
    }

    fn missing(&self, version: u64, what: &str) -> Violation {
        let first: (u64, &[u8]) = (version, &[]);
        let next = self.changes.range(first..).next();
        let has_parts = next.is_some_and(|((next, _), _)| *next == version)
            || self.deletions.contains_key(&version);
        let violation_kind = if has_parts { ViolationKind::Torn } else { ViolationKind::Missing };
        let (start, complete) = (self.start, self.complete);
        let detail = format!("{what} at {version}, delivered after {start:?} up to {complete}");
        Violation::new(violation_kind, detail)
    }

    fn check_puts_without_values(&self, truth: &Truth<'_>) -> Result<(), Violation> {
        let mut puts = self.changes.values().filter(|change| change.kind() == ChangeKind::Put);
        let wrong = puts.find(|put| !put.value.is_empty() || !truth.allows_put(put));
        wrong.map_or(Ok(()), |put| Err(Violation::of(ViolationKind::WrongValue, put)))
    }

    fn check_previous_values(&self, truth: &Truth<'_>) -> Result<(), Violation> {
        for ((version, key), change) in &self.changes {
            let found = change.previous.as_ref().map(|found| (found.version, &found.value));
            let wanted = truth.previous(key, *version).filter(|_| self.watch.previous_values);
            if found != wanted && truth.is_known_before(key, *version) {
                let mut violation = Violation::of(ViolationKind::WrongPrevious, change);
                let version = wanted.map(|(version, _)| version);
                violation.add(&format!("instead of that of version {version:?}"));
                return Err(violation);
            }
        }
        Ok(())
    }
}
