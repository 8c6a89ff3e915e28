//! The states that the keys of a chain have had.

use anyhow::{Context as _, Result, ensure};
use rangedb_client::Version;
use std::collections::BTreeMap;
use std::ops::Range;

/// The key that holds the number of the last commit.
pub const HEAD: &str = "head";
/// The keys that `DeleteRange` removes, which leaves the head as it is.
pub const CLEARED: Range<&str> = "k2".."k6";

/// Keys, without their prefix, and their values.
pub type State = BTreeMap<String, String>;

/// Identifies a state. A later state has a greater position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub commit: usize,
    is_cleared: bool,
}

/// A version, and the cluster that has issued it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moment {
    pub cluster: &'static str,
    pub version: Version,
}

impl Moment {
    pub const fn new(cluster: &'static str, version: u64) -> Self {
        Self { cluster, version: Version(version) }
    }

    /// The versions of two clusters have no order.
    fn is_after(self, other: Self) -> bool {
        self.cluster == other.cluster && self.version > other.version
    }
}

#[derive(Default)]
struct Commit {
    state: State,
    parent: usize,
    /// The commit that is known to have followed this one.
    child: Option<usize>,
    /// Its version, or that of its reads while its outcome is unknown.
    earliest: Moment,
    is_refused: bool,
    /// The numbers of the calls of `DeleteRange` that may have followed it.
    clears: Vec<usize>,
}

/// The outcome of a `DeleteRange`.
enum Clear {
    Unknown,
    Refused,
    Applied(Moment),
}

pub struct History {
    /// By number. The first one stands for the empty prefix.
    commits: Vec<Commit>,
    /// At each of these moments the keys had at least this position.
    acknowledged: Vec<(Moment, Position)>,
    clears: Vec<Clear>,
}

impl History {
    pub fn new() -> Self {
        Self { commits: vec![Commit::default()], acknowledged: Vec::new(), clears: Vec::new() }
    }

    pub const fn next_number(&self) -> usize {
        self.commits.len()
    }

    pub fn begin_commit(&mut self, parent: usize, state: State, earliest: Moment) {
        let is_open = |number: &usize| matches!(self.clears[*number], Clear::Unknown);
        let clears = (0..self.clears.len()).filter(is_open).collect();
        self.commits.push(Commit { state, parent, earliest, clears, ..Commit::default() });
    }

    /// `applied` is `None` after a definite failure.
    pub fn end_commit(&mut self, number: usize, applied: Option<Moment>) -> Result<()> {
        let Some(moment) = applied else {
            self.commits[number].is_refused = true;
            let parent = &self.commits[self.commits[number].parent];
            ensure!(parent.child != Some(number), "commit {number} was read, and then refused");
            return Ok(());
        };
        self.commits[number].earliest = moment;
        self.acknowledged.push((moment, Position { commit: number, is_cleared: false }));
        self.confirm(number)
    }

    pub fn begin_clear(&mut self) -> usize {
        let number = self.clears.len();
        self.clears.push(Clear::Unknown);
        for commit in self.commits.iter_mut().filter(|commit| commit.child.is_none()) {
            commit.clears.push(number);
        }
        number
    }

    /// `applied` is `None` after a definite failure.
    pub fn end_clear(&mut self, number: usize, applied: Option<Moment>) {
        self.clears[number] = applied.map_or(Clear::Refused, Clear::Applied);
        if let Some(moment) = applied {
            let position = Position { is_cleared: true, ..self.reached_at(moment) };
            self.acknowledged.push((moment, position));
        }
    }

    /// The versions of all acknowledged writes.
    pub fn versions(&self) -> impl Iterator<Item = Version> {
        self.acknowledged.iter().map(|(moment, _)| moment.version)
    }

    /// The position of the last write up to a moment that its cluster has acknowledged.
    pub fn reached_at(&self, moment: Moment) -> Position {
        let is_earlier = |it: &Moment| it.cluster == moment.cluster && it.version <= moment.version;
        let earlier = self.acknowledged.iter().filter(|(at, _)| is_earlier(at));
        earlier.map(|(_, position)| *position).max().unwrap_or_default()
    }

    /// Fails unless the chain has had this state, at `oldest` or later.
    pub fn check(&mut self, seen: &State, oldest: Position) -> Result<Position> {
        self.check_until(seen, oldest, None)
    }

    /// Fails unless the chain had this state at a moment.
    pub fn check_at(&mut self, seen: &State, moment: Moment) -> Result<()> {
        self.check_until(seen, self.reached_at(moment), Some(moment)).map(drop)
    }

    fn check_until(
        &mut self,
        seen: &State,
        oldest: Position,
        until: Option<Moment>,
    ) -> Result<Position> {
        let number: Option<usize> = seen.get(HEAD).map_or(Some(0), |head| head.parse().ok());
        let number = number.with_context(|| format!("{seen:?} is not from this history"))?;
        let is_cleared = !seen.keys().any(|key| CLEARED.contains(&key.as_str()));
        let is_too_late = |at: Moment| until.is_some_and(|until| at.is_after(until));
        let Commit { state, earliest, clears, .. } = &self.commits[number];
        ensure!(!is_too_late(*earliest), "commit {number} is from {earliest:?}, which is later");
        let may_be_applied = |clear: &usize| match self.clears[*clear] {
            Clear::Unknown => true,
            Clear::Refused => false,
            Clear::Applied(at) => !is_too_late(at),
        };
        let mut expected = state.clone();
        if is_cleared && clears.iter().any(may_be_applied) {
            expected.retain(|key, _| !CLEARED.contains(&key.as_str()));
        }
        ensure!(*seen == expected, "the keys are {seen:?}, but that commit left {expected:?}");
        let position = Position { commit: number, is_cleared };
        ensure!(position >= oldest, "the keys are at {position:?}, which is before {oldest:?}");
        if number > 0 {
            self.confirm(number)?;
        }
        Ok(position)
    }

    fn confirm(&mut self, number: usize) -> Result<()> {
        let Commit { parent, is_refused, .. } = self.commits[number];
        ensure!(!is_refused, "commit {number} was refused, and has taken effect");
        let first = *self.commits[parent].child.get_or_insert(number);
        ensure!(first == number, "a write is lost: commits {first} and {number} follow {parent}");
        Ok(())
    }
}
