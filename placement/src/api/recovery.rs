//! Requests of administrators to recover ranges that have lost their majority. See docs/internals/recovery.md.

use super::Services;
use crate::leader::LeaderState;
use crate::state::{
    Command, RecoveredSpan, Recovery, RecoveryChange, RecoveryPhase, State, rewind_version,
};
use rangedb_jobs::backup::JobState;
use rangedb_planner::Liveness;
use rangedb_proto::v1 as wire;
use rangedb_proto::v1::recover_request::Action;
use rangedb_proto::v1::recovery_status::Phase;
use rangedb_service::advice::KEEP_FOLDER;
use rangedb_types::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::Status;

/// A node may be declared lost after this time without a heartbeat: far longer than a lease and an election.
const SILENCE_MIN: Duration = Duration::from_secs(10);

pub(super) async fn change(
    services: &Services,
    request: &wire::RecoverRequest,
) -> Result<wire::RecoveryStatus, Status> {
    let leader = services.confirmed_leader_state().await?;
    let create_empty = request.create_empty;
    let change = match request.action() {
        Action::Unspecified => return Err(Status::invalid_argument("`action` must be set")),
        Action::Plan => {
            RecoveryChange::Plan { lost: silent_nodes(&leader, &request.lost_node_ids)? }
        }
        Action::Apply if !create_empty && plans_empty_ranges(&leader) => {
            return Err(Status::failed_precondition(
                "no replica of some keys survives; bring one of their nodes back, or give these keys up with --create-empty",
            ));
        }
        Action::Apply => RecoveryChange::Apply { create_empty },
        Action::Cancel => RecoveryChange::Cancel,
    };
    services.propose(Command::Recover(change)).await?;
    let lost = leader.consensus.read(State::unfinished_recovery).unwrap_or_default().lost;
    lost.into_iter().for_each(|node_id| leader.end_session(node_id));
    Ok(status(&leader))
}

fn silent_nodes(leader: &LeaderState, ids: &[u64]) -> Result<BTreeSet<NodeId>, Status> {
    if ids.is_empty() {
        return Err(Status::invalid_argument("name the nodes that are lost"));
    }
    let mut lost = BTreeSet::new();
    for node_id in ids.iter().copied().map(NodeId) {
        let liveness = leader.with_state(|_, view, now| view.liveness(node_id, now, SILENCE_MIN));
        if liveness != Liveness::Down {
            return Err(Status::failed_precondition(format!(
                "node {node_id} has not been silent for {} s; if it is lost for good, make sure that it is stopped, and try again then",
                SILENCE_MIN.as_secs()
            )));
        }
        lost.insert(node_id);
    }
    Ok(lost)
}

fn plans_empty_ranges(leader: &LeaderState) -> bool {
    let recovery = leader.consensus.read(State::unfinished_recovery);
    recovery.is_some_and(|it| {
        leader.recovery.result_for(&it).planned.iter().any(|span| span.source.is_none())
    })
}

/// Refuses the registration of a node that a recovery counts as lost.
pub(super) fn check_not_lost(leader: &LeaderState, node_id: NodeId) -> Result<(), Status> {
    if leader
        .consensus
        .read(State::unfinished_recovery)
        .is_some_and(|it| it.lost.contains(&node_id))
    {
        return Err(Status::failed_precondition(format!(
            "node {node_id} was declared lost; run `rangedb-cli admin recover cancel` if the recovery is not applied yet, and start it again; otherwise start its replacement with a new folder, and {KEEP_FOLDER}"
        )));
    }
    Ok(())
}

pub(super) fn status(leader: &LeaderState) -> wire::RecoveryStatus {
    let (recovery, mut spans) =
        leader.consensus.read(|state| (state.recovery(), state.recovered_spans()));
    let Some(recovery) = recovery else { return wire::RecoveryStatus::default() };
    let result = leader.recovery.result_for(&recovery);
    let (phase, waiting_for, oldest) = match recovery.phase {
        RecoveryPhase::Planned => (Phase::Planned, result.waiting_for, result.oldest_version),
        RecoveryPhase::Applying => (Phase::Applying, result.waiting_for, result.oldest_version),
        RecoveryPhase::Done => {
            // Once the hold has ended, no rewind reaches back that far.
            let kept = leader.consensus.read(|it| it.oldest_kept_version(it.timestamps_until()));
            (Phase::Done, String::new(), recovery.oldest_version.max(kept))
        }
    };
    spans.extend(result.planned);
    spans.sort_by(|one, other| one.start.0.cmp(&other.start.0));
    spans.dedup();
    wire::RecoveryStatus {
        phase: phase.into(),
        lost_node_ids: recovery.lost.iter().map(|id| id.get()).collect(),
        waiting_for,
        rewind_version: rewind_version(&spans).unwrap_or_default().0,
        ranges: spans.into_iter().map(to_wire).collect(),
        oldest_version: oldest.0,
        hold_id: recovery.hold_id,
        ..leader.consensus.read(|state| rewind_status(state, &recovery))
    }
}

/// The fields that say whether a rewind is still to be advised.
fn rewind_status(state: &State, recovery: &Recovery) -> wire::RecoveryStatus {
    let job = state.rewind_after(recovery);
    let failed = job.filter(|job| job.state == JobState::Failed);
    let link_names: Vec<_> = state.unpromoted_links().into_iter().map(|link| link.name).collect();
    wire::RecoveryStatus {
        rewind_job_id: job.map_or(0, |job| job.id),
        is_rewound: job.is_some_and(|job| job.state == JobState::Succeeded),
        rewind_error: failed.map(|job| job.progress.error.clone()).unwrap_or_default(),
        is_all_linked: !link_names.is_empty() && !state.has_keys_to_rewind(),
        link_names,
        ..wire::RecoveryStatus::default()
    }
}

fn to_wire(span: RecoveredSpan) -> wire::RecoveredRange {
    let (range_id, node_id) = span.source.map_or((0, 0), |(range, node)| (range.get(), node.get()));
    wire::RecoveredRange {
        start: span.start.0.into(),
        end: span.end.0.into(),
        range_id,
        node_id,
        complete_version: span.complete_version.0,
    }
}
