//! What a new leader must know about the oracle's window besides its end. Feature level 4.
//!
//! Invariant: an oracle hands out nothing before it has raised the end of the window. So a window that still has the end
//! at which its oracle ended has no later user.

use super::meta::{Change, put};
use super::{Response, State, TIMESTAMPS_UNTIL};
use rangedb_types::Timestamp;
use serde::{Deserialize, Serialize};

const LEAD_MS: &str = "_/cluster/timestamps/lead_ms";
const ENDED: &str = "_/cluster/timestamps/ended";

/// The window as a new leader finds it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredWindow {
    pub until: Timestamp,
    /// How far `until` was ahead of the oracle's time when it was proposed. `None` below feature level 4.
    pub lead_ms: Option<u64>,
    /// No timestamp from this one on was handed out. `None` unless the oracle has ended in order.
    pub unused_from: Option<Timestamp>,
}

/// The oracle that has committed the window up to `until` hands out nothing from `unused_from` on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowEnd {
    pub until: Timestamp,
    pub unused_from: Timestamp,
}

impl State {
    pub fn stored_window(&self) -> StoredWindow {
        let until = self.timestamps_until;
        let ended = self.record::<WindowEnd>(ENDED).filter(|ended| ended.until == until);
        let unused_from = ended.map(|ended| ended.unused_from);
        StoredWindow { until, lead_ms: self.record(LEAD_MS), unused_from }
    }

    /// The end of the window never falls.
    pub(super) fn extend_window(
        &self,
        until: Timestamp,
        lead_ms: Option<u64>,
    ) -> (Response, Vec<Change>) {
        let lead_ms = lead_ms.filter(|_| until > self.timestamps_until);
        let until = self.timestamps_until.max(until);
        let mut changes = vec![put(TIMESTAMPS_UNTIL, &until)];
        changes.extend(self.history_start_of_window(until));
        changes.extend(lead_ms.map(|lead_ms| put(LEAD_MS, &lead_ms)));
        (Response::Timestamps { until }, changes)
    }

    pub(super) fn end_window(&self, end: WindowEnd) -> Option<Change> {
        (end.until == self.timestamps_until).then(|| put(ENDED, &end))
    }

    /// The change for a state that may be old: a lost member may have gone on from the recorded end.
    pub(super) fn forget_window_end() -> Change {
        (ENDED.to_owned(), None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;

    fn reserve(state: &mut State, until: u64, lead_ms: u64) {
        state.apply(&Command::ReserveTimestamps { until: Timestamp(until), lead_ms });
    }

    fn end(state: &mut State, until: u64, unused_from: u64) -> Option<u64> {
        let (until, unused_from) = (Timestamp(until), Timestamp(unused_from));
        state.apply(&Command::EndTimestamps(WindowEnd { until, unused_from }));
        state.stored_window().unused_from.map(|timestamp| timestamp.0)
    }

    #[test]
    fn an_end_counts_only_until_the_window_is_raised() {
        let mut state = State::default();
        reserve(&mut state, 900, 7);
        assert_eq!(end(&mut state, 900, 500), Some(500));
        assert_eq!(state.timestamps_until(), Timestamp(900));
        assert_eq!(state.next_generation(0).unwrap().stored_window().unused_from, None);
        reserve(&mut state, 901, 8);
        assert_eq!(end(&mut state, 900, 500), None, "it is late");
        reserve(&mut state, 800, 1);
        let window = StoredWindow { until: Timestamp(901), lead_ms: Some(8), unused_from: None };
        assert_eq!(state.stored_window(), window);
    }
}
