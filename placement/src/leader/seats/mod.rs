//! Removes servers, grows the quorum and fills its vacant seats, while this member leads. See docs/internals/placement.md.
//!
//! This module keeps the reports of servers, and executes the steps of `plan`. Every round starts from the stored
//! record and the membership, so a change of leader only costs time.

mod plan;

pub(crate) use plan::{JOIN_ADVICE, Roster, ServerReport};

use super::state::LeaderState;
use crate::consensus::MembershipError;
use crate::oracle::TimestampService;
use crate::state::{Command, NodeRecord, NodeState, Response, Seats, State};
use parking_lot::Mutex;
use plan::{MemberFacts, NodeFacts, SeatStep, VOTERS_MIN};
use rangedb_host::poll_pause;
use rangedb_types::MonotonicTime;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

const ROUND_INTERVAL: Duration = Duration::from_millis(250);
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Servers report once a second. A report counts for this long.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// What the leader knows about seats besides the stored record.
#[derive(Default)]
pub(crate) struct SeatProgress {
    /// By address. Only addresses of nodes are recorded, which bounds their number.
    reports: Mutex<HashMap<String, (ServerReport, MonotonicTime)>>,
    /// Why the steps of the last round have failed.
    pub(crate) refusal: Mutex<Option<String>>,
}

impl LeaderState {
    /// Records that the server at this address can run a member, or with `None` that it cannot.
    pub(crate) fn record_server(&self, address: &str, report: Option<ServerReport>) {
        let is_known = self.consensus.read(|state| state.nodes().any(|it| it.address == address));
        let mut reports = self.seats.reports.lock();
        match report.filter(|_| is_known) {
            Some(report) => reports.insert(address.to_owned(), (report, self.now())),
            None => reports.remove(address),
        };
    }

    pub(crate) fn roster(&self) -> Roster {
        // The record is read first. If the members change afterwards, a command that expects it is still right: their
        // wanted number is stored during every such change.
        let (seats, unused_id) = self.consensus.read(|it| (it.seats(), it.unused_member_id()));
        let (voters, caught_up) = (self.consensus.voters(), self.consensus.caught_up_members());
        let members = self.consensus.members().into_iter().map(|member| MemberFacts {
            is_voter: voters.contains(&member.id),
            has_caught_up: caught_up.contains(&member.id),
            id: member.id,
            address: member.address,
        });
        let members: Vec<_> = members.collect();
        let after_members = members.iter().map(|it| it.id.get().saturating_add(1).into());
        let unused_id = after_members.fold(unused_id, Ord::max);
        let reports = self.seats.reports.lock().clone();
        self.with_state(|state, view, now| {
            let facts = |node: &NodeRecord| {
                let leaves = seats.removals.iter().any(|it| it.node_ids.contains(&node.node_id));
                let count = || view.count_replicas_on(state, node.node_id);
                let report = reports.get(&node.address);
                let report = report.filter(|(_, at)| now.since(*at) < REPORT_LIFETIME);
                NodeFacts {
                    record: node.clone(),
                    is_running: view.may_use_its_address(node.node_id, now),
                    replicas: if leaves { count() } else { 0 },
                    report: report.map(|(report, _)| *report),
                }
            };
            Roster {
                nodes: state.present_nodes().map(facts).collect(),
                seats,
                unused_id,
                members,
                has_all_reports: now.since(self.since) >= REPORT_LIFETIME,
                replication_factor: state.replication_factor(),
                leader_region: state.leader_region(),
            }
        })
    }

    /// The roster, if a seat is vacant, a server is being removed, or placement may have to grow.
    pub(crate) fn roster_in_motion(&self) -> Option<Roster> {
        let Seats { wanted, offers, removals, .. } = self.consensus.read(State::seats);
        let has_free_server =
            || self.seats.reports.lock().values().any(|it| it.0.member_id.is_none());
        let may_grow = self.consensus.voters().len() < VOTERS_MIN && has_free_server();
        (wanted > 0 || !offers.is_empty() || !removals.is_empty() || may_grow)
            .then(|| self.roster())
    }

    /// True while placement gets further voters, or may once it knows the server at this address.
    pub(crate) fn is_growing_with(&self, address: &str) -> bool {
        if self.consensus.voters().len() >= VOTERS_MIN {
            // The number is stored until the new voters are committed.
            return self.consensus.read(State::seats).wanted > 0;
        }
        let roster = self.roster();
        let is_known = |node: &NodeFacts| {
            node.record.address == address && node.is_running && node.report.is_some()
        };
        roster.is_growing() || !roster.nodes.iter().any(is_known)
    }
}

/// Runs for as long as the leadership term.
pub(super) async fn run(leader: &LeaderState, timestamps: &TimestampService) {
    loop {
        let refusal = match run_round(leader, timestamps).await {
            Ok(true) => continue,
            Ok(false) => None,
            Err(error) => Some(error.to_string()),
        };
        let last = std::mem::replace(&mut *leader.seats.refusal.lock(), refusal.clone());
        if let Some(reason) = refusal.filter(|reason| last.as_ref() != Some(reason)) {
            tracing::info!(reason, "a change of placement's members has to wait");
        }
        poll_pause(ROUND_INTERVAL).await;
    }
}

/// True if it has made a step.
async fn run_round(
    leader: &LeaderState,
    timestamps: &TimestampService,
) -> Result<bool, MembershipError> {
    leader.consensus.leave_joint_membership(Instant::now() + STEP_TIMEOUT).await?;
    if leader.consensus.read(State::is_recovering) {
        return Ok(false);
    }
    let Some(roster) = leader.roster_in_motion() else { return Ok(false) };
    let mut result = Ok(false);
    for step in roster.steps() {
        match execute(leader, timestamps, &roster, step.clone()).await {
            Ok(()) => {
                tracing::info!(?step, "made a step with placement's seats");
                return Ok(true);
            }
            Err(error) => result = Err(error),
        }
    }
    result
}

async fn execute(
    leader: &LeaderState,
    timestamps: &TimestampService,
    roster: &Roster,
    step: SeatStep,
) -> Result<(), MembershipError> {
    let (consensus, deadline) = (&leader.consensus, Instant::now() + STEP_TIMEOUT);
    let propose = async |command| match consensus.propose(command, deadline).await? {
        Response::Rejected(rejection) => Err(MembershipError::Refused(rejection.to_string())),
        _ => Ok(()),
    };
    match step {
        SeatStep::Store(seats) => propose(Command::set_seats(roster.seats.clone(), seats)).await,
        SeatStep::AddLearner { id, address } => consensus.add_learner(id, address, deadline).await,
        SeatStep::Promote(ids) => consensus.promote_learners(ids, deadline).await,
        SeatStep::RemoveMember(id) => {
            if id == consensus.id() {
                // If that succeeds, the next leader removes this member, and this call is refused.
                timestamps.hand_over(roster.staying_voters()).await;
            }
            consensus.remove_member(id, deadline).await
        }
        SeatStep::RemoveNode(node_id) => {
            propose(Command::SetNodeState { node_id, state: NodeState::Removed }).await?;
            leader.end_session(node_id);
            Ok(())
        }
    }
}
