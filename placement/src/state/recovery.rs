//! The record of a recovery of ranges. See docs/internals/recovery.md.
//!
//! It holds what the administrator has decided, and what is to be reported. The next step always follows from the
//! replicas on the nodes.

use super::command::Rejection;
use super::hold::{HOLD_TTL_MAX, Hold};
use super::meta::{Change, put};
use super::range_job::StoredKey;
use super::records::{Locality, NodeRecord, NodeState, StoreId};
use super::{HOLDS, NEXT_ID, NODES, State};
use rangedb_types::{NodeId, RangeId, SupportedLevels, Timestamp};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const RECOVERY: &str = "_/cluster/recovery";
const POWER_FAILURE: &str = "_/cluster/power_failure";
const SPANS: &str = "_/cluster/recovered/";
/// A hold of this version stops garbage collection.
pub(super) const ALL_VERSIONS: Timestamp = Timestamp(1);

/// How far a recovery is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecoveryPhase {
    #[default]
    Planned,
    Applying,
    Done,
}

/// `_/cluster/recovery`: the present or the last recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    pub phase: RecoveryPhase,
    /// Empty if placement has begun the recovery itself, after a [`PowerFailure`].
    pub lost: BTreeSet<NodeId>,
    /// Replicas may be sealed. It stays set if the recovery is planned again with more nodes.
    pub is_irreversible: bool,
    /// Keys without a survivor may get empty ranges.
    pub create_empty: bool,
    pub hold_id: u64,
    /// Once it is done: the greatest safe point of any range.
    pub oldest_version: Timestamp,
    /// The recovery before this one, if its spans were kept. `Cancel` returns to it.
    pub previous: Option<Box<Self>>,
}

/// `_/cluster/power_failure`: the last recovery of ranges whose replicas were rejoining (docs/internals/durability.md).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerFailure {
    /// When the recovery began.
    pub recovered_at: Timestamp,
    /// The nodes of the rejoining replicas.
    pub nodes: BTreeSet<NodeId>,
    /// The number of their ranges.
    pub ranges: u64,
    /// Nodes that did not answer then, and had none of the keys. The rounds do not wait for them.
    pub absent: BTreeSet<NodeId>,
}

/// `_/cluster/recovered/<range id>/<start>`: keys, and the replica from which they are recovered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveredSpan {
    pub start: StoredKey,
    pub end: StoredKey,
    /// `None` if no replica survives.
    pub source: Option<(RangeId, NodeId)>,
    /// No write at or below this version is missing; zero if it is not known.
    pub complete_version: Timestamp,
}

/// A change of the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum RecoveryChange {
    Plan {
        lost: BTreeSet<NodeId>,
    },
    Apply {
        create_empty: bool,
    },
    Cancel,
    /// Begins and applies a recovery without lost nodes, unless one is under way. Feature level 2.
    AfterPowerFailure(PowerFailure),
    /// Stored before the sources are replaced.
    AddSpans(Vec<RecoveredSpan>),
    /// Ignored unless these are the lost nodes.
    Finish {
        lost: BTreeSet<NodeId>,
        oldest_version: Timestamp,
    },
}

/// The newest version at which all sources are complete: zero if one of them does not know, `None` without sources.
pub fn rewind_version(spans: &[RecoveredSpan]) -> Option<Timestamp> {
    spans.iter().filter(|span| span.source.is_some()).map(|span| span.complete_version).min()
}

fn refused(why: &str) -> Rejection {
    Rejection::Recovery { why: why.to_owned() }
}

impl State {
    /// The present or the last recovery of ranges.
    pub fn recovery(&self) -> Option<Recovery> {
        self.record(RECOVERY)
    }

    pub fn unfinished_recovery(&self) -> Option<Recovery> {
        self.recovery().filter(|recovery| recovery.phase != RecoveryPhase::Done)
    }

    pub fn power_failure(&self) -> Option<PowerFailure> {
        self.record(POWER_FAILURE)
    }

    /// True during a recovery of ranges or of placement: nothing is scheduled then.
    pub fn is_recovering(&self) -> bool {
        self.unfinished_recovery().is_some() || self.generation().awaits_survey
    }

    pub fn recovered_spans(&self) -> Vec<RecoveredSpan> {
        self.meta_list(SPANS, "").filter_map(|entry| self.record(&entry.key)).collect()
    }

    pub(super) fn decide_recovery(
        &self,
        change: &RecoveryChange,
    ) -> Result<Vec<Change>, Rejection> {
        match (change, self.unfinished_recovery()) {
            (RecoveryChange::Plan { lost }, known) => self.plan_recovery(lost, known),
            (RecoveryChange::AfterPowerFailure(_), Some(_)) => Ok(Vec::new()),
            (RecoveryChange::AfterPowerFailure(failure), None) => {
                Ok(self.recover_after_power_failure(failure))
            }
            (RecoveryChange::Apply { .. }, None) if self.recovery().is_some() => Ok(Vec::new()),
            (_, None) => {
                Err(refused("no recovery is planned; begin with `admin recover plan --lost NODES`"))
            }
            (&RecoveryChange::Apply { create_empty }, Some(known)) => {
                let mut changes: Vec<_> =
                    known.lost.iter().map(|id| self.remove_lost_node(*id)).collect();
                changes.push(self.recovery_hold(known.hold_id, Some(ALL_VERSIONS)));
                if known.phase == RecoveryPhase::Planned {
                    changes.extend(self.interrupt_backup_jobs());
                }
                let (phase, create_empty) =
                    (RecoveryPhase::Applying, create_empty || known.create_empty);
                changes.push(put(
                    RECOVERY,
                    &Recovery { phase, create_empty, is_irreversible: true, ..known },
                ));
                Ok(changes)
            }
            (RecoveryChange::Cancel, Some(known)) if known.is_irreversible => Err(refused(
                "the recovery was applied in part; finish it with `admin recover apply`",
            )),
            (RecoveryChange::Cancel, Some(known)) => {
                Ok([self.return_to_previous(known), self.cancel_awaited_rewind()].concat())
            }
            // With all replicas present no transaction is applied in part, so there is nothing to rewind.
            (RecoveryChange::AddSpans(_), Some(known)) if known.lost.is_empty() => Ok(Vec::new()),
            (RecoveryChange::Finish { lost, .. }, Some(known))
                if lost.is_empty() && known.lost.is_empty() =>
            {
                Ok(self.return_to_previous(known))
            }
            (RecoveryChange::AddSpans(spans), Some(_)) => {
                Ok(spans.iter().filter_map(|span| self.add_span(span)).collect())
            }
            (RecoveryChange::Finish { lost, .. }, Some(known)) if *lost != known.lost => {
                Ok(Vec::new())
            }
            (&RecoveryChange::Finish { oldest_version, .. }, Some(known)) => {
                Ok(self.finish_recovery(known, oldest_version))
            }
        }
    }

    fn finish_recovery(&self, known: Recovery, oldest_version: Timestamp) -> Vec<Change> {
        let version = rewind_version(&self.recovered_spans());
        let mut changes = self.begin_awaited_rewind(version, oldest_version);
        changes.push(self.recovery_hold(known.hold_id, version.map(|it| it.max(ALL_VERSIONS))));
        let phase = RecoveryPhase::Done;
        changes.push(put(RECOVERY, &Recovery { phase, oldest_version, previous: None, ..known }));
        changes
    }

    fn plan_recovery(
        &self,
        lost: &BTreeSet<NodeId>,
        known: Option<Recovery>,
    ) -> Result<Vec<Change>, Rejection> {
        if let Some(&node_id) = lost.iter().find(|id| !self.may_have_assigned(**id)) {
            return Err(Rejection::UnknownNode { node_id });
        }
        let done = self.recovery().filter(|_| known.is_none());
        if done.as_ref().is_some_and(|done| lost.is_subset(&done.lost)) {
            return Err(refused(
                "the loss of these nodes is recovered already; `admin recover status` shows the result",
            ));
        }
        let mut changes = Vec::new();
        let mut recovery = known.unwrap_or_else(|| self.new_recovery(&mut changes));
        if !lost.is_subset(&recovery.lost) {
            // The administrator has not seen yet what the loss of these nodes means.
            (recovery.phase, recovery.create_empty) = (RecoveryPhase::Planned, false);
            recovery.lost.extend(lost);
        }
        changes.extend([
            put(RECOVERY, &recovery),
            self.recovery_hold(recovery.hold_id, Some(ALL_VERSIONS)),
        ]);
        Ok(changes)
    }

    /// The record that follows that of a finished recovery, if there is one.
    fn new_recovery(&self, changes: &mut Vec<Change>) -> Recovery {
        let hold_id = self.next_id.max(1);
        changes.push(put(NEXT_ID, &(hold_id + 1)));
        // Until its rewind, the transactions that the last recovery has torn are in every later version.
        let previous = self.recovery().filter(|done| self.awaits_rewind(done)).map(Box::new);
        if previous.is_none() {
            changes.extend(self.meta_list(SPANS, "").map(|entry| (entry.key, None)));
        }
        Recovery { hold_id, previous, ..Recovery::default() }
    }

    fn recover_after_power_failure(&self, failure: &PowerFailure) -> Vec<Change> {
        // A backup or the change log may have writes that are lost.
        let mut changes = self.interrupt_backup_jobs();
        let (phase, new) = (RecoveryPhase::Applying, self.new_recovery(&mut changes));
        changes.push(put(RECOVERY, &Recovery { phase, is_irreversible: true, ..new }));
        changes.push(put(POWER_FAILURE, failure));
        changes
    }

    fn return_to_previous(&self, known: Recovery) -> Vec<Change> {
        let previous = known.previous.map_or((RECOVERY.to_owned(), None), |it| put(RECOVERY, &it));
        vec![previous, self.recovery_hold(known.hold_id, None)]
    }

    fn awaits_rewind(&self, done: &Recovery) -> bool {
        let hold = self.record::<Hold>(&format!("{HOLDS}{}", done.hold_id));
        hold.is_some_and(|hold| hold.expires > self.timestamps_until)
            && !self.is_rewound_since(done.hold_id)
    }

    /// A source keeps its first record: an interrupted replacement may have applied entries that were never committed.
    fn add_span(&self, span: &RecoveredSpan) -> Option<Change> {
        let range_id = span.source.map_or(0, |(range_id, _)| range_id.get());
        let key = format!("{SPANS}{range_id}/{}", span.start.0.escape_ascii());
        let known = self.record::<RecoveredSpan>(&key);
        known
            .is_none_or(|it| (it.source, &it.end) != (span.source, &span.end))
            .then(|| put(key, span))
    }

    /// Sets the recovery's hold, or releases it.
    fn recovery_hold(&self, hold_id: u64, version: Option<Timestamp>) -> Change {
        let key = format!("{HOLDS}{hold_id}");
        let Some(version) = version else { return (key, None) };
        let expires =
            Timestamp::new(self.timestamps_until.physical_ms() + HOLD_TTL_MAX.as_secs() * 1_000, 0);
        put(key, &Hold { hold_id, version, expires, purpose: "rewind after a recovery".to_owned() })
    }

    fn remove_lost_node(&self, node_id: NodeId) -> Change {
        let state = NodeState::Removed;
        let node = self.node(node_id).cloned().unwrap_or_else(|| NodeRecord {
            node_id,
            store_id: StoreId::default(),
            address: String::new(),
            locality: Locality::default(),
            software_version: String::new(),
            levels: SupportedLevels { min: self.levels.active, max: self.levels.target },
            state,
            tier: rangedb_types::Tier::Hot,
        });
        put(format!("{NODES}{node_id}"), &NodeRecord { state, ..node })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use rangedb_jobs::backup::{Change as JobChange, JobState, StoredEncryptionKey, Task};

    /// A new generation accepts the ids of nodes that it has no record of.
    fn state_with_nodes() -> State {
        State::default().next_generation(1).unwrap()
    }

    fn recover(state: &mut State, node: u64, complete_version: Timestamp) -> Option<Timestamp> {
        let (lost, source) = (BTreeSet::from([NodeId(node)]), Some((RangeId(node), NodeId(1))));
        let (start, end) = (StoredKey(Vec::new()), StoredKey(Vec::new()));
        for change in [
            RecoveryChange::Plan { lost: lost.clone() },
            RecoveryChange::Apply { create_empty: false },
            RecoveryChange::AddSpans(vec![RecoveredSpan { start, end, source, complete_version }]),
            RecoveryChange::Finish { lost, oldest_version: Timestamp::ZERO },
        ] {
            state.apply(&Command::Recover(change));
        }
        rewind_version(&state.recovered_spans())
    }

    fn change_job(state: &mut State, change: JobChange) {
        state.apply(&Command::ChangeBackupJob { change: change.into(), now: Timestamp(100) });
    }

    fn start_rewind(state: &mut State) -> u64 {
        let (task, key) = (
            Task::Rewind { prefix: Vec::new(), to: Timestamp(10) },
            StoredEncryptionKey::default(),
        );
        change_job(state, JobChange::Start { request: 1, task, bytes_per_second: 0, key });
        state.backup_jobs()[0].id
    }

    #[test]
    fn a_second_recovery_keeps_the_moment_of_the_first_until_its_rewind() {
        let mut state = state_with_nodes();
        assert_eq!(recover(&mut state, 2, Timestamp(10)), Some(Timestamp(10)));
        let repeated = RecoveryChange::Plan { lost: [NodeId(2)].into() };
        assert!(state.decide_recovery(&repeated).is_err());
        state.apply(&Command::Recover(RecoveryChange::Plan { lost: [NodeId(3)].into() }));
        state.apply(&Command::Recover(RecoveryChange::Cancel));
        assert_eq!(recover(&mut state, 3, Timestamp(20)), Some(Timestamp(10)));
        let (id, holder, progress) = (start_rewind(&mut state), 1, Default::default());
        change_job(&mut state, JobChange::Claim { id, holder, gateway: String::new() });
        change_job(
            &mut state,
            JobChange::Report { id, holder, sequence: 1, state: JobState::Succeeded, progress },
        );
        assert_eq!(recover(&mut state, 4, Timestamp(30)), Some(Timestamp(30)));
    }

    #[test]
    fn a_recovery_after_a_power_failure_leaves_only_its_report() {
        let mut state = state_with_nodes();
        recover(&mut state, 2, Timestamp(10));
        let before = (state.recovery(), state.recovered_spans());
        let failure = PowerFailure { ranges: 1, ..PowerFailure::default() };
        state.apply(&Command::Recover(RecoveryChange::AfterPowerFailure(failure.clone())));
        let running = state.unfinished_recovery().unwrap();
        assert!(state.decide_recovery(&RecoveryChange::Cancel).is_err());
        let span = RecoveredSpan { source: Some((RangeId(9), NodeId(1))), ..before.1[0].clone() };
        let (lost, oldest_version) = (BTreeSet::new(), Timestamp::ZERO);
        state.apply(&Command::Recover(RecoveryChange::AddSpans(vec![span])));
        state.apply(&Command::Recover(RecoveryChange::Finish { lost, oldest_version }));
        assert_eq!((state.recovery(), state.recovered_spans()), before);
        assert_eq!(state.power_failure(), Some(failure));
        assert!(state.hold(running.hold_id).is_none());
    }

    #[test]
    fn no_rewind_continues_across_a_recovery_of_ranges_or_of_placement() {
        let mut state = state_with_nodes();
        let id = start_rewind(&mut state);
        let next_generation = state.next_generation(2).unwrap();
        recover(&mut state, 2, Timestamp(10));
        for state in [state, next_generation] {
            assert_eq!(state.backup_jobs()[0].state, JobState::Failed);
            assert_eq!(state.backup_key(id), None);
        }
    }
}
