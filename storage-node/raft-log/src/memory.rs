//! The log of one replica in memory, for simulations.

use crate::{LogChange, LogPosition, LogState};
use raft::eraftpb::{Entry, HardState};

/// The log of one replica.
#[derive(Clone, Default)]
pub struct MemoryLog {
    hard_state: HardState,
    truncated: LogPosition,
    entries: Vec<Entry>,
}

impl MemoryLog {
    /// A log in this state, without entries.
    pub fn new(state: LogState) -> Self {
        Self { hard_state: state.hard_state, truncated: state.truncated, entries: Vec::new() }
    }

    /// Loses the entries from this index on, like a disk that loses written data.
    pub fn lose_from(&mut self, index: u64) {
        self.entries.retain(|entry| entry.index < index);
        self.hard_state.commit = self.hard_state.commit.min(index - 1);
    }

    pub fn last_index(&self) -> u64 {
        self.entries.last().map_or(self.truncated.index, |entry| entry.index)
    }

    pub fn state(&self) -> LogState {
        LogState {
            hard_state: self.hard_state.clone(),
            truncated: self.truncated,
            last_index: self.last_index(),
        }
    }

    pub fn entries(&self, low: u64, high: u64) -> Vec<Entry> {
        let in_range = |entry: &&Entry| (low..high).contains(&entry.index);
        self.entries.iter().filter(in_range).cloned().collect()
    }

    /// The term of an entry, if it is in the log or the last truncated one.
    pub fn term(&self, index: u64) -> Option<u64> {
        if index == self.truncated.index {
            return Some(self.truncated.term);
        }
        self.entries.iter().find(|entry| entry.index == index).map(|entry| entry.term)
    }

    pub fn change(&mut self, change: &LogChange) {
        match change {
            LogChange::Append { entries, .. } => {
                let first = entries[0].index;
                assert!(first <= self.last_index() + 1, "a gap in the log");
                assert!(first > self.truncated.index, "an append of truncated entries");
                self.entries.retain(|entry| entry.index < first);
                self.entries.extend(entries.iter().cloned());
            }
            LogChange::SetHardState { hard_state, .. } => self.hard_state = hard_state.clone(),
            LogChange::ResetTo { position, hard_state, .. } => {
                let hard_state = hard_state.clone();
                *self = Self { hard_state, truncated: *position, entries: Vec::new() };
            }
            LogChange::Truncate { position, .. } => {
                self.entries.retain(|entry| entry.index > position.index);
                self.truncated = *position;
            }
            LogChange::Remove { .. } => self.entries.clear(),
        }
    }
}
