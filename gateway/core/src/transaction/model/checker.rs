//! Checks the answers that clients received against the contents of the store.

use super::client::{CommitMode, Event, Keys, OTHER_VALUE, Script, SeenValue};
use super::mixed_tokens::check_whole;
use super::store::Version;
use crate::errors::Failure;
use crate::transaction::Isolation;
use rangedb_mvcc::record::WriteKind;
use rangedb_types::Timestamp;
use std::collections::BTreeSet;

pub(super) struct Checker<'a> {
    pub(super) scripts: &'a [Script],
    pub(super) events: &'a [(usize, Event)],
    pub(super) versions: &'a [Version],
    pub(super) shared: Timestamp,
}

/// The error describes the violation.
type CheckResult = Result<(), String>;

fn ensure(holds: bool, broken: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(broken()) }
}

impl Checker<'_> {
    pub(super) fn check(&self) -> CheckResult {
        for (number, script) in self.scripts.iter().enumerate() {
            let writes = script.writes();
            if !writes.is_empty() {
                self.check_commit(number, &script.value(number), &writes)?;
            }
            match script {
                Script::Update { reads, how, .. } => self.check_isolation(number, reads, *how)?,
                Script::Pessimistic { calls, how, .. } => {
                    for call in *calls {
                        self.check_isolation(number, call.reads(), *how)?;
                    }
                }
                Script::MixedTokens { .. } => check_whole(self.events_of(number), self.versions)?,
                _ => {}
            }
        }
        for (number, event) in self.events {
            self.check_event(*number, event)?;
        }
        self.check_alignment()
    }

    /// Aligned commits have aligned versions that no other transaction has, also if a status check completed them.
    fn check_alignment(&self) -> CheckResult {
        let scripts = self.scripts.iter().enumerate();
        let aligned = scripts.filter(|(_, script)| {
            matches!(script, Script::Update { how: CommitMode::Aligned, .. })
        });
        for value in aligned.map(|(number, script)| script.value(number)) {
            for own in self.versions.iter().filter(|version| version.value == value.as_bytes()) {
                ensure(own.at.is_aligned(), || format!("{own:?} is not aligned"))?;
                let is_shared =
                    |it: &&Version| it.kind == WriteKind::Put && it.at == own.at && it.id != own.id;
                let other = self.versions.iter().find(is_shared);
                ensure(other.is_none(), || format!("{own:?} shares its version with {other:?}"))?;
            }
        }
        Ok(())
    }

    /// Finds the version of a transaction by its value. At most one transaction wrote the value, and it wrote all of
    /// its keys.
    fn committed(&self, value: &str, writes: &[&str]) -> Result<Option<&Version>, String> {
        let own = |version: &&Version| version.value == value.as_bytes();
        let ids: BTreeSet<_> = self.versions.iter().filter(own).map(|it| it.id).collect();
        ensure(ids.len() <= 1, || format!("`{value}` was committed more than once: {ids:?}"))?;
        let Some(id) = ids.first() else { return Ok(None) };
        let all: Vec<&[u8]> = writes.iter().map(|name| name.as_bytes()).collect();
        // A Commit of the same transaction with other writes leaves rollback records on keys that are not in this
        // one.
        let is_foreign = |version: &&Version| {
            version.kind == WriteKind::Rollback && !all.contains(&&version.key[..])
        };
        let group = self.versions.iter().filter(|version| version.id == *id);
        let group: Vec<_> = group.filter(|version| !is_foreign(version)).collect();
        let marked = group.iter().any(|version| version.kind == WriteKind::Rollback);
        ensure(!marked, || format!("`{value}` was committed and rolled back: {group:?}"))?;
        let keys: Vec<&[u8]> = group.iter().map(|version| &version.key[..]).collect();
        ensure(keys == all, || format!("`{value}` was not written to all keys: {group:?}"))?;
        let mixed = group.iter().any(|version| version.value != value.as_bytes());
        ensure(!mixed, || format!("`{value}` was committed with other writes: {group:?}"))?;
        let versions: BTreeSet<_> = group.iter().map(|version| version.at).collect();
        ensure(versions.len() == 1, || format!("`{value}` has several versions: {group:?}"))?;
        ensure(group[0].at > *id, || {
            format!("`{value}` was committed before its transaction began: {group:?}")
        })?;
        Ok(Some(group[0]))
    }

    /// The answers to a commit match the store.
    fn check_commit(&self, number: usize, value: &str, writes: &[&str]) -> CheckResult {
        let committed = self.committed(value, writes)?.map(|version| version.at);
        for event in self.events_of(number) {
            match event {
                Event::Committed(Ok(version)) => ensure(committed == Some(*version), || {
                    format!(
                        "client {number} received version {version}, but the commit timestamp is \
                             {committed:?}"
                    )
                })?,
                Event::Committed(Err(failure)) if !self.may_have_committed(number, failure) => {
                    ensure(committed.is_none(), || {
                        format!(
                            "client {number} received `{failure}`, but the commit timestamp is \
                                 {committed:?}"
                        )
                    })?;
                }
                Event::RolledBackOwn(Ok(())) => ensure(committed.is_none(), || {
                    format!(
                        "client {number} rolled back a transaction that is committed at {committed:?}"
                    )
                })?,
                Event::RolledBackOwn(Err(Failure::AlreadyCommitted { version })) => {
                    ensure(committed == Some(*version), || {
                        format!(
                            "client {number} received version {version}, but the commit timestamp is \
                                 {committed:?}"
                        )
                    })?;
                }
                Event::Began { acknowledged, .. } => {
                    ensure(committed.is_none_or(|at| at > *acknowledged), || {
                        format!(
                            "client {number} committed at {committed:?}, below a version acknowledged \
                         before: {acknowledged}"
                        )
                    })?
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// True if a transaction may be committed although its Commit failed: the outcome was unknown, or another client
    /// committed it as well.
    fn may_have_committed(&self, number: usize, failure: &Failure) -> bool {
        let shared = self.scripts[number].is_shared();
        match failure {
            Failure::Unknown(_) => true,
            Failure::KeyLocked { .. }
            | Failure::RangeUnavailable { .. }
            | Failure::PlacementUnavailable { .. } => shared,
            _ => false,
        }
    }

    fn events_of(&self, number: usize) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |(of, _)| *of == number).map(|(_, event)| event)
    }

    /// The value of a key at a version.
    fn state_at(&self, name: &str, at: Timestamp) -> SeenValue {
        let shows = |version: &&Version| {
            version.key == name.as_bytes() && version.at <= at && version.kind == WriteKind::Put
        };
        let newest = self.versions.iter().filter(shows).max_by_key(|version| version.at)?;
        Some((newest.value.clone(), newest.at))
    }

    fn shows(&self, at: Timestamp, seen: &[(&str, SeenValue)]) -> bool {
        seen.iter().all(|(name, seen)| self.state_at(name, at) == *seen)
    }

    /// Between a transaction's snapshot and its commit, no other transaction wrote the keys that it wrote or, if it
    /// is serializable, read.
    fn check_isolation(&self, number: usize, reads: Keys, how: CommitMode) -> CheckResult {
        // A pessimistic transaction gets its snapshot with its first read.
        let snapshot = self.events_of(number).filter_map(|event| match event {
            Event::Began { id, .. } => Some(*id),
            Event::Read { at, .. } => *at,
            _ => None,
        });
        let own = self.scripts[number].value(number);
        let own = self.versions.iter().filter(|version| version.value == own.as_bytes());
        let snapshot = snapshot.max().filter(|_| how != CommitMode::ReadCommitted);
        let Some(snapshot) = snapshot else { return Ok(()) };
        for written in own {
            let checked = if how.isolation() == Isolation::Serializable { reads } else { &[] };
            let mut names: BTreeSet<&[u8]> = checked.iter().map(|name| name.as_bytes()).collect();
            names.insert(&written.key);
            let between = self.versions.iter().find(|other| {
                names.contains(&other.key[..])
                    && other.kind == WriteKind::Put
                    && other.at > snapshot
                    && other.at <= written.at
                    && other.id != written.id
            });
            ensure(between.is_none(), || {
                format!(
                    "client {number} read at {snapshot} and committed {written:?} after a conflicting \
                         {between:?}"
                )
            })?;
        }
        Ok(())
    }

    fn check_event(&self, number: usize, event: &Event) -> CheckResult {
        // Status checks name `a`, and concern the Commits that write it. A Commit without it counts as another
        // transaction.
        let is_shared = |version: &&Version| {
            version.id == self.shared && version.key == b"a" && version.kind == WriteKind::Put
        };
        let shared = || self.versions.iter().find(is_shared);
        match event {
            Event::Began { id, acknowledged } => ensure(id > acknowledged, || {
                format!(
                    "client {number} began at {id}, below the acknowledged \
                                                      {acknowledged}"
                )
            }),
            Event::Read { at: Some(at), acknowledged, seen } => {
                ensure(at >= acknowledged, || {
                    format!(
                        "client {number} reads at {at}, below the acknowledged \
                                                       {acknowledged}"
                    )
                })?;
                ensure(self.shows(*at, seen), || {
                    let now: Vec<_> = seen.iter().map(|(n, _)| self.state_at(n, *at)).collect();
                    format!("client {number} read {seen:?} at {at}, but the store has {now:?}")
                })
            }
            Event::Read { at: None, acknowledged, seen } => {
                let versions =
                    self.versions.iter().map(|version| version.at).chain([*acknowledged]);
                let mut later = versions.filter(|at| at >= acknowledged);
                ensure(later.any(|at| self.shows(at, seen)), || {
                    format!(
                        "client {number} read {seen:?}, which matches no version from {acknowledged} on"
                    )
                })
            }
            Event::RolledBack(Ok(())) | Event::Outcome(Ok(None)) => {
                ensure(shared().is_none(), || {
                    format!(
                        "client {number} received {event:?} for {}, which is committed",
                        self.shared
                    )
                })
            }
            Event::Outcome(Ok(Some(version)))
            | Event::RolledBack(Err(Failure::AlreadyCommitted { version })) => {
                ensure(shared().is_some_and(|found| found.at == *version), || {
                    format!("client {number} received {event:?}, but the store has {:?}", shared())
                })
            }
            Event::CommittedOther(version) => {
                let found = self.committed(OTHER_VALUE, &self.scripts[number].writes())?;
                ensure(found.is_some_and(|found| found.at == *version), || {
                    format!("client {number} received {event:?}, but the store has {found:?}")
                })
            }
            Event::Committed(_)
            | Event::Offered(_)
            | Event::Applied(..)
            | Event::RolledBackOwn(_)
            | Event::RolledBack(Err(_))
            | Event::Outcome(Err(_))
            | Event::ReadFailed(_) => Ok(()),
        }
    }
}
