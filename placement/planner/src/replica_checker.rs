//! Brings one range to the right number of replicas and voters, and completes moves in progress.
//!
//! New replicas start as learners and are promoted several at once: a range with two voters tolerates no more
//! failures than a range with one, and needs both for every write. A replica is replaced in the order add learner,
//! joint change of voters, remove, so that it is never removed before its replacement has caught up.

use crate::explanation::{count_of, nodes_are_up};
use crate::membership::Membership;
use crate::plan_builder::PlanBuilder;
use crate::steps::{VoterChange, VotersWait, can_promote};
use crate::target::{best_node, best_successor, repair_candidates};
use crate::under_replication::describe_unavailable_nodes;
use crate::{RangeView, Step};
use rangedb_types::{Replica, ReplicaRole};

/// The numbers of replicas and voters that are reachable with the present nodes.
struct ReachableCounts {
    replicas: usize,
    voters: usize,
    /// Nodes that are not lost and hold, or can receive, a replica.
    nodes: usize,
}

struct ReplicaChecker<'a, 'p> {
    plan: &'p mut PlanBuilder<'a>,
    index: usize,
    range: &'a RangeView,
    membership: Membership,
    counts: ReachableCounts,
}

/// Adds the next operator that the number and state of a range's replicas require, if any.
pub(crate) fn check(plan: &mut PlanBuilder<'_>, index: usize) {
    let range = plan.range(index);
    let range_id = range.descriptor.range_id;
    if range.leader.is_none() {
        plan.explanation.add_pending(|| format!("range {range_id} has no leader that reports"));
        plan.set_busy(index);
        return;
    }
    // Also beside a frozen range, whose thaw may need a new replica of this one.
    if range.descriptor.is_joint() {
        let why = "a range must not stay in a joint configuration".to_owned();
        plan.add_operator(index, Step::LeaveJoint, why);
        return;
    }
    if plan.merge_pairs.is_merging(index)
        || is_complete(plan, range)
        || move_waits_for_split(plan, range)
    {
        return;
    }
    let membership = Membership::of(range, &plan.cluster, plan.replication_factor());
    let counts = ReachableCounts::of(range, &membership, plan);
    let mut checker = ReplicaChecker { plan, index, range, membership, counts };
    checker.explain_shortage();
    // One more voter beside a lost one tolerates no more failures; one in its place does.
    let _ = checker.has_lost_voters() && checker.replace_voters()
        || checker.promote_learners()
        || checker.replace_voters()
        || checker.demote_surplus_voters()
        || checker.add_missing_replica()
        || checker.remove_surplus_learner()
        || checker.explain_filling_learner();
}

fn is_complete(plan: &PlanBuilder<'_>, range: &RangeView) -> bool {
    let replicas = &range.descriptor.replicas;
    replicas.len() == plan.replication_factor()
        && replicas.iter().all(|replica| {
            replica.role == ReplicaRole::Voter && !plan.cluster.is_lost(replica.node_id)
        })
}

/// A move that repairs nothing waits for a split for damage. It may be that of a job, which alone knows the replica to
/// remove, and does not lock the range meanwhile.
fn move_waits_for_split(plan: &PlanBuilder<'_>, range: &RangeView) -> bool {
    let voters = range.descriptor.with_role(ReplicaRole::Voter);
    range.splits_for_damage
        && voters.filter(|it| !plan.cluster.is_lost(it.node_id)).count()
            >= plan.replication_factor()
}

impl ReachableCounts {
    fn of(range: &RangeView, membership: &Membership, plan: &PlanBuilder<'_>) -> Self {
        let wanted = plan.replication_factor();
        let nodes =
            count_kept_replicas(membership, plan) + repair_candidates(&plan.cluster, range).count();
        let replicas = wanted.min(nodes);
        let voters = if replicas == wanted { wanted } else { odd_at_most(replicas) };
        Self { replicas, voters, nodes }
    }
}

const fn odd_at_most(count: usize) -> usize {
    if count == 0 || count % 2 == 1 { count } else { count - 1 }
}

/// Replicas that stay and are on nodes that are not lost.
fn count_kept_replicas(membership: &Membership, plan: &PlanBuilder<'_>) -> usize {
    let lives = |replica: &&Replica| !plan.cluster.is_lost(replica.node_id);
    membership.voters.iter().filter(lives).count() + membership.kept_learners.len()
}

impl ReplicaChecker<'_, '_> {
    fn explain_shortage(&mut self) {
        let wanted = self.plan.replication_factor();
        if self.counts.replicas >= wanted {
            return;
        }
        let range_id = self.range.descriptor.range_id;
        let voters = self.membership.voters.len().max(self.counts.voters);
        let spare = self.counts.replicas.saturating_sub(voters);
        let nodes = nodes_are_up(self.counts.nodes);
        let unavailable = describe_unavailable_nodes(self.plan, self.range);
        self.plan.explanation.add_pending(|| {
            let shortage = format!("range {range_id} needs {wanted} replicas, {nodes}{unavailable}");
            if spare == 0 {
                return shortage;
            }
            format!(
                "{shortage}; it runs with {} and {} until then, because an even number of voters survives no more failures",
                count_of(voters, "voter"),
                count_of(spare, "learner"),
            )
        });
    }

    fn removals(&self) -> Vec<Replica> {
        self.plan.removals.get(&self.index).cloned().unwrap_or_default()
    }

    fn voters_to_remove(&self) -> Vec<Replica> {
        let mut removals = self.removals();
        removals.retain(|removed| removed.role == ReplicaRole::Voter);
        removals
    }

    fn has_lost_voters(&self) -> bool {
        self.membership.voters.iter().any(|voter| self.plan.cluster.is_lost(voter.node_id))
    }

    /// Learners that can be promoted now.
    fn promotable_learners(&self) -> Vec<Replica> {
        let removals = self.removals();
        let cluster = &self.plan.cluster;
        let mut ready: Vec<_> = self
            .membership
            .kept_learners
            .iter()
            .filter(|learner| {
                can_promote(cluster, self.range, learner)
                    && !cluster.is_draining(learner.node_id)
                    && !removals.contains(learner)
            })
            .copied()
            .collect();
        ready.sort_unstable();
        ready
    }

    /// Adds the next step of a change of voters, if there is one. `why` gets the voters that the step demotes.
    fn change_voters(
        &mut self,
        change: VoterChange,
        why: impl FnOnce(&Self, &[Replica]) -> String,
    ) -> bool {
        let Some(leader) = self.range.leader else { return false };
        let (cluster, range_id) = (&self.plan.cluster, self.range.descriptor.range_id);
        let successor = best_successor(cluster, self.range, &change.demote);
        let keeps_leader = self.range.leader_cooldown && !cluster.is_draining(leader);
        if matches!(change.demote[..], [only] if only.node_id == leader)
            && successor.is_none()
            && !keeps_leader
        {
            self.plan.explanation.add_pending(|| {
                format!("range {range_id} cannot leave node {leader}: no other voter could lead it")
            });
        }
        let promotes = !change.promote.is_empty();
        let change = VoterChange { successor, keeps_leader, ..change };
        match change.next_step(cluster, self.range) {
            Ok(Step::TransferLeader { to }) => {
                let why =
                    format!("the replica on node {leader} is to be removed, and is the leader");
                self.plan.transfer_leader(self.index, to, why);
                true
            }
            Ok(Step::ChangeVoters { promote, demote }) => {
                let why = why(self, &demote);
                self.plan.add_operator(self.index, Step::ChangeVoters { promote, demote }, why);
                true
            }
            Err(VotersWait::Majority) if promotes => {
                self.plan.explanation.add_pending(|| {
                    format!("range {range_id} has to change voters, and waits for a majority to catch up")
                });
                false
            }
            _ => false,
        }
    }

    fn promote_learners(&mut self) -> bool {
        let voters = self.membership.voters.len();
        let missing = self.counts.voters.saturating_sub(voters);
        if missing == 0 {
            return false;
        }
        let mut ready = self.promotable_learners();
        let most = missing.min(ready.len());
        let wanted = self.counts.voters;
        let good = |count: &usize| voters + count == wanted || (voters + count) % 2 == 1;
        let Some(count) = (1..=most).rev().find(good) else {
            let range_id = self.range.descriptor.range_id;
            let have = ready.len();
            self.plan.explanation.add_pending(|| {
                format!(
                    "range {range_id} needs {}, has {voters}; {have} of {missing} learners have caught up",
                    count_of(wanted, "voter"),
                )
            });
            return false;
        };
        ready.truncate(count);
        let change = VoterChange { promote: ready, ..VoterChange::default() };
        self.change_voters(change, |_, _| {
            format!("it has {voters} of {}", count_of(wanted, "voter"))
        })
    }

    /// Promotes caught-up learners in place of voters that are to be removed.
    fn replace_voters(&mut self) -> bool {
        let promote = self.promotable_learners();
        let mut demote = self.voters_to_remove();
        if demote.is_empty() {
            let lost = |voter: &&Replica| self.plan.cluster.is_lost(voter.node_id);
            demote = self.membership.voters.iter().filter(lost).copied().collect();
        }
        let demote_max = promote.len().min(demote.len());
        let change = VoterChange { promote, demote, demote_max, ..VoterChange::default() };
        demote_max > 0 && self.change_voters(change, Self::why_replace)
    }

    fn why_replace(&self, demote: &[Replica]) -> String {
        let Some(voter) = demote.first() else {
            return "a second voter is needed before the only one can be removed".to_owned();
        };
        let node_id = voter.node_id;
        if self.plan.cluster.is_lost(node_id) {
            format!("the replica on node {node_id} is lost, and its replacement has caught up")
        } else if self.plan.cluster.is_draining(node_id) {
            format!("node {node_id} is draining, and the replacement has caught up")
        } else {
            format!("the replica on node {node_id} is moved, and its replacement has caught up")
        }
    }

    /// Demotes voters beyond the replication factor.
    fn demote_surplus_voters(&mut self) -> bool {
        let voters = self.membership.voters.len();
        let wanted = self.plan.replication_factor();
        let surplus = voters.saturating_sub(wanted);
        let removals = self.voters_to_remove();
        if surplus == 0 || removals.is_empty() {
            return false;
        }
        let change =
            VoterChange { demote: removals, demote_max: surplus, ..VoterChange::default() };
        self.change_voters(change, |_, _| {
            format!("it has {} and needs {wanted}", count_of(voters, "voter"))
        })
    }

    fn add_missing_replica(&mut self) -> bool {
        let has = count_kept_replicas(&self.membership, self.plan);
        if has >= self.counts.replicas {
            return false;
        }
        let wanted = self.plan.replication_factor();
        let lost = self.membership.voters.len() + self.membership.kept_learners.len() - has;
        let why = if lost > 0 {
            format!("it has {has} of {wanted} replicas, {lost} of them lost")
        } else {
            format!("it has {has} of {wanted} replicas")
        };
        add_learner_on_best_node(self.plan, self.index, &self.membership.kept(), has, why)
    }

    /// Removes learners that are not needed; those on lost nodes first.
    fn remove_surplus_learner(&mut self) -> bool {
        let cluster = &self.plan.cluster;
        let unwanted = self.removals().into_iter().filter(|one| one.role == ReplicaRole::Learner);
        let Some(surplus) = self
            .membership
            .surplus_learners
            .iter()
            .copied()
            .chain(unwanted)
            .min_by_key(|learner| (!cluster.is_lost(learner.node_id), learner.replica_id))
        else {
            return false;
        };
        let voters = self.membership.voters.len();
        let why = if cluster.is_lost(surplus.node_id) {
            format!("the learner on node {} is lost", surplus.node_id)
        } else if let Some(why) = self.range.failed_learners.get(&surplus.replica_id) {
            format!("the learner on node {} does not receive its data: {why}", surplus.node_id)
        } else {
            format!("it has {voters} voters and needs no learner")
        };
        self.plan.add_operator(self.index, Step::Remove { replica: surplus }, why);
        true
    }

    /// Reports that the replacement of a lost replica is being filled; adds no operator.
    fn explain_filling_learner(&mut self) -> bool {
        let empty = |learner: &&Replica| !self.range.caught_up.contains(&learner.replica_id);
        if let Some(learner) =
            self.membership.kept_learners.iter().find(empty).filter(|_| self.has_lost_voters())
        {
            let (range_id, node_id) = (self.range.descriptor.range_id, learner.node_id);
            self.plan.explanation.add_pending(|| {
                format!(
                    "range {range_id} has lost a replica, and its replacement on node {node_id} is being filled"
                )
            });
        }
        false
    }
}

/// Adds a learner on the best node, as far apart from `stay` as possible; or explains what it waits for.
pub(crate) fn add_learner_on_best_node(
    plan: &mut PlanBuilder<'_>,
    index: usize,
    stay: &[Replica],
    has: usize,
    why: String,
) -> bool {
    let range = plan.range(index);
    // Without the budget for any copy, the search of the neighbours would be wasted.
    let may_copy = plan.budget.may_send(range)
        && repair_candidates(&plan.cluster, range)
            .any(|it| plan.budget.may_receive(it.view.node_id));
    let node_id = if may_copy { best_node(plan, index, stay) } else { None };
    if let Some(node_id) = node_id.filter(|it| plan.budget.may_receive(*it)) {
        plan.add_learner(index, node_id, why);
        return true;
    }
    plan.to_copy.insert(index);
    let range_id = range.descriptor.range_id;
    let (wanted, most) = (plan.replication_factor(), plan.policy.moves_per_node_max);
    plan.explanation.add_pending(|| {
        format!(
            "range {range_id} needs {wanted} replicas and has {has}; it waits for other copies to finish (at most {most} at once per node)"
        )
    });
    false
}
