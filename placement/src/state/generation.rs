//! The state with which placement goes on after the loss of its quorum. See docs/internals/recovery.md.
//!
//! That state may be old. Invariant: ids, timestamps and revisions of the new generation are above all of the old one.

use super::hold::Hold;
use super::meta::{Change, MetaMap, put};
use super::recovery::{ALL_VERSIONS, RecoveryChange};
use super::{
    Command, CorruptState, HOLDS, MEMBERS, META_PREFIX, NEXT_ID, NEXT_NODE_ID, RANGE_JOBS, State,
    TIMESTAMPS_UNTIL,
};
use rangedb_types::{NodeId, Timestamp};
use serde::{Deserialize, Serialize};

const GENERATION: &str = "_/cluster/generation";
/// How many ids are left out, because the lost members may have handed them out.
const IDS_SKIPPED: u64 = 1_000_000;
const NODE_IDS_SKIPPED: u64 = 1_000;
/// How far a timestamp may be ahead of the newest one that a node has seen or stored, in milliseconds.
const TIMESTAMP_MARGIN_MS: u64 = 10_000;
/// How long all versions are kept, in milliseconds: a recovery of ranges could not be planned while placement was down.
const HOLD_MS: u64 = 3_600_000;

/// `_/cluster/generation`; absent until the first recovery of placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// The time of the recovery in milliseconds: a counter would repeat itself if one backup were used twice.
    pub number: u64,
    /// The counters are not yet above what the nodes have seen: no timestamp is handed out, and nothing is scheduled.
    pub awaits_survey: bool,
}

impl Command {
    /// The end of a recovery of placement. The window also reaches `now_ms`, the time of day, because the holds of a
    /// recovery count from its end.
    pub fn raise_counters(id_max: u64, newest: Timestamp, now_ms: u64) -> Self {
        let by_clock = Timestamp::new(now_ms.saturating_sub(TIMESTAMP_MARGIN_MS), 0);
        Self::RaiseCounters { id_max, newest: newest.max(by_clock) }
    }
}

impl State {
    pub fn generation(&self) -> Generation {
        self.record(GENERATION).unwrap_or_default()
    }

    pub(super) fn record<T: serde::de::DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_str(self.meta.get(key)?.0).ok()
    }

    /// The first state of the next generation, without members, range jobs and running backup jobs, all of which may
    /// have ended since. `now_ms` is the time of day.
    pub fn next_generation(&self, now_ms: u64) -> Result<Self, CorruptState> {
        let number = now_ms.max(self.generation().number + 1);
        // There is less than one revision a millisecond.
        let revision = number.max(self.revision() + 1);
        let (hold_id, until) =
            (self.next_id + IDS_SKIPPED, self.timestamps_until.max(Timestamp::new(now_ms, 0)));
        let (expires, purpose) =
            (Timestamp::new(until.physical_ms() + HOLD_MS, 0), "recovery of placement".to_owned());
        let mut changes = vec![
            put(GENERATION, &Generation { number, awaits_survey: true }),
            put(NEXT_ID, &(hold_id + 1)),
            put(NEXT_NODE_ID, &(self.next_node_id + NODE_IDS_SKIPPED)),
            put(TIMESTAMPS_UNTIL, &until),
            Self::forget_window_end(),
            self.seats_of_next_generation(),
            put(
                format!("{HOLDS}{hold_id}"),
                &Hold { hold_id, version: ALL_VERSIONS, expires, purpose },
            ),
        ];
        changes.extend(self.interrupt_backup_jobs());
        changes.extend(self.close_etcd_stores_without_users());
        let all = self.meta_list(META_PREFIX, "");
        let kept = all.filter(|it| !it.key.starts_with(MEMBERS) && !it.key.starts_with(RANGE_JOBS));
        let mut meta = MetaMap::restore(revision, kept);
        for change in changes {
            meta.set(change, revision);
        }
        Self::of(meta)
    }

    /// This result of [`Self::next_generation`], with the window of the state from which it was made. So a wrong clock
    /// of the command only lengthens the recovery's hold, and the clock of the started member decides the cluster's time.
    pub fn with_window_of(&self, source: &Self) -> Result<Self, CorruptState> {
        let entries = self.meta_list(META_PREFIX, "").map(|mut entry| {
            if entry.key == TIMESTAMPS_UNTIL {
                entry.value = source.timestamps_until.0.to_string();
            }
            entry
        });
        Self::restore(self.revision(), entries)
    }

    /// The command that renews the hold of a planned recovery of ranges. A plan from before [`Command::raise_counters`]
    /// counts its hold from the time of the recovered state, which may be days old.
    pub fn renewal_of_recovery_hold(&self) -> Option<Command> {
        let lost = self.unfinished_recovery()?.lost;
        (!lost.is_empty()).then_some(Command::Recover(RecoveryChange::Plan { lost }))
    }

    pub(super) fn raise_counters(&self, id_max: u64, newest: Timestamp) -> Vec<Change> {
        let generation = self.generation();
        if !generation.awaits_survey {
            return Vec::new();
        }
        let until = Timestamp::new(newest.physical_ms() + TIMESTAMP_MARGIN_MS, 0);
        vec![
            put(GENERATION, &Generation { awaits_survey: false, ..generation }),
            put(NEXT_ID, &self.next_id.max(id_max.saturating_add(IDS_SKIPPED))),
            put(TIMESTAMPS_UNTIL, &self.timestamps_until.max(until)),
        ]
    }

    /// True if this or an earlier generation may have given the id to a node. Such an id has no record only if the
    /// node joined after the recovered state was written.
    pub(super) fn may_have_assigned(&self, node_id: NodeId) -> bool {
        (1..self.next_node_id).contains(&node_id.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Response;

    #[test]
    fn the_clock_of_the_started_member_decides_the_time_and_not_that_of_the_command() {
        const DAY_MS: u64 = 86_400_000;
        let (mut source, lost_at) = (State::default(), Timestamp::new(DAY_MS, 0));
        source.apply(&Command::ExtendTimestamps { until: lost_at });
        let next = source.next_generation(33 * DAY_MS).unwrap();
        let mut state = next.with_window_of(&source).unwrap();
        assert_eq!(state.timestamps_until(), lost_at);
        state.apply(&Command::raise_counters(1, lost_at, 3 * DAY_MS));
        assert_eq!(state.timestamps_until(), Timestamp::new(3 * DAY_MS, 0));
        assert!(state.holds().any(|hold| hold.expires > state.timestamps_until()));
    }

    #[test]
    fn a_plan_from_before_the_survey_keeps_its_versions_for_a_day() {
        const HOUR_MS: u64 = 3_600_000;
        let source = State::default();
        let mut state =
            source.next_generation(72 * HOUR_MS).unwrap().with_window_of(&source).unwrap();
        state.apply(&Command::Recover(RecoveryChange::Plan { lost: [NodeId(1)].into() }));
        state.apply(&Command::raise_counters(1, Timestamp::ZERO, 72 * HOUR_MS));
        let held_until = |state: &State| state.holds().map(|it| it.expires.physical_ms()).max();
        assert_eq!(held_until(&state), Some(73 * HOUR_MS));
        state.apply(&state.renewal_of_recovery_hold().unwrap());
        assert_eq!(held_until(&state), Some(96 * HOUR_MS));
    }

    #[test]
    fn a_new_generation_begins_above_what_nodes_have_seen_even_if_its_clock_is_behind() {
        let mut state = State::default().next_generation(5).unwrap();
        assert_eq!(state.generation(), Generation { number: 5, awaits_survey: true });
        let newest = Timestamp::new(900_000, 7);
        state.apply(&Command::RaiseCounters { id_max: 3_000_000, newest });
        assert!(state.timestamps_until() > newest && !state.generation().awaits_survey);
        assert_eq!(
            state.apply(&Command::AllocateIds { count: 1 }).0,
            Response::Ids { first: 4_000_000 }
        );
        let next = state.next_generation(1).unwrap();
        assert!(next.generation().number > 5 && next.revision() > state.revision());
    }
}
