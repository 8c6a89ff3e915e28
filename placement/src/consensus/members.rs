//! The members of the quorum, and changes of the membership.

use super::error::{MembershipError, ProposeError};
use super::handle::Consensus;
use super::tuning::MEMBERS_MAX;
use super::types::{Member, TypeConfig};
use crate::state::State;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::{ChangeMembers, ServerState};
use rangedb_service::grpc;
use rangedb_types::{FeatureLevel, PlacementId, SupportedLevels};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The role of a member, as shown to administrators.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    Leader,
    Follower,
    /// Receives the log, and has no vote yet.
    Learner,
    /// Has not answered the leader for a few seconds.
    Down,
}

impl MemberRole {
    /// The name in the public interface.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::Down => "down",
        }
    }
}

/// A member of the quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumMember {
    pub id: PlacementId,
    pub address: String,
    pub role: MemberRole,
    /// How long ago the member last answered; `None` if it never did, or if this member does not lead.
    pub last_contact: Option<Duration>,
    /// How many log entries the member lacks; `None` if that is unknown, or if this member does not lead.
    pub lag_entries: Option<u64>,
}

type MembershipWriteResult = Result<
    ClientWriteResponse<TypeConfig>,
    RaftError<PlacementId, ClientWriteError<PlacementId, Member>>,
>;

impl Consensus {
    /// The members as far as this one knows them, ordered by id.
    #[must_use]
    pub fn members(&self) -> Vec<QuorumMember> {
        let metrics = self.core.raft.server_metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<PlacementId> = membership.voter_ids().collect();
        let (now, is_leader) = (Instant::now().into_std(), metrics.state == ServerState::Leader);
        let others = |id: &PlacementId| is_leader && *id != self.core.own.id;
        let lags = self.lags();
        let role = |id: PlacementId| {
            let leads = metrics.current_leader == Some(id)
                || (id == self.core.own.id && metrics.state == ServerState::Leader);
            match (leads, voters.contains(&id)) {
                (true, _) => MemberRole::Leader,
                _ if is_leader && self.core.network.contacts.of(id, now).1 => MemberRole::Down,
                (false, true) => MemberRole::Follower,
                (false, false) => MemberRole::Learner,
            }
        };
        membership
            .nodes()
            .map(|(id, member)| QuorumMember {
                id: *id,
                address: self.core.own.peers.get(id).unwrap_or(&member.address).clone(),
                role: role(*id),
                last_contact: others(id)
                    .then(|| self.core.network.contacts.of(*id, now).0)
                    .flatten(),
                lag_entries: lags.get(id).copied().filter(|_| others(id)),
            })
            .collect()
    }

    /// How many log entries each member lacks; empty unless this member leads.
    fn lags(&self) -> BTreeMap<PlacementId, u64> {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow();
        let last = metrics.last_log_index.unwrap_or_default();
        let replication = metrics.replication.iter().flatten();
        let lag = replication.map(|(id, matched)| {
            let has = matched.map_or(0, |matched| matched.index);
            (*id, last.saturating_sub(has))
        });
        lag.collect()
    }

    /// Adds a member. It must have been started with an empty folder, and with this cluster's members in its peers
    /// list. It first receives the log as a learner, and then becomes a voter. The call can be repeated after a
    /// failure, and then continues.
    ///
    /// # Errors
    /// `Refused` with the reason, or the error of the proposal.
    pub async fn add_member(
        &self,
        id: PlacementId,
        address: String,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        let _one_at_a_time = self.lock_membership(deadline).await?;
        let voters: BTreeSet<PlacementId> = self.voters();
        let store_id = self.check_new_member(id, &address).await?;
        if voters.contains(&id) {
            return Ok(());
        }
        if voters.len() >= MEMBERS_MAX {
            return Err(refused(format!("a quorum has at most {MEMBERS_MAX} members")));
        }
        let learner = Member { address, store_id };
        self.await_change(deadline, self.core.raft.add_learner(id, learner, true)).await?;
        let change = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.await_change(deadline, self.core.raft.change_membership(change, false)).await
    }

    /// Removes a member. If the leader removes itself, the others elect a new one.
    ///
    /// # Errors
    /// `Refused` with the reason, or the error of the proposal.
    pub async fn remove_member(
        &self,
        id: PlacementId,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        let _one_at_a_time = self.lock_membership(deadline).await?;
        if !self.members().iter().any(|member| member.id == id) {
            return Err(refused(format!("placement has no member {id}")));
        }
        let voters = self.voters();
        if voters.contains(&id) {
            if voters.len() == 1 {
                return Err(refused(format!("placement member {id} is the last voter")));
            }
            let change = ChangeMembers::RemoveVoters(BTreeSet::from([id]));
            return self
                .await_change(deadline, self.core.raft.change_membership(change, false))
                .await;
        }
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([id]));
        self.await_change(deadline, self.core.raft.change_membership(change, false)).await
    }

    fn voters(&self) -> BTreeSet<PlacementId> {
        let metrics = self.core.raft.server_metrics();
        let metrics = metrics.borrow();
        metrics.membership_config.membership().voter_ids().collect()
    }

    async fn lock_membership(
        &self,
        deadline: Instant,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, MembershipError> {
        let guard = tokio::time::timeout_at(deadline, self.membership_change.lock())
            .await
            .map_err(|_| refused("another change of the members is under way".to_owned()))?;
        let leadership = self.core.leadership();
        if !leadership.is_leader {
            return Err(ProposeError::NotLeader { address: leadership.leader_address }.into());
        }
        Ok(guard)
    }

    /// Checks whether the process at this address can join under this id. Returns its store id.
    async fn check_new_member(
        &self,
        id: PlacementId,
        address: &str,
    ) -> Result<crate::state::StoreId, MembershipError> {
        grpc::endpoint(address).map_err(|error| refused(error.to_string()))?;
        let Some(answer) = self.core.network.probe(address, PROBE_TIMEOUT).await else {
            return Err(refused(format!(
                "nothing answers at {address}; start the new member first, with --id {id} and with this cluster's members and itself in --peers"
            )));
        };
        if answer.id != id.get() {
            return Err(refused(format!(
                "placement member {} answers at {address}, not {id}",
                answer.id
            )));
        }
        let store_id = answer
            .store_id
            .parse()
            .map_err(|_| refused(format!("the process at {address} has no store id")))?;
        if self.core.store_of(id).is_some_and(|known| known != store_id) {
            return Err(refused(format!(
                "placement member {id} is known with another data folder; remove it first, and add the new one under a new id"
            )));
        }
        if !answer.cluster_id.is_empty() && answer.cluster_id != self.core.own.cluster_text() {
            return Err(refused(format!(
                "the member at {address} belongs to another cluster; give it an empty data folder"
            )));
        }
        let supported: SupportedLevels = answer.levels.unwrap_or_default().into();
        if supported.min == FeatureLevel::SECOND && self.read(State::levels).active < supported.min
        {
            return Err(refused(format!(
                "the engine or the encryption of the member at {address} needs feature level 2; run `rangedb-cli admin upgrade finalise` first"
            )));
        }
        self.read(|state| state.check_process_levels(supported))
            .map_err(|error| refused(format!("the member at {address} cannot join: {error}")))?;
        let checked =
            self.supported().check_peer(&format!("the member at {address}"), supported.max);
        checked.map_err(|skipped| refused(skipped.to_string()))?;
        Ok(store_id)
    }

    async fn await_change(
        &self,
        deadline: Instant,
        change: impl Future<Output = MembershipWriteResult>,
    ) -> Result<(), MembershipError> {
        let _call = self.core.begin_call().map_err(|_| ProposeError::Stopped)?;
        match tokio::time::timeout_at(deadline, change).await {
            Err(_) => Err(ProposeError::OutcomeUnknown.into()),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(ProposeError::NotLeader { address: self.core.leader_address() }.into())
            }
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error)))) => {
                Err(refused(match error {
                    ChangeMembershipError::InProgress(_) => {
                        "another change of the members is under way".to_owned()
                    }
                    other => other.to_string(),
                }))
            }
            Ok(Err(RaftError::Fatal(_))) => Err(ProposeError::Stopped.into()),
        }
    }
}

const fn refused(text: String) -> MembershipError {
    MembershipError::Refused(text)
}
