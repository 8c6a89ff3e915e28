//! The state that the tasks of one running member share.

use super::error::{Failure, LeadershipError};
use super::identity::Identity;
use super::leadership::{Leadership, Term};
use super::network::Network;
use super::newest_vote::NewestVote;
use super::state_machine::SharedState;
use super::store::{Store, StoreError};
use super::tuning::Tuning;
use super::types::{EffectiveMembership, Raft, StoredMembership, Vote};
use crate::state::StoreId;
use openraft::ServerState;
use openraft::error::Fatal;
use parking_lot::Mutex;
use rangedb_proto::internal::v1::ProbeResponse;
use rangedb_types::PlacementId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// How long a stopping member waits for openraft's answers. Without a quorum, proposals get none.
const CALLS_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// When this member last had contact with a leader, or with a candidate that may become one.
#[derive(Clone, Copy, Default)]
struct LeaderContact {
    /// When a message of a leader was accepted.
    message_at: Option<Instant>,
    /// When a candidate received this member's vote.
    vote_at: Option<Instant>,
}

pub(super) struct Core {
    pub(super) own: Arc<Identity>,
    pub(super) raft: Raft,
    pub(super) shared: SharedState,
    pub(super) network: Network,
    pub(super) tuning: Tuning,
    pub(super) newest_vote: NewestVote,
    /// A handover is in it while it runs, and proposals wait until it is empty: a candidate needs the whole log.
    pub(super) handovers: TaskTracker,
    /// Not empty while this member runs an election that waits for slow disks.
    pub(super) slow_elections: TaskTracker,
    /// The calls that wait for openraft. Closed once shutdown has begun.
    calls: TaskTracker,
    started: Instant,
    leader_contact: Mutex<LeaderContact>,
    /// `None` after shutdown began, so that the database can be closed.
    store: Mutex<Option<Store>>,
    failure: watch::Sender<Option<Failure>>,
}

impl Core {
    pub(super) fn new(
        own: Arc<Identity>,
        raft: Raft,
        shared: SharedState,
        network: Network,
        tuning: Tuning,
        store: Store,
        newest_vote: NewestVote,
    ) -> Self {
        let handovers = TaskTracker::new();
        handovers.close();
        Self {
            handovers,
            own,
            raft,
            shared,
            network,
            tuning,
            newest_vote,
            slow_elections: TaskTracker::new(),
            calls: TaskTracker::new(),
            started: Instant::now(),
            leader_contact: Mutex::default(),
            store: Mutex::new(Some(store)),
            failure: watch::channel(None).0,
        }
    }

    pub(super) fn store(&self) -> Result<Store, StoreError> {
        self.store.lock().clone().ok_or(StoreError::Closed)
    }

    pub(super) fn take_store(&self) -> Option<Store> {
        self.store.lock().take()
    }

    /// Admits a call to openraft, which runs for as long as the token lives. openraft logs an error for each call that
    /// meets its shutdown.
    pub(super) fn begin_call(&self) -> Result<TaskTrackerToken, Fatal<PlacementId>> {
        // The token comes first, so that `drain_calls` either waits for this call or has already closed.
        let token = self.calls.token();
        if self.calls.is_closed() { Err(Fatal::Stopped) } else { Ok(token) }
    }

    /// Refuses new calls to openraft, and waits for those in progress.
    pub(super) async fn drain_calls(&self) {
        self.calls.close();
        if tokio::time::timeout(CALLS_DRAIN_TIMEOUT, self.calls.wait()).await.is_err() {
            tracing::info!(calls = self.calls.len(), "stopping although calls wait for a quorum");
        }
    }

    /// The vote and the membership, which openraft reads in order with its other work. Unlike its `with_raft_state`,
    /// this logs no error if the caller is cancelled.
    pub(super) async fn vote_and_membership(
        &self,
    ) -> Result<(Vote, Arc<EffectiveMembership>), Fatal<PlacementId>> {
        let (reply, answer) = oneshot::channel();
        self.raft.external_request(move |state| {
            let membership = Arc::clone(state.membership_state.effective());
            // The caller may have timed out or stopped; the send error is ignored.
            let _cancelled = reply.send((*state.vote_ref(), membership));
        });
        answer.await.map_err(|_| Fatal::Stopped)
    }

    /// The vote by which this member leads, and the membership.
    pub(super) async fn leading_vote_and_membership(
        &self,
    ) -> Result<(Vote, Arc<EffectiveMembership>), LeadershipError> {
        let (vote, membership) =
            self.vote_and_membership().await.map_err(|_| LeadershipError::Stopped)?;
        if !vote.committed || vote.leader_id.voted_for() != Some(self.own.id) {
            return Err(LeadershipError::NotLeader);
        }
        Ok((vote, membership))
    }

    /// Waits until the first entry under this leader's vote is applied, and so everything of earlier terms.
    pub(super) async fn wait_for_first_entry(&self, vote: Vote) -> Result<(), LeadershipError> {
        let mut metrics = self.raft.metrics();
        let ended = metrics.wait_for(|now| {
            now.vote > vote || now.last_applied.is_some_and(|it| it.leader_id == vote.leader_id)
        });
        let is_deposed = ended.await.map_err(|_| LeadershipError::Stopped)?.vote > vote;
        if is_deposed { Err(LeadershipError::NotLeader) } else { Ok(()) }
    }

    /// Records that the member must stop. Only the first reason is kept.
    pub(super) fn fail(&self, failure: Failure) {
        self.failure.send_if_modified(|kept| {
            let first = kept.is_none();
            if first {
                tracing::error!(reason = %failure, "this placement member must stop");
                *kept = Some(failure);
            }
            first
        });
    }

    pub(super) fn failures(&self) -> watch::Receiver<Option<Failure>> {
        self.failure.subscribe()
    }

    /// The quorum's membership, as far as this member knows it.
    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.server_metrics().borrow().membership_config)
    }

    pub(super) fn voters(&self) -> BTreeSet<PlacementId> {
        self.membership().voter_ids().collect()
    }

    /// The store id of a member, according to the quorum's membership.
    pub(super) fn store_of(&self, id: PlacementId) -> Option<StoreId> {
        self.membership().membership().get_node(&id).map(|member| member.store_id)
    }

    /// True if the probe was answered by the member that the quorum knows under this id. A new member may not have
    /// joined the cluster yet.
    pub(super) fn is_member(&self, id: PlacementId, answer: &ProbeResponse) -> bool {
        let known = self.store_of(id).map(|store_id| store_id.to_string());
        let ours = answer.cluster_id.is_empty() || answer.cluster_id == self.own.cluster_text();
        ours && PlacementId(answer.id) == id && known.as_deref() == Some(&answer.store_id)
    }

    /// The address of a member, if it is known.
    pub(super) fn address_of(&self, id: PlacementId) -> Option<String> {
        if let Some(address) = self.own.peers.get(&id) {
            return Some(address.clone());
        }
        self.membership().membership().get_node(&id).map(|member| member.address.clone())
    }

    /// True once the quorum is formed and this member has its membership.
    pub(super) fn is_formed(&self) -> bool {
        self.membership().nodes().next().is_some()
    }

    pub(super) fn leadership(&self) -> Leadership {
        let (leader_id, is_leader, term) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow();
            let is_leader = metrics.state == ServerState::Leader;
            (metrics.current_leader, is_leader, metrics.vote.leader_id.term)
        };
        let leader_address = leader_id.and_then(|id| self.address_of(id));
        Leadership { leader_id, leader_address, is_leader, term: Term(term) }
    }

    pub(super) fn record_leader_message(&self) {
        self.leader_contact.lock().message_at = Some(Instant::now());
    }

    pub(super) fn record_granted_vote(&self) {
        self.leader_contact.lock().vote_at = Some(Instant::now());
    }

    /// True if a message of a leader arrived within its lease. A leader returns true only while a quorum answers it, so
    /// that a leader without a quorum does not delay an election.
    pub(super) fn has_live_leader(&self) -> bool {
        let metrics = self.raft.metrics();
        let (is_leader, since_quorum) = {
            let metrics = metrics.borrow();
            (metrics.state == ServerState::Leader, metrics.millis_since_quorum_ack)
        };
        if is_leader {
            let limit = self.tuning.election_timeout_max + self.disk_delay();
            return !self.network.watchdog.is_stalled()
                && since_quorum.is_some_and(|ms| Duration::from_millis(ms) < limit);
        }
        let message_at = self.leader_contact.lock().message_at;
        message_at.is_some_and(|message_at| message_at.elapsed() < self.tuning.election_timeout_max)
    }

    /// True while this member's election waits for slow disks, so that other members must not begin another one.
    pub(super) fn is_in_slow_election(&self) -> bool {
        !self.slow_elections.is_empty() && !self.network.watchdog.is_stalled()
    }

    /// The time of the last contact with a leader, or with a candidate that may become one.
    pub(super) fn no_leader_since(&self) -> Instant {
        let leader_contact = *self.leader_contact.lock();
        self.started
            .max(leader_contact.message_at.unwrap_or(self.started))
            .max(leader_contact.vote_at.unwrap_or(self.started))
    }
}
