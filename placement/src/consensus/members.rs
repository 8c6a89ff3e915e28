//! The members of the quorum, and changes of the membership.

use super::callers::members_with;
use super::error::{MembershipError, ProposeError};
use super::handle::Consensus;
use super::tuning::MEMBERS_MAX;
use super::types::Member;
use crate::state::State;
use openraft::error::{ChangeMembershipError, ClientWriteError};
use openraft::{ChangeMembers, ServerState};
use rangedb_host::detached;
use rangedb_service::grpc;
use rangedb_types::{PlacementId, SupportedLevels};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A learner that lacks more log entries than this has not caught up.
const LAG_ENTRIES_MAX: u64 = 64;
const CHANGE_UNDER_WAY: &str = "another change of the members is under way";

/// The role of a member, as shown to administrators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum MemberRole {
    Leader,
    Follower,
    /// Receives the log, and has no vote yet.
    Learner,
    /// Has not answered the leader for a few seconds.
    Down,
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

impl Consensus {
    /// The members as far as this one knows them, ordered by id.
    pub fn members(&self) -> Vec<QuorumMember> {
        let metrics = self.core.raft.server_metrics();
        let metrics = metrics.borrow();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<PlacementId> = membership.voter_ids().collect();
        let (now, is_leader) = (Instant::now(), metrics.state == ServerState::Leader);
        let others = |id: &PlacementId| is_leader && *id != self.core.own.id;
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
                lag_entries: self.lag(*id).filter(|_| others(id)),
            })
            .collect()
    }

    /// How many log entries a member lacks; `None` unless this member leads.
    fn lag(&self, id: PlacementId) -> Option<u64> {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow();
        let has = metrics.replication.as_ref()?.get(&id)?.map_or(0, |matched| matched.index);
        Some(metrics.last_log_index.unwrap_or_default().saturating_sub(has))
    }

    /// Adds a member. It must have been started with an empty folder, and with this cluster's members in its peers
    /// list. It first receives the log as a learner, and then becomes a voter. The call can be repeated after a
    /// failure, and then continues.
    pub async fn add_member(
        &self,
        id: PlacementId,
        address: String,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        self.add_learner(id, address, deadline).await?;
        let mut metrics = self.core.raft.metrics();
        let caught_up = async {
            while !self.caught_up_members().contains(&id) && self.core.leadership().is_leader {
                metrics.changed().await.map_err(|_| ProposeError::Stopped)?;
            }
            Ok(())
        };
        let caught_up = tokio::time::timeout_at(deadline, caught_up).await;
        caught_up.unwrap_or(Err(ProposeError::OutcomeUnknown))?;
        self.promote_learners(BTreeSet::from([id]), deadline).await
    }

    /// Begins to send the log to a new member, unless it is a member already.
    pub(crate) async fn add_learner(
        &self,
        id: PlacementId,
        address: String,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        let _one_at_a_time = self.lock_membership(deadline).await?;
        let voters = self.voters();
        let store_id = self.check_new_member(id, &address).await?;
        if voters.contains(&id) {
            return Ok(());
        }
        // One more than the limit, while a seat is handed over.
        let is_handover = self.read(State::seats).offers.iter().any(|it| it.member_id == id);
        if voters.len() >= MEMBERS_MAX && !is_handover {
            return Err(refused(format!("a quorum has at most {MEMBERS_MAX} members")));
        }
        // A sole member may have moved, and the new one finds it by the membership.
        let own = &self.core.own;
        if let [(_, stored)] = &self.stored_addresses()[..]
            && let Some(address) = own.peers.get(&own.id).filter(|it| *it != stored)
        {
            let moved = Member { address: address.clone(), store_id: own.store_id };
            self.change(ChangeMembers::SetNodes(BTreeMap::from([(own.id, moved)])), deadline)
                .await?;
        }
        let learner = Member { address, store_id };
        self.change(ChangeMembers::AddNodes(BTreeMap::from([(id, learner)])), deadline).await
    }

    /// Gives learners a vote, in one change.
    pub(crate) async fn promote_learners(
        &self,
        ids: BTreeSet<PlacementId>,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        let _one_at_a_time = self.lock_membership(deadline).await?;
        if ids.is_subset(&self.voters()) {
            return Ok(());
        }
        self.check_majority(&self.voters() | &ids).await?;
        self.change(ChangeMembers::AddVoterIds(ids), deadline).await
    }

    /// Completes a change of the voters whose leader has failed between its two entries.
    pub(crate) async fn leave_joint_membership(
        &self,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        let Ok(_one_at_a_time) = self.membership_change.try_lock() else { return Ok(()) };
        let stored = self.core.membership();
        let [_, goal] = &stored.membership().get_joint_config()[..] else { return Ok(()) };
        if self.core.raft.metrics().borrow().last_applied < *stored.log_id() {
            return Ok(());
        }
        self.change(ChangeMembers::ReplaceAllVoters(goal.clone()), deadline).await
    }

    /// The members that have nearly the whole log, with the present membership. Empty unless this member leads.
    pub(crate) fn caught_up_members(&self) -> BTreeSet<PlacementId> {
        let metrics = self.core.raft.metrics();
        let metrics = metrics.borrow();
        let recent = metrics.last_log_index.unwrap_or_default().saturating_sub(LAG_ENTRIES_MAX);
        let needed = metrics.membership_config.log_id().map_or(recent, |it| it.index.max(recent));
        let mut caught_up = BTreeSet::new();
        for (id, matched) in metrics.replication.iter().flatten() {
            if matched.is_some_and(|it| it.index >= needed) {
                caught_up.insert(*id);
            }
        }
        caught_up
    }

    /// Those of the members that answer now, with the data folder that the quorum knows. This one counts as answering.
    pub(crate) async fn responding_members(
        &self,
        mut ids: BTreeSet<PlacementId>,
    ) -> BTreeSet<PlacementId> {
        let answers = self.core.probe_members(&ids, PROBE_TIMEOUT).await;
        ids.retain(|id| *id == self.id() || answers.iter().any(|(from, _)| from == id));
        ids
    }

    /// Those of the other members that answer now, and are in this region.
    pub(crate) async fn members_in(
        &self,
        region: &str,
        ids: BTreeSet<PlacementId>,
    ) -> BTreeSet<PlacementId> {
        let answers = self.core.probe_members(&ids, PROBE_TIMEOUT).await;
        members_with(&answers, &|answer| answer.region == region)
    }

    /// Refuses voters of which no majority runs: the change could be neither completed nor undone.
    async fn check_majority(&self, voters: BTreeSet<PlacementId>) -> Result<(), MembershipError> {
        let responding = self.responding_members(voters.clone()).await;
        if 2 * responding.len() > voters.len() {
            return Ok(());
        }
        let silent = voters
            .difference(&responding)
            .map(|id| format!("member {id} at {}", self.core.address_of(*id).unwrap_or_default()));
        Err(refused(format!(
            "placement would have no running majority afterwards; first start or remove what does not respond: {}",
            silent.collect::<Vec<_>>().join(", ")
        )))
    }

    async fn change(
        &self,
        change: ChangeMembers<PlacementId, Member>,
        deadline: Instant,
    ) -> Result<(), MembershipError> {
        // The task outlives a cancelled caller, which would leave openraft in a joint membership.
        let (raft, call) = (self.core.raft.clone(), self.core.begin_call());
        let call = call.map_err(|_| ProposeError::Stopped)?;
        let changing = detached(async move {
            let _call = call;
            tokio::time::timeout_at(deadline, raft.change_membership(change, false)).await
        });
        let changed = changing.await.map_err(|_| ProposeError::Stopped)?;
        let Err(error) = changed.map_err(|_| ProposeError::OutcomeUnknown)? else { return Ok(()) };
        Err(match error.into_api_error() {
            None => ProposeError::Stopped.into(),
            Some(ClientWriteError::ForwardToLeader(_)) => ProposeError::NotLeader.into(),
            Some(ClientWriteError::ChangeMembershipError(error)) => refused(match error {
                ChangeMembershipError::InProgress(_) => CHANGE_UNDER_WAY.to_owned(),
                other => other.to_string(),
            }),
        })
    }

    /// Removes a member, unless the others lack a running majority. If the leader removes itself, they elect a new one.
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
            let removed = BTreeSet::from([id]);
            self.check_majority(&voters - &removed).await?;
            return self.change(ChangeMembers::RemoveVoters(removed), deadline).await;
        }
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([id])), deadline).await
    }

    pub(crate) fn voters(&self) -> BTreeSet<PlacementId> {
        self.core.voters()
    }

    async fn lock_membership(
        &self,
        deadline: Instant,
    ) -> Result<tokio::sync::MutexGuard<'_, ()>, MembershipError> {
        let guard = tokio::time::timeout_at(deadline, self.membership_change.lock())
            .await
            .map_err(|_| refused(CHANGE_UNDER_WAY.to_owned()))?;
        if !self.core.leadership().is_leader {
            return Err(ProposeError::NotLeader.into());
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
            return Err(MembershipError::Silent(format!(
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
                "the member at {address} belongs to another cluster; correct the address, or start the new member with another data folder and keep the present one"
            )));
        }
        let supported: SupportedLevels = answer.levels.unwrap_or_default().into();
        self.read(|state| state.check_process_levels(supported))
            .map_err(|error| refused(format!("the member at {address} cannot join: {error}")))?;
        Ok(store_id)
    }
}

const fn refused(text: String) -> MembershipError {
    MembershipError::Refused(text)
}
