//! Checks changes of a range's replicas and translates them into configuration changes of Raft. Pure.
//!
//! Every change of voters uses an explicit joint configuration ("Consensus: Bridging Theory and Practice", Ongaro 2014,
//! §4.3). Learners are added and removed by simple changes.

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};
use rangedb_types::{RangeDescriptor, Replica, ReplicaId, ReplicaRole};

/// The kind of change of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaChangeKind {
    AddLearner,
    Promote,
    Demote,
    Remove,
}

/// Why a change of replicas is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("the change names no replica")]
    Empty,
    #[error("the joint configuration must be left first")]
    Joint,
    #[error("there is no joint configuration to leave")]
    NotJoint,
    #[error("replica {0} has the wrong role for this change")]
    WrongRole(u64),
    #[error("node {0} has a replica of this range already")]
    NodeTaken(u64),
    #[error("replica {0} would take part in two changes")]
    Twice(u64),
    #[error("a learner is added or removed by itself, not with other changes")]
    Mixed,
    #[error("the range would have no voter")]
    NoVoter,
}

/// A change of replicas that can be proposed.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaChange {
    pub conf_change: ConfChangeV2,
    /// The range's replicas after the change.
    pub replicas: Vec<Replica>,
}

/// Checks the requested changes, and computes Raft's configuration change and the resulting replicas.
pub fn change_replicas(
    range: &RangeDescriptor,
    changes: &[(ReplicaChangeKind, Replica)],
) -> Result<ReplicaChange, MembershipError> {
    let [(kind, replica), rest @ ..] = changes else {
        return Err(MembershipError::Empty);
    };
    if range.is_joint() {
        return Err(MembershipError::Joint);
    }
    match kind {
        ReplicaChangeKind::AddLearner | ReplicaChangeKind::Remove if !rest.is_empty() => {
            Err(MembershipError::Mixed)
        }
        ReplicaChangeKind::AddLearner => add_learner(range, *replica),
        ReplicaChangeKind::Remove => remove_learner(range, *replica),
        ReplicaChangeKind::Promote | ReplicaChangeKind::Demote => enter_joint(range, changes),
    }
}

/// Computes the change that leaves a joint configuration.
pub fn leave_joint(range: &RangeDescriptor) -> Result<ReplicaChange, MembershipError> {
    if !range.is_joint() {
        return Err(MembershipError::NotJoint);
    }
    let replicas = range.replicas.iter().map(|replica| Replica {
        role: match replica.role {
            ReplicaRole::IncomingVoter => ReplicaRole::Voter,
            ReplicaRole::DemotingVoter => ReplicaRole::Learner,
            role => role,
        },
        ..*replica
    });
    // In Raft, an empty change leaves the joint configuration.
    Ok(ReplicaChange { conf_change: ConfChangeV2::default(), replicas: replicas.collect() })
}

/// True if [`change_replicas`] or [`leave_joint`] allows this configuration change, and it results in `replicas`.
pub(crate) fn is_valid_change(
    range: &RangeDescriptor,
    change: &ConfChangeV2,
    replicas: &[Replica],
) -> bool {
    let requested = |step: &ConfChangeSingle| {
        let id = ReplicaId(step.node_id);
        let kind = match step.get_change_type() {
            ConfChangeType::AddNode => ReplicaChangeKind::Promote,
            ConfChangeType::RemoveNode => ReplicaChangeKind::Remove,
            ConfChangeType::AddLearnerNode if range.replica(id).is_some() => {
                ReplicaChangeKind::Demote
            }
            ConfChangeType::AddLearnerNode => ReplicaChangeKind::AddLearner,
        };
        Some((kind, *range.replicas.iter().chain(replicas).find(|it| it.replica_id == id)?))
    };
    let changes: Option<Vec<_>> = change.get_changes().iter().map(requested).collect();
    let Some(changes) = changes else { return false };
    let expected =
        if changes.is_empty() { leave_joint(range) } else { change_replicas(range, &changes) };
    expected.is_ok_and(|it| {
        it.replicas == replicas && it.conf_change.get_transition() == change.get_transition()
    })
}

/// The Raft configuration for a list of replicas.
pub fn conf_state(replicas: &[Replica]) -> ConfState {
    let ids = |roles: &[ReplicaRole]| -> Vec<u64> {
        let of_role = replicas.iter().filter(|replica| roles.contains(&replica.role));
        of_role.map(|replica| replica.replica_id.get()).collect()
    };
    let joint = replicas.iter().any(|replica| {
        matches!(replica.role, ReplicaRole::IncomingVoter | ReplicaRole::DemotingVoter)
    });
    let mut state = ConfState::default();
    state.set_voters(ids(&[ReplicaRole::Voter, ReplicaRole::IncomingVoter]));
    state.set_learners(ids(&[ReplicaRole::Learner]));
    if joint {
        state.set_voters_outgoing(ids(&[ReplicaRole::Voter, ReplicaRole::DemotingVoter]));
        state.set_learners_next(ids(&[ReplicaRole::DemotingVoter]));
    }
    state
}

fn add_learner(
    range: &RangeDescriptor,
    replica: Replica,
) -> Result<ReplicaChange, MembershipError> {
    if range.replica_on(replica.node_id).is_some() {
        return Err(MembershipError::NodeTaken(replica.node_id.get()));
    }
    if range.replica(replica.replica_id).is_some() {
        return Err(MembershipError::Twice(replica.replica_id.get()));
    }
    let mut replicas = range.replicas.clone();
    replicas.push(Replica { role: ReplicaRole::Learner, ..replica });
    let step = single(ConfChangeType::AddLearnerNode, &replica);
    Ok(ReplicaChange { conf_change: steps(vec![step], ConfChangeTransition::Auto), replicas })
}

fn remove_learner(
    range: &RangeDescriptor,
    replica: Replica,
) -> Result<ReplicaChange, MembershipError> {
    role_must_be(range, &replica, ReplicaRole::Learner)?;
    let mut replicas = range.replicas.clone();
    replicas.retain(|other| other.replica_id != replica.replica_id);
    let step = single(ConfChangeType::RemoveNode, &replica);
    Ok(ReplicaChange { conf_change: steps(vec![step], ConfChangeTransition::Auto), replicas })
}

fn enter_joint(
    range: &RangeDescriptor,
    changes: &[(ReplicaChangeKind, Replica)],
) -> Result<ReplicaChange, MembershipError> {
    let mut replicas = range.replicas.clone();
    let mut list = Vec::with_capacity(changes.len());
    for (kind, replica) in changes {
        let (from, to, step) = match kind {
            ReplicaChangeKind::Promote => {
                (ReplicaRole::Learner, ReplicaRole::IncomingVoter, ConfChangeType::AddNode)
            }
            ReplicaChangeKind::Demote => {
                (ReplicaRole::Voter, ReplicaRole::DemotingVoter, ConfChangeType::AddLearnerNode)
            }
            ReplicaChangeKind::AddLearner | ReplicaChangeKind::Remove => {
                return Err(MembershipError::Mixed);
            }
        };
        role_must_be(range, replica, from)?;
        if list.iter().any(|step: &ConfChangeSingle| step.node_id == replica.replica_id.get()) {
            return Err(MembershipError::Twice(replica.replica_id.get()));
        }
        list.push(single(step, replica));
        for other in &mut replicas {
            if other.replica_id == replica.replica_id {
                other.role = to;
            }
        }
    }
    let is_voter =
        |replica: &Replica| matches!(replica.role, ReplicaRole::Voter | ReplicaRole::IncomingVoter);
    if !replicas.iter().any(is_voter) {
        return Err(MembershipError::NoVoter);
    }
    Ok(ReplicaChange { conf_change: steps(list, ConfChangeTransition::Explicit), replicas })
}

fn role_must_be(
    range: &RangeDescriptor,
    replica: &Replica,
    role: ReplicaRole,
) -> Result<(), MembershipError> {
    match range.replica(replica.replica_id) {
        Some(member) if member.role == role => Ok(()),
        _ => Err(MembershipError::WrongRole(replica.replica_id.get())),
    }
}

fn single(change_type: ConfChangeType, replica: &Replica) -> ConfChangeSingle {
    ConfChangeSingle { change_type, node_id: replica.replica_id.get(), ..Default::default() }
}

fn steps(changes: Vec<ConfChangeSingle>, transition: ConfChangeTransition) -> ConfChangeV2 {
    ConfChangeV2 { transition, changes: changes.into(), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_types::{Epoch, NodeId, RangeId, ReplicaId, Span};

    fn replica(id: u64, role: ReplicaRole) -> Replica {
        Replica { replica_id: ReplicaId(id), node_id: NodeId(id), role }
    }

    fn range(replicas: Vec<Replica>) -> RangeDescriptor {
        RangeDescriptor {
            range_id: RangeId(1),
            span: Span::all(),
            epoch: Epoch { version: 1, conf_version: 1 },
            replicas,
        }
    }

    #[test]
    fn one_voter_grows_to_three_through_a_joint_configuration() {
        let mut range = range(vec![replica(1, ReplicaRole::Voter)]);
        for id in [2, 3] {
            let add = (ReplicaChangeKind::AddLearner, replica(id, ReplicaRole::Voter));
            range.replicas = change_replicas(&range, &[add]).unwrap().replicas;
        }
        let promote =
            [2, 3].map(|id| (ReplicaChangeKind::Promote, replica(id, ReplicaRole::Learner)));
        let change = change_replicas(&range, &promote).unwrap();
        assert_eq!(change.conf_change.get_transition(), ConfChangeTransition::Explicit);
        range.replicas = change.replicas;
        let joint = conf_state(&range.replicas);
        assert_eq!((joint.voters.clone(), joint.voters_outgoing.clone()), (vec![1, 2, 3], vec![1]));
        assert_eq!(change_replicas(&range, &promote), Err(MembershipError::Joint));
        range.replicas = leave_joint(&range).unwrap().replicas;
        assert!(!range.is_joint());
        assert_eq!(leave_joint(&range), Err(MembershipError::NotJoint));
    }

    #[test]
    fn a_demoted_voter_stays_in_the_outgoing_configuration() {
        let range = range(vec![replica(1, ReplicaRole::Voter), replica(2, ReplicaRole::Voter)]);
        let demote = [(ReplicaChangeKind::Demote, replica(2, ReplicaRole::Voter))];
        let joint = conf_state(&change_replicas(&range, &demote).unwrap().replicas);
        assert_eq!((joint.voters.clone(), joint.voters_outgoing.clone()), (vec![1], vec![1, 2]));
        assert_eq!(joint.learners_next, vec![2]);
        let both = [1, 2].map(|id| (ReplicaChangeKind::Demote, replica(id, ReplicaRole::Voter)));
        assert_eq!(change_replicas(&range, &both), Err(MembershipError::NoVoter));
    }

    #[test]
    fn invalid_changes_are_refused() {
        let range = range(vec![replica(1, ReplicaRole::Voter), replica(2, ReplicaRole::Learner)]);
        let change = |kind, id| change_replicas(&range, &[(kind, replica(id, ReplicaRole::Voter))]);
        assert_eq!(change_replicas(&range, &[]), Err(MembershipError::Empty));
        assert_eq!(change(ReplicaChangeKind::AddLearner, 2), Err(MembershipError::NodeTaken(2)));
        assert_eq!(change(ReplicaChangeKind::Remove, 1), Err(MembershipError::WrongRole(1)));
        assert_eq!(change(ReplicaChangeKind::Promote, 7), Err(MembershipError::WrongRole(7)));
        assert!(change(ReplicaChangeKind::Remove, 2).is_ok());
    }
}
