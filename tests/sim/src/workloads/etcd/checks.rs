//! Checks a history by the events that new watches have replayed from the storage nodes.
//!
//! The calls are linearizable if their revisions agree with real time, and each call has the result that follows from
//! the events before its revision.

use super::history::{Call, Entry, Event, History, Outcome, Response, Tenure};
use anyhow::{Context as _, Result, ensure};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound::{Included, Unbounded};
use std::time::Duration;

/// The keys of the lock begin with this.
pub const LOCK_PREFIX: &str = "lock/";

/// All states of the store.
struct Replay<'a> {
    by_key: BTreeMap<&'a str, Vec<&'a Entry>>,
    by_revision: BTreeMap<i64, Vec<&'a Event>>,
}

impl<'a> Replay<'a> {
    /// Checks that each event follows from the one before it.
    fn new(events: &'a [Event]) -> Result<Self> {
        let position = |event: &'a Event| (event.entry.modified, &event.entry.key);
        let disorder = events.windows(2).find(|pair| position(&pair[0]) >= position(&pair[1]));
        ensure!(disorder.is_none(), "events out of order: {disorder:?}");
        let mut replay = Self { by_key: BTreeMap::new(), by_revision: BTreeMap::new() };
        for event in events {
            let entry = &event.entry;
            let before = replay.get(&entry.key, entry.modified);
            ensure!(event.previous.as_ref() == before, "{event:?} follows {before:?}");
            let expected = before.map_or((entry.modified, 1), |it| (it.created, it.version + 1));
            let follows = match entry.version {
                0 => before.is_some(),
                version => (entry.created, version) == expected,
            };
            ensure!(follows, "{event:?} cannot follow {before:?}");
            replay.by_key.entry(&entry.key).or_default().push(entry);
            replay.by_revision.entry(entry.modified).or_default().push(event);
        }
        Ok(replay)
    }

    fn get(&self, key: &str, revision: i64) -> Option<&'a Entry> {
        let entries = self.by_key.get(key)?;
        let newest = entries[..entries.partition_point(|it| it.modified <= revision)].last();
        newest.copied().filter(|entry| entry.version > 0)
    }

    fn list(&self, prefix: &str, revision: i64) -> Vec<&'a Entry> {
        let keys = self.by_key.range::<str, _>((Included(prefix), Unbounded)).map(|(key, _)| *key);
        let keys = keys.take_while(|key| key.starts_with(prefix));
        keys.filter_map(|key| self.get(key, revision)).collect()
    }
}

/// `events`: all events of the store, after every lease has ended.
pub fn check(history: &History, events: &[Event]) -> Result<()> {
    let replay = Replay::new(events)?;
    let mut calls = place(&history.calls, events)?;
    place_deletions(&history.calls, &replay, &mut calls);
    check_real_time(&calls)?;
    check_revisions_are_distinct(&calls, &replay)?;
    for placed in &calls {
        check_call(placed, &replay).with_context(|| format!("{placed:?}"))?;
    }
    for response in &history.responses {
        check_response(response, events)?;
    }
    check_leases(history, events)?;
    check_lock(&history.tenures, &replay)
}

/// A call that has taken effect.
#[derive(Debug)]
struct Placed<'a> {
    call: &'a Call,
    ended: Option<Duration>,
    revision: i64,
    holds: bool,
}

impl Placed<'_> {
    fn has_written(&self) -> bool {
        self.holds && (!self.call.puts.is_empty() || self.call.deleted.is_some())
    }
}

/// Gives each call its revision. One without an answer is found by its value, or has had no effect.
fn place<'a>(calls: &'a [Call], events: &[Event]) -> Result<Vec<Placed<'a>>> {
    let mut written = HashMap::new();
    for entry in events.iter().map(|event| &event.entry).filter(|it| !it.value.is_empty()) {
        let first = *written.entry(entry.value.as_str()).or_insert(entry.modified);
        ensure!(first == entry.modified, "a call was applied twice: at {first}, and {entry:?}");
    }
    let mut placed = Vec::new();
    for call in calls {
        let applied = written.remove(call.value.as_str());
        match call.outcome {
            Outcome::Answered { ended, revision, holds } => {
                ensure!(
                    holds || applied.is_none(),
                    "applied though its comparison failed: {call:?}"
                );
                placed.push(Placed { call, ended: Some(ended), revision, holds });
            }
            Outcome::Unknown => {
                let found = |revision| Placed { call, ended: None, revision, holds: true };
                placed.extend(applied.map(found));
            }
        }
    }
    ensure!(written.is_empty(), "no call has written {written:?}");
    Ok(placed)
}

/// A deletion without an answer has no value to be found by. It gets the first revision of its keys that has no call.
fn place_deletions<'a>(calls: &'a [Call], replay: &Replay<'_>, placed: &mut Vec<Placed<'a>>) {
    let mut unexplained = replay.by_revision.clone();
    for write in placed.iter().filter(|it| it.has_written()) {
        unexplained.remove(&write.revision);
    }
    let mut unknown: Vec<_> =
        calls.iter().filter(|it| it.outcome == Outcome::Unknown && it.puts.is_empty()).collect();
    unknown.sort_by_key(|call| call.begun);
    for (revision, events) in unexplained {
        let fits = |call: &&Call| {
            call.deleted.as_deref().is_some_and(|it| events[0].entry.key.starts_with(it))
        };
        if let Some(position) = unknown.iter().position(fits) {
            placed.push(Placed {
                call: unknown.remove(position),
                ended: None,
                revision,
                holds: true,
            });
        }
    }
}

/// A call that began after another one ended has at least its revision, and a greater one if it wrote.
fn check_real_time(calls: &[Placed<'_>]) -> Result<()> {
    let mut ended: Vec<_> = calls.iter().filter(|it| it.ended.is_some()).collect();
    ended.sort_by_key(|it| it.ended);
    let mut begun: Vec<_> = calls.iter().collect();
    begun.sort_by_key(|it| it.call.begun);
    let (mut ended, mut newest) = (ended.into_iter().peekable(), 0);
    for placed in begun {
        while let Some(before) = ended.next_if(|it| it.ended < Some(placed.call.begun)) {
            newest = newest.max(before.revision);
        }
        let least = newest + i64::from(placed.has_written());
        ensure!(placed.revision >= least, "revision {newest} was answered before {placed:?}");
    }
    Ok(())
}

/// A revision belongs to one call, or to one step of a lease or of the lock, whose keys have no values.
fn check_revisions_are_distinct(calls: &[Placed<'_>], replay: &Replay<'_>) -> Result<()> {
    let mut used = HashSet::new();
    for placed in calls.iter().filter(|it| it.has_written()) {
        ensure!(used.insert(placed.revision), "a revision is used twice: {placed:?}");
    }
    for (_, events) in replay.by_revision.iter().filter(|(revision, _)| !used.contains(*revision)) {
        let step =
            |it: &&Event| (it.previous.as_ref().unwrap_or(&it.entry).lease, it.entry.version);
        let steps: HashSet<(i64, i64)> = events.iter().map(step).collect();
        let is_one_step = steps.len() == 1 && steps.iter().all(|(lease, _)| *lease != 0);
        ensure!(is_one_step, "no single call has made {events:?}");
    }
    Ok(())
}

fn check_call(placed: &Placed<'_>, replay: &Replay<'_>) -> Result<()> {
    let Placed { call, revision, holds, .. } = *placed;
    let before = revision - i64::from(placed.has_written());
    if let Some((key, modified)) = &call.condition {
        let found = replay.get(key, before);
        let is_same = found.map_or(0, |it| it.modified) == *modified;
        ensure!(is_same == holds, "the comparison was made with {found:?}");
    }
    if placed.has_written() {
        let deleted = call.deleted.iter().flat_map(|prefix| replay.list(prefix, before));
        let puts = call.puts.iter().map(|key| (key.as_str(), call.value.as_str()));
        let mut expected: Vec<_> = puts.chain(deleted.map(|it| (it.key.as_str(), ""))).collect();
        expected.sort_unstable();
        let events = replay.by_revision.get(&revision).context("the write is lost")?;
        let found = events.iter().map(|it| (it.entry.key.as_str(), it.entry.value.as_str()));
        ensure!(found.eq(expected), "its revision has the events {events:?}");
    }
    if let Some(read) = &call.read {
        let expected =
            replay.list(&read.prefix, if read.revision == 0 { revision } else { read.revision });
        ensure!(read.entries.iter().eq(expected.iter().copied()), "the watch has {expected:?}");
    }
    Ok(())
}

/// A response has exactly the events between the header before it and its own.
fn check_response(response: &Response, events: &[Event]) -> Result<()> {
    ensure!(response.revision >= response.after, "a watch went back: {response:?}");
    let count_until = |revision| events.partition_point(|event| event.entry.modified <= revision);
    let expected = &events[count_until(response.after)..count_until(response.revision)];
    ensure!(response.events == expected, "{response:?} should have {expected:?}");
    Ok(())
}

/// No client has seen the end of a lease while it was valid, and the keys of a lease are deleted at one revision.
fn check_leases(history: &History, events: &[Event]) -> Result<()> {
    let ended_lease = |event: &Event| {
        let previous = event.previous.as_ref().filter(|it| !it.key.starts_with(LOCK_PREFIX));
        previous.map(|it| it.lease).filter(|lease| *lease != 0 && event.entry.version == 0)
    };
    let mut revisions = HashMap::new();
    for event in events {
        let Some(id) = ended_lease(event) else { continue };
        let first = *revisions.entry(id).or_insert(event.entry.modified);
        ensure!(first == event.entry.modified, "lease {id} ended at {first}, and in {event:?}");
    }
    for lease in &history.leases {
        let deleted = revisions.get(&lease.id).copied().unwrap_or(i64::MAX);
        let responses = history.responses.iter().filter(|it| it.revision >= deleted);
        let answers = history.calls.iter().filter_map(|call| match call.outcome {
            Outcome::Answered { ended, revision, .. } if revision >= deleted => Some(ended),
            _ => None,
        });
        let seen = responses.map(|it| it.received).chain(answers).chain(lease.missed).min();
        let early = seen.and_then(|seen| lease.valid_until.checked_sub(seen));
        ensure!(early.is_none(), "{lease:?} ended {early:?} early");
    }
    Ok(())
}

/// A holder has the oldest key of the lock, and no two clients rely on it at the same time.
fn check_lock(tenures: &[Tenure], replay: &Replay<'_>) -> Result<()> {
    for tenure in tenures {
        let waiting = replay.list(LOCK_PREFIX, tenure.revision);
        let oldest = waiting.iter().min_by_key(|it| it.created);
        ensure!(oldest.is_some_and(|it| it.key == tenure.key), "{tenure:?} among {waiting:?}");
    }
    let mut relied: Vec<_> = tenures.iter().filter(|it| it.from < it.until).collect();
    relied.sort_by_key(|it| it.from);
    let overlap = relied.windows(2).find(|pair| pair[1].from < pair[0].until);
    ensure!(overlap.is_none(), "the lock had two holders: {overlap:?}");
    Ok(())
}
