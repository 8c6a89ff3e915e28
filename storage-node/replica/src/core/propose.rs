//! Proposes writes, changes of the range's bounds, and changes of its replicas.

use super::Replica;
use super::group_commit::Pace;
use crate::command::{
    BOUNDARY, BoundaryChange, CheckPlan, DEFERRABLE, encode_boundary, encode_change_context,
    encode_check, encode_writes, is_deferrable,
};
use crate::error::ProposeError;
use crate::membership::{self, MembershipError, ReplicaChangeKind};
use crate::merge::merge;
use crate::proposals::{EntryReplies, ProposeReply, Sequence, WriteProposal, reject};
use crate::split::{check_key_count, has_new_ids, split};
use rangedb_proto::internal::v1::WriteCommand;
use rangedb_types::{Epoch, MonotonicTime, Replica as Member, ReplicaRole};

/// The maximum size of the writes in one entry, unless a single write is larger.
const ENTRY_BYTES_MAX: usize = 1 << 20;
/// The maximum number of writes in one entry.
const ENTRY_WRITES_MAX: usize = 1024;
/// The maximum number of committed but unapplied entries. If it is exceeded, proposals are rejected.
const UNAPPLIED_ENTRIES_MAX: u64 = 20_000;

impl Replica {
    /// Proposes all waiting writes, in as few entries as possible, unless they wait for more.
    pub(super) fn propose_writes(&mut self, now: MonotonicTime) {
        let committed = self.node.raft.raft_log.committed;
        if !self.group_commit.is_due(committed, now) && self.is_leader() {
            return;
        }
        let writes = self.proposals.take_writes();
        if writes.is_empty() {
            return;
        }
        let is_overloaded = self.is_overloaded();
        let mut batch = Vec::new();
        let (mut replies, mut bytes) = (EntryReplies::default(), 0);
        for write in writes {
            let is_full =
                bytes + write.size_bytes > ENTRY_BYTES_MAX || batch.len() >= ENTRY_WRITES_MAX;
            if is_full && !batch.is_empty() {
                self.propose_batch(std::mem::take(&mut batch), std::mem::take(&mut replies));
                bytes = 0;
            }
            // The check follows the full batch, whose refusal may have broken the sequence of this write.
            if let Err(error) = self.check_write(&write, is_overloaded) {
                (write.reply)(Err(error));
                continue;
            }
            bytes += write.size_bytes;
            batch.push(write.command);
            replies.on_outcome.push(write.reply);
            replies.on_commit.extend(write.on_commit);
        }
        if !batch.is_empty() {
            self.propose_batch(batch, replies);
        }
        let pace = Pace::new(self.options.batch_delay, self.support.exhausted_quota());
        self.group_commit.record_proposed(self.last_index(), now, pace);
    }

    /// Proposes writes as one entry. The entry is marked as deferrable only if this leader defers its own syncs, so a
    /// leader that syncs every write makes its followers do so too.
    fn propose_batch(&mut self, writes: Vec<WriteCommand>, replies: EntryReplies) {
        debug_assert!(!self.frozen, "a frozen range proposes no write");
        debug_assert!(writes.len() == replies.on_outcome.len(), "every write has one reply");
        let level = self.feature_gate.active();
        let may_defer = self.options.sync_interval.is_some() && writes.iter().all(is_deferrable);
        let data = encode_writes(level, self.descriptor.epoch.version, writes);
        self.propose(if may_defer { DEFERRABLE } else { &[] }, data, replies);
    }

    /// True if too much of the log is not applied yet.
    fn is_overloaded(&self) -> bool {
        let committed = self.node.raft.raft_log.committed;
        let unapplied = committed.saturating_sub(self.apply.applied.index);
        unapplied > UNAPPLIED_ENTRIES_MAX || self.has_apply_lag()
    }

    fn check_write(&self, write: &WriteProposal, is_overloaded: bool) -> Result<(), ProposeError> {
        if !self.leadership_established() || write.term != self.term() {
            Err(ProposeError::NotLeader)
        } else if self.frozen {
            Err(ProposeError::Frozen)
        } else if write.epoch_version != self.descriptor.epoch.version {
            Err(ProposeError::EpochMismatch)
        } else if is_overloaded {
            Err(ProposeError::Overloaded)
        } else if write.sequence.as_ref().is_some_and(|it| !self.may_continue(it)) {
            Err(ProposeError::OutOfSequence)
        } else {
            Ok(())
        }
    }

    /// A write behind a pending freeze would be refused only when it is applied, and its successor could follow the thaw.
    fn may_continue(&self, sequence: &Sequence) -> bool {
        !sequence.is_broken() && self.leadership.pending_boundary_change.is_none()
    }

    pub(super) fn propose_consistency_check(
        &mut self,
        epoch_version: u64,
        plan: CheckPlan,
        reply: ProposeReply,
    ) {
        if !self.leadership_established() {
            reply(Err(ProposeError::NotLeader));
            return;
        }
        let data = encode_check(self.feature_gate.active(), epoch_version, plan);
        self.propose(&[], data, reply.into());
    }

    /// Proposes a change of the range's bounds. It has an entry of its own, so that all earlier writes were
    /// evaluated for the old bounds.
    pub(super) fn propose_boundary_change(
        &mut self,
        epoch: Epoch,
        change: &BoundaryChange,
        reply: ProposeReply,
    ) {
        let has_pending_change =
            self.leadership.pending_boundary_change.is_some() || self.node.raft.has_pending_conf();
        if !self.leadership_established() {
            reply(Err(ProposeError::NotLeader));
        } else if has_pending_change {
            reply(Err(ProposeError::Overloaded));
        } else if let Err(reason) = self.check_boundary_change(epoch, change) {
            let range_id = self.descriptor.range_id;
            tracing::info!(%range_id, reason, "refused a change of the range's bounds");
            reply(Err(ProposeError::EpochMismatch));
        } else {
            let before = self.last_index();
            let data = encode_boundary(self.feature_gate.active(), epoch, change);
            self.propose(BOUNDARY, data, reply.into());
            if self.last_index() > before {
                self.leadership.pending_boundary_change = Some(self.last_index());
            }
        }
    }

    /// Checks a change of the bounds, so that changes without effect are not proposed.
    fn check_boundary_change(&self, epoch: Epoch, change: &BoundaryChange) -> Result<(), String> {
        let range = &self.descriptor;
        let text = |error: &dyn std::error::Error| error.to_string();
        match change {
            BoundaryChange::Thaw(_) if self.frozen => Ok(()),
            BoundaryChange::Thaw(_) => Err("the range is not frozen".to_owned()),
            _ if self.frozen => Err("the range is frozen for a merge".to_owned()),
            BoundaryChange::Split(plan) if !has_new_ids(range, plan) => {
                Err("the ids of the split are in use".to_owned())
            }
            BoundaryChange::Split(plan) => {
                check_key_count(plan).map_err(|error| text(&error))?;
                split(range, epoch, plan).map(|_| ()).map_err(|error| text(&error))
            }
            BoundaryChange::Merge(plan) => {
                merge(range, epoch, &plan.right).map(|_| ()).map_err(|error| text(&error))
            }
            BoundaryChange::Freeze(_) if range.epoch != epoch || range.is_joint() => {
                Err("the range has changed since".to_owned())
            }
            BoundaryChange::RaiseVersion(version) if range.epoch.version != *version => {
                Err("the version was raised already".to_owned())
            }
            BoundaryChange::Freeze(_) | BoundaryChange::RaiseVersion(_) => Ok(()),
        }
    }

    fn propose(&mut self, context: &[u8], data: Vec<u8>, replies: EntryReplies) {
        debug_assert!(self.leadership_established(), "only an established leader proposes");
        match self.node.propose(context.to_vec(), data) {
            Ok(()) => self.proposals.add_entry(self.last_index(), self.term(), replies),
            Err(_) if self.node.raft.lead_transferee.is_some() => {
                reject(replies, &ProposeError::TransferringLeadership);
            }
            // The uncommitted part of the log has reached its maximum size.
            Err(_) => reject(replies, &ProposeError::Overloaded),
        }
    }

    /// Proposes a change of replicas, or, with `leave_joint`, the end of a joint configuration.
    pub(super) fn propose_replica_change(
        &mut self,
        epoch: Epoch,
        changes: &[(ReplicaChangeKind, Member)],
        leave_joint: bool,
    ) {
        if !self.leadership_established()
            || self.frozen
            || self.leadership.pending_boundary_change.is_some()
            || epoch != self.descriptor.epoch
            || self.node.raft.has_pending_conf()
        {
            return;
        }
        let range = &self.descriptor;
        let change = if leave_joint {
            membership::leave_joint(range)
        } else {
            self.check_caught_up(changes).and_then(|()| membership::change_replicas(range, changes))
        };
        let mut change = match change {
            Ok(change) => change,
            Err(error) => {
                tracing::info!(range_id = %range.range_id, %error, "refused a change of replicas");
                return;
            }
        };
        let is_own_voter =
            |it: &Member| it.replica_id == self.replica_id && it.role != ReplicaRole::Learner;
        if !change.replicas.iter().any(is_own_voter) {
            // A leader that gives up its vote suspends its lease: if only one voter remains, that voter becomes leader
            // as soon as it has applied this change.
            self.leadership.suspended_term = self.node.raft.term;
        }
        let context = encode_change_context(self.feature_gate.active(), epoch, &change.replicas);
        change.conf_change.context = context.into();
        if let Err(error) = self.node.propose_conf_change(Vec::new(), change.conf_change) {
            let range_id = self.descriptor.range_id;
            tracing::info!(%range_id, %error, "cannot propose a change of replicas");
        }
    }

    /// Refuses to promote learners that lack a large part of the log.
    fn check_caught_up(
        &self,
        changes: &[(ReplicaChangeKind, Member)],
    ) -> Result<(), MembershipError> {
        let caught_up = self.caught_up();
        for (kind, member) in changes {
            if *kind == ReplicaChangeKind::Promote && !caught_up.contains(&member.replica_id) {
                return Err(MembershipError::WrongRole(member.replica_id.get()));
            }
        }
        Ok(())
    }
}
