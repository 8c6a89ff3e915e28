//! What the holders of the lock and its observers have learned, checked as it arrives.

use crate::journal;
use anyhow::{Result, ensure};
use bytes::Bytes;
use rangedb_client::Version;
use rangedb_sim_world::Machine;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// The name of the lock, and of the election.
pub const NAME: &str = "locks/main";
/// Each holder writes a key of its own with this prefix, so that only the guard can refuse the write.
pub const DATA_PREFIX: &str = "locks/main/data/";

#[derive(Default)]
pub struct History {
    /// The value of each holder by its token. No two acquisitions have the same value.
    holders: RefCell<BTreeMap<Version, Bytes>>,
    /// The version of the newest guarded write of each token.
    newest_writes: RefCell<BTreeMap<Version, Version>>,
    /// Whether the guarded write of a value was applied, as far as known.
    applied: RefCell<BTreeMap<Bytes, bool>>,
    /// The tokens of the holders that have not begun to release the lock.
    pub in_use: RefCell<BTreeSet<Version>>,
    pub last_holder: Cell<Option<Machine>>,
    /// How often each holder was suspended, which its clock does not count.
    pub suspensions: RefCell<BTreeMap<&'static str, u64>>,
}

impl History {
    pub fn newest_token(&self) -> Option<Version> {
        self.holders.borrow().keys().next_back().copied()
    }

    pub fn own_suspensions(&self) -> u64 {
        self.suspensions.borrow().get(Machine::current().name()).copied().unwrap_or(0)
    }

    pub fn add_holder(&self, token: Version, value: Bytes) -> Result<()> {
        journal::record(NAME, format_args!("{value:?} has the token {token}"));
        let known = self.holders.borrow_mut().entry(token).or_insert(value.clone()).clone();
        ensure!(known == value, "{known:?} and {value:?} have the token {token}");
        let writes = self.newest_writes.borrow();
        let late = writes.range(..token).find(|(_, version)| **version >= token);
        ensure!(late.is_none(), "an earlier holder has written after {token}: {late:?}");
        Ok(())
    }

    /// "The version of a guarded write lies between the token of its holder and that of the next one."
    pub fn add_write(&self, token: Version, version: Version) -> Result<()> {
        let next = self.holders.borrow().range(token.next()..).next().map(|(next, _)| *next);
        ensure!(
            token < version && next.is_none_or(|next| version < next),
            "the holder of {token} has written at {version}; the next token is {next:?}"
        );
        let mut writes = self.newest_writes.borrow_mut();
        let newest = writes.entry(token).or_insert(version);
        *newest = version.max(*newest);
        Ok(())
    }

    pub fn set_applied(&self, value: Bytes, is_applied: bool) -> Result<()> {
        let known = *self.applied.borrow_mut().entry(value.clone()).or_insert(is_applied);
        ensure!(known == is_applied, "the write of {value:?} was refused, and applied");
        Ok(())
    }
}

/// Ends the run after an error, with the last events of the lock.
pub fn or_fail(result: Result<()>) {
    if let Err(error) = result {
        journal::fail("locks", &[NAME.as_bytes()], format_args!("{error:#}"));
    }
}
