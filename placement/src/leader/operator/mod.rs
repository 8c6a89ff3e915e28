//! Turns planned operators into commands for storage nodes.
//!
//! Invariants: a command is sent again only after [`RESEND_AFTER`], with the same replica ids, so that the node
//! recognises it. Operators that are no longer planned are dropped.

use rangedb_planner::{Operator, SplitAt, Step};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::node_command::Command;
use rangedb_proto::internal::v1::replica_change::Kind;
use rangedb_proto::internal::v1::split_range;
use rangedb_types::{ClusterId, MonotonicTime, NodeId, RangeId, Replica, ReplicaId, ReplicaRole};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How long a command may show no effect before it is sent again.
pub const RESEND_AFTER: Duration = Duration::from_secs(3);

/// How long the target of a new replica is kept while later plans prefer another one.
pub const TARGET_KEPT_FOR: Duration = Duration::from_secs(30);

/// An operator whose command has been sent, or waits for ids.
#[derive(Clone, Debug)]
pub struct RunningOperator {
    pub operator: Operator,
    /// The number of new ids that the step needs, and those that are assigned.
    ids_needed: usize,
    ids: Vec<u64>,
    sent_at: Option<MonotonicTime>,
    first_sent_at: Option<MonotonicTime>,
}

/// A command for a storage node.
#[derive(Clone, Debug, PartialEq)]
pub struct OutgoingCommand {
    pub node_id: NodeId,
    pub range_id: RangeId,
    pub kind: &'static str,
    pub command: wire::NodeCommand,
}

/// The operators that are running.
#[derive(Debug, Default)]
pub struct OperatorController {
    running: BTreeMap<RangeId, RunningOperator>,
    /// Ids that were allocated and not used yet.
    spare_ids: VecDeque<u64>,
}

impl OperatorController {
    /// Applies a new plan: continues operators that are still planned, adds new ones, and drops all others. `replicas`
    /// returns the number of replicas of a range.
    pub fn update(
        &mut self,
        plan: Vec<Operator>,
        replicas: impl Fn(RangeId) -> usize,
        now: MonotonicTime,
    ) {
        let before = std::mem::take(&mut self.running);
        for operator in plan {
            // While the epoch is the same the first target stays for a while: a second one would race with it.
            let same = before.get(&operator.range_id).filter(|old| {
                old.operator.epoch == operator.epoch && !old.is_replaced_by(&operator, now)
            });
            let entry = match same.cloned() {
                Some(old) => RunningOperator {
                    operator: Operator { leader: operator.leader, ..old.operator },
                    ..old
                },
                None => {
                    let ids_needed = match operator.step {
                        Step::AddLearner { .. } => 1,
                        // One for each new range, and one for each of its replicas.
                        Step::Split { ref at } => {
                            new_ranges(at) * (1 + replicas(operator.range_id))
                        }
                        _ => 0,
                    };
                    let (ids, sent_at, first_sent_at) = (Vec::new(), None, None);
                    RunningOperator { operator, ids_needed, ids, sent_at, first_sent_at }
                }
            };
            self.running.insert(entry.operator.range_id, entry);
        }
    }

    /// The number of ids that must be added before [`Self::due_commands`] can return all commands.
    pub fn missing_ids(&self) -> usize {
        let wanted: usize = self.running.values().map(RunningOperator::missing_ids).sum();
        wanted.saturating_sub(self.spare_ids.len())
    }

    /// Adds ids that were allocated for this leader.
    pub fn add_ids(&mut self, ids: impl IntoIterator<Item = u64>) {
        self.spare_ids.extend(ids);
    }

    /// Drops the ids that no command has taken. A new replica needs a higher id than the others of its range, and
    /// those may be allocated after these.
    pub fn drop_spare_ids(&mut self) {
        self.spare_ids.clear();
    }

    /// The commands to send now.
    pub fn due_commands(&mut self, now: MonotonicTime) -> Vec<OutgoingCommand> {
        let mut due = Vec::new();
        for entry in self.running.values_mut() {
            if entry.sent_at.is_some_and(|sent_at| now.since(sent_at) < RESEND_AFTER) {
                continue;
            }
            let missing = entry.missing_ids();
            if missing > self.spare_ids.len() {
                continue;
            }
            entry.ids.extend(self.spare_ids.drain(..missing));
            entry.sent_at = Some(now);
            entry.first_sent_at.get_or_insert(now);
            due.push(entry.command());
        }
        due
    }

    /// Records that a command could not be sent, so that it is due again at once.
    pub fn mark_not_sent(&mut self, range_id: RangeId) {
        if let Some(entry) = self.running.get_mut(&range_id) {
            entry.sent_at = None;
        }
    }

    /// The running operators, ordered by range id.
    pub fn running(&self) -> impl Iterator<Item = &Operator> {
        self.running.values().map(|entry| &entry.operator)
    }
}

impl RunningOperator {
    const fn missing_ids(&self) -> usize {
        self.ids_needed - self.ids.len()
    }

    /// True if the plan now has another step for the range. Another target for a new replica counts only after
    /// [`TARGET_KEPT_FOR`].
    fn is_replaced_by(&self, wanted: &Operator, now: MonotonicTime) -> bool {
        match (&self.operator.step, &wanted.step) {
            (own, wanted) if own == wanted => false,
            (Step::AddLearner { .. }, Step::AddLearner { .. }) => {
                self.first_sent_at.is_some_and(|first| now.since(first) >= TARGET_KEPT_FOR)
            }
            _ => true,
        }
    }

    fn command(&self) -> OutgoingCommand {
        let change = |kind: Kind, replica: &Replica| wire::ReplicaChange {
            kind: kind.into(),
            replica: Some(replica.into()),
        };
        let range_id = self.operator.range_id.get();
        let epoch = Some(self.operator.epoch.into());
        let change_replicas = |changes: Vec<wire::ReplicaChange>| {
            let leave_joint = changes.is_empty();
            Command::ChangeReplicas(wire::ChangeReplicas { range_id, epoch, changes, leave_joint })
        };
        let (kind, command) = match &self.operator.step {
            Step::AddLearner { node_id } => {
                let replica_id = ReplicaId(self.ids[0]);
                let replica = Replica { replica_id, node_id: *node_id, role: ReplicaRole::Learner };
                ("add_learner", change_replicas(vec![change(Kind::AddLearner, &replica)]))
            }
            Step::ChangeVoters { promote, demote } => {
                let mut changes = Vec::new();
                for (kind, replicas) in [(Kind::Promote, promote), (Kind::Demote, demote)] {
                    changes.extend(replicas.iter().map(|replica| change(kind, replica)));
                }
                ("change_voters", change_replicas(changes))
            }
            Step::Remove { replica } => {
                ("remove", change_replicas(vec![change(Kind::Remove, replica)]))
            }
            Step::LeaveJoint => ("leave_joint", change_replicas(Vec::new())),
            Step::TransferLeader { to } => {
                let to_replica_id = to.replica_id.get();
                let transfer = wire::TransferLeader { range_id, epoch, to_replica_id };
                ("transfer_leader", Command::TransferLeader(transfer))
            }
            Step::Merge { right, right_epoch } => {
                let merge = wire::MergeRanges {
                    left_range_id: range_id,
                    left_epoch: epoch,
                    right_range_id: right.get(),
                    right_epoch: Some((*right_epoch).into()),
                };
                ("merge", Command::MergeRanges(merge))
            }
            Step::AbortMerge { left_version } => {
                let abort =
                    wire::AbortMerge { left_range_id: range_id, left_version: *left_version };
                ("abort_merge", Command::AbortMerge(abort))
            }
            Step::Split { at } => ("split", Command::SplitRange(self.split(at))),
        };
        OutgoingCommand {
            node_id: self.operator.leader,
            range_id: self.operator.range_id,
            kind,
            command: wire::NodeCommand { command: Some(command) },
        }
    }

    fn split(&self, at: &SplitAt) -> wire::SplitRange {
        let (first, others) = self.ids.split_at(self.ids.len() / new_ranges(at));
        let more_parts = others.chunks(first.len()).map(|ids| split_range::Part {
            new_range_id: ids[0],
            new_replica_ids: ids[1..].to_vec(),
            ..split_range::Part::default()
        });
        let at = match at {
            SplitAt::Key(key) => split_range::At::Key(key.clone().into()),
            SplitAt::Size => split_range::At::By(split_range::By::Size.into()),
            SplitAt::Load => split_range::At::By(split_range::By::Load.into()),
            SplitAt::Pieces(_) => split_range::At::By(split_range::By::Pieces.into()),
        };
        wire::SplitRange {
            range_id: self.operator.range_id.get(),
            epoch: Some(self.operator.epoch.into()),
            new_range_id: first[0],
            new_replica_ids: first[1..].to_vec(),
            at: Some(at),
            more_parts: more_parts.collect(),
        }
    }
}

/// The most ranges that a split creates.
const fn new_ranges(at: &SplitAt) -> usize {
    match at {
        SplitAt::Pieces(count) => *count - 1,
        SplitAt::Key(_) | SplitAt::Size | SplitAt::Load => 1,
    }
}

/// The planner's seed for ties between equally good nodes; constant for a cluster.
pub const fn planner_seed(cluster_id: ClusterId) -> u64 {
    (cluster_id.0 >> 64) as u64 ^ cluster_id.0 as u64
}

#[cfg(test)]
mod tests;
