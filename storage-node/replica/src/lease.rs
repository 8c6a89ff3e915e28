//! The leader's lease: while it is valid, the leader answers reads without asking its followers. Pure.
//!
//! A lease has no end of its own. It names the [`Support`] to which each follower is bound, and is valid while a
//! majority of those are. So the rounds between nodes renew all leases without touching any: see
//! `docs/internals/leases.md`.

use crate::support::Support;
use rangedb_types::{MonotonicTime, ReplicaRole, planted};
use std::sync::Arc;

/// Why a member of the range votes for no other leader.
#[derive(Debug)]
pub(crate) enum Backing {
    /// It is the leader, which withdraws its lease before it votes.
    Leader,
    Bound(Arc<Support>),
    /// It may vote.
    None,
}

/// The lease of one replica. The default is never valid.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    pub(crate) term: u64,
    pub(crate) members: Option<Arc<[(ReplicaRole, Backing)]>>,
    /// Set while a change of the range's bounds is proposed and not applied.
    pub(crate) fixed_end: Option<MonotonicTime>,
}

impl Lease {
    pub fn is_valid(&self, term: u64, now: MonotonicTime) -> bool {
        let counts = |it: &Arc<Support>| it.is_valid(now) || planted!("lease-outlives-support");
        self.fixed_end.is_none_or(|end| now < end || planted!("lease-ignores-fixed-end"))
            && self.rests_on(term, counts)
    }

    /// True if the lease is valid for as long as all supports that `counts` accepts are, and no change of bounds is in
    /// progress.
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

/// Leases with separately built lists of members differ, which only causes a needless update.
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
