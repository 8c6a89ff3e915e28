//! The operators that a plan consists of.

use rangedb_types::{Epoch, NodeId, RangeId, Replica};
use std::fmt;

/// One step for one range. The node rejects it unless the range still has this epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    pub range_id: RangeId,
    pub epoch: Epoch,
    /// The node that leads the range and executes the step.
    pub leader: NodeId,
    pub step: Step,
    pub why: String,
}

/// How the key of a split is chosen.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum SplitAt {
    /// At this key, which an administrator requested or at which a range must begin.
    Key(Vec<u8>),
    /// Halves of equal size.
    Size,
    /// Halves of equal load.
    Load,
    /// At most so many parts of equal size; at least two.
    Pieces(usize),
}

/// The next change of a range.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// Add a learner on this node.
    AddLearner { node_id: NodeId },
    /// Promote these learners and demote these voters in one joint change.
    ChangeVoters { promote: Vec<Replica>, demote: Vec<Replica> },
    /// Remove a learner.
    Remove { replica: Replica },
    /// Leave the joint configuration.
    LeaveJoint,
    /// Transfer leadership to this voter.
    TransferLeader { to: Replica },
    /// Split the range.
    Split { at: SplitAt },
    /// Merge this right neighbour, which the same node leads, into the range. Also continues a merge for which the
    /// neighbour is already frozen.
    Merge { right: RangeId, right_epoch: Epoch },
    /// Abort the merge that started at this version of the range, so that it can never commit.
    AbortMerge { left_version: u64 },
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddLearner { node_id } => write!(f, "add a learner on node {node_id}"),
            Self::ChangeVoters { promote, demote } => {
                let mut parts = Vec::new();
                if !promote.is_empty() {
                    parts.push(format!("promote the replicas on {}", nodes_of(promote)));
                }
                if !demote.is_empty() {
                    parts.push(format!("demote the replicas on {}", nodes_of(demote)));
                }
                f.write_str(&parts.join(", "))
            }
            Self::Remove { replica } => {
                write!(f, "remove replica {} from node {}", replica.replica_id, replica.node_id)
            }
            Self::LeaveJoint => f.write_str("leave the joint configuration"),
            Self::TransferLeader { to } => write!(f, "transfer leadership to node {}", to.node_id),
            Self::Split { at: SplitAt::Key(key) } => {
                write!(f, "split at {}", String::from_utf8_lossy(key))
            }
            Self::Split { at: SplitAt::Size } => f.write_str("split into halves of equal size"),
            Self::Split { at: SplitAt::Load } => f.write_str("split into halves of equal load"),
            Self::Split { at: SplitAt::Pieces(count) } => write!(f, "cut into {count} pieces"),
            Self::Merge { right, .. } => write!(f, "merge with range {right} on its right"),
            Self::AbortMerge { .. } => f.write_str("abort the merge with its right neighbour"),
        }
    }
}

fn nodes_of(replicas: &[Replica]) -> String {
    let nodes: Vec<_> = replicas.iter().map(|replica| replica.node_id.to_string()).collect();
    if nodes.len() == 1 {
        format!("node {}", nodes[0])
    } else {
        format!("nodes {}", nodes.join(", "))
    }
}
