//! The leader's lease: while it is valid, the leader answers reads without asking its followers. Pure.
//!
//! A lease normally stores no expiry time. It refers to the [`Support`] to which each follower is bound, and is valid
//! while the leader and the followers with valid support form a majority. So one round between two nodes renews the
//! leases of all their ranges without visiting any of them: see `docs/internals/leases.md`.

use crate::support::Support;
use rangedb_types::{MonotonicTime, ReplicaRole, planted};
use std::sync::Arc;

/// What, if anything, keeps a member of the range from voting for another leader, so that it counts towards the lease.
#[derive(Debug)]
pub(crate) enum Backing {
    /// The member is the leader itself, which withdraws its lease before it votes.
    Leader,
    Bound(Arc<Support>),
    /// The member is not known to be bound, and may vote for another candidate.
    None,
}

/// The lease of one replica. The default is never valid.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    pub(crate) term: u64,
    pub(crate) members: Option<Arc<[(ReplicaRole, Backing)]>>,
    /// A time at which the lease ends regardless of support. Set while a change of the range's bounds is proposed and
    /// not applied.
    pub(crate) fixed_end: Option<MonotonicTime>,
}

impl Lease {
    pub fn is_valid(&self, term: u64, now: MonotonicTime) -> bool {
        let counts = |it: &Arc<Support>| it.is_valid(now) || planted!("lease-outlives-support");
        self.fixed_end.is_none_or(|end| now < end || planted!("lease-ignores-fixed-end"))
            && self.rests_on(term, counts)
    }

    /// True if the lease of `term` has no fixed end, and has a majority even when only those followers count for whose
    /// node's [`Support`] `counts` returns true.
    pub fn lasts_with(&self, term: u64, counts: impl Fn(&Arc<Support>) -> bool) -> bool {
        self.fixed_end.is_none() && self.rests_on(term, counts)
    }

    fn rests_on(&self, term: u64, counts: impl Fn(&Arc<Support>) -> bool) -> bool {
        let backs = |backing: &Backing| match backing {
            Backing::Leader => true,
            Backing::Bound(support) => counts(support),
            Backing::None => false,
        };
        let members = self.members.as_deref().filter(|_| self.term == term);
        members.is_some_and(|it| is_majority(it.iter().map(|(role, by)| (*role, backs(by)))))
    }
}

/// Compares the lists of members by pointer, which is cheap. Equal lists that were built separately count as different,
/// which only makes the host publish the lease once more.
impl PartialEq for Lease {
    fn eq(&self, other: &Self) -> bool {
        let members = |lease: &Self| lease.members.as_ref().map(|it| Arc::as_ptr(it).cast::<()>());
        (self.term, self.fixed_end, members(self)) == (other.term, other.fixed_end, members(other))
    }
}

/// True if the members that agree are a majority of the voters; in a joint configuration, of both sets of voters.
pub(crate) fn is_majority(members: impl Iterator<Item = (ReplicaRole, bool)>) -> bool {
    let (mut incoming, mut outgoing) = (0, 0);
    for (role, agrees) in members {
        let lead = if agrees { 1 } else { -1 };
        if matches!(role, ReplicaRole::Voter | ReplicaRole::IncomingVoter) {
            incoming += lead;
        }
        if matches!(role, ReplicaRole::Voter | ReplicaRole::DemotingVoter) {
            outgoing += lead;
        }
    }
    incoming > 0 && outgoing > 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicaRole::{DemotingVoter, IncomingVoter, Learner, Voter};

    #[test]
    fn a_joint_configuration_needs_both_majorities() {
        let holds = |members: &[(ReplicaRole, bool)]| is_majority(members.iter().copied());
        assert!(holds(&[(Voter, true), (Learner, false)]));
        assert!(!holds(&[(Voter, true), (Voter, false), (Learner, true)]));
        let joint = |old, new| {
            holds(&[(Voter, true), (Voter, false), (DemotingVoter, old), (IncomingVoter, new)])
        };
        assert!(joint(true, true) && !joint(true, false) && !joint(false, true));
    }
}
