//! Errors of proposals and reads.

/// Why a proposal was not, or possibly not, applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The proposal is in no log.
    #[error("this replica does not lead the range")]
    NotLeader,
    /// The proposal was not applied: the bounds of the range changed before.
    #[error("the range's bounds changed")]
    EpochMismatch,
    /// The proposal is in no log: too many others are waiting.
    #[error("too many proposals are waiting")]
    Overloaded,
    /// The proposal was not applied: the range is frozen for a merge.
    #[error("the range is being merged with its left neighbour")]
    Frozen,
    /// The proposal is in no log: another replica is about to become the leader.
    #[error("the leadership of the range is being transferred")]
    TransferringLeadership,
    /// The proposal is in no log: an earlier write of its sequence has failed, or the bounds are about to change.
    #[error("the sequence of the write cannot go on")]
    OutOfSequence,
    /// The proposal entered a log, and its outcome is unknown.
    #[error("leadership was lost while the write was in progress")]
    OutcomeUnknown,
    #[error("the node is stopping")]
    Stopping,
}

/// Why a read could not be confirmed. Reads can always be retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("this replica does not lead the range")]
    NotLeader,
    #[error("the leader has not committed an entry of its term yet")]
    NotReady,
    #[error("the node is stopping")]
    Stopping,
}
