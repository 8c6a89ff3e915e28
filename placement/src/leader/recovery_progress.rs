//! What placement's leader knows about a running recovery, besides its stored record.

use crate::state::{RecoveredSpan, Recovery, RecoveryPhase, State};
use parking_lot::Mutex;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::{NodeId, Timestamp};
use std::collections::BTreeMap;

/// The result of a round.
#[derive(Clone, Debug, Default)]
pub struct RoundResult {
    /// Empty if the plan is complete.
    pub waiting_for: String,
    /// What `apply` would recover.
    pub planned: Vec<RecoveredSpan>,
    /// The greatest safe point of any range.
    pub oldest_version: Timestamp,
}

/// Shared by the rounds, the streams of the nodes, and the calls of administrators.
#[derive(Default)]
pub struct RecoveryProgress {
    /// The last answer of each node, until the round takes it.
    pub(super) surveys: Mutex<BTreeMap<NodeId, wire::NodeSurvey>>,
    /// The last result, and the record for which it was computed.
    pub(super) last: Mutex<Option<(Recovery, RoundResult)>>,
    /// While keys are unavailable because their replicas are rejoining: why no recovery has begun.
    pub(super) rejoining_wait_for: Mutex<Option<String>>,
}

impl RecoveryProgress {
    pub fn add_survey(&self, node_id: NodeId, survey: wire::NodeSurvey) {
        self.surveys.lock().insert(node_id, survey);
    }

    /// What is left to do before applications can use a recovered cluster.
    pub fn unfinished_work(&self, state: &State) -> Option<String> {
        let recovery = state.recovery().filter(|it| !it.lost.is_empty())?;
        if recovery.phase != RecoveryPhase::Done {
            return Some(match &self.result_for(&recovery).waiting_for[..] {
                "" => "the recovery waits for a decision; see `admin recover status`".to_owned(),
                what => format!("the recovery waits for {what}"),
            });
        }
        let job = state.rewind_after(&recovery).filter(|job| job.is_active())?;
        Some(match job.is_running() {
            true => "all keys are being rewound after the recovery".to_owned(),
            false => {
                "the rewind after the recovery has failed; see `admin recover status`".to_owned()
            }
        })
    }

    /// The result of the last round, unless the record has changed since.
    pub fn result_for(&self, recovery: &Recovery) -> RoundResult {
        match &*self.last.lock() {
            Some((known, result)) if known == recovery => result.clone(),
            _ => RoundResult {
                waiting_for: "the reports of the nodes".to_owned(),
                ..RoundResult::default()
            },
        }
    }
}
