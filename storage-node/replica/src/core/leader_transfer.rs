//! Transfers of the leadership to another replica. Writes are refused meanwhile, so a transfer that takes too long is
//! aborted.

use super::Replica;
use rangedb_types::ReplicaId;

/// The timeout of the first transfer in a term. After each aborted transfer it doubles. An aborted transfer may
/// still succeed later, so the lease stays suspended for the rest of the term.
const TIMEOUT_TICKS: u32 = 3;

/// The leadership transfers of one term.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaderTransfer {
    term: u64,
    aborted: u32,
    /// The number of ticks since the current transfer started.
    ticks: u32,
}

impl LeaderTransfer {
    fn timeout_ticks(self, election_ticks: usize) -> u32 {
        let ticks_max = u32::try_from(election_ticks).unwrap_or(u32::MAX);
        TIMEOUT_TICKS.saturating_mul(1 << self.aborted.min(8)).min(ticks_max)
    }
}

impl Replica {
    pub(super) fn transfer_leader(&mut self, to: ReplicaId) {
        if !self.is_leader() || to == self.replica_id || !self.caught_up().contains(&to) {
            return;
        }
        let term = self.term();
        // The lease is suspended, because the target may win an election in spite of the followers' bindings.
        self.leadership.suspended_term = term;
        let transfer = &mut self.leadership.transfer;
        if transfer.term != term {
            *transfer = LeaderTransfer { term, ..LeaderTransfer::default() };
        }
        if self.node.raft.lead_transferee.is_none() {
            transfer.ticks = 0;
        }
        // The commit index is sent first, so that the target of the transfer can apply a pending configuration change
        // in time: a replica with an unapplied one refuses to campaign.
        self.broadcast_commit();
        self.node.transfer_leader(to.get());
    }

    /// Aborts a transfer that has exceeded its timeout. Called at every tick.
    pub(super) fn limit_leader_transfer(&mut self) {
        if self.node.raft.lead_transferee.is_none() {
            return;
        }
        // One round trip for the last entries, and one until the target asks for the vote.
        let on_links = 2 * u32::from(self.round_trip_ticks());
        let transfer = &mut self.leadership.transfer;
        transfer.ticks += 1;
        if transfer.ticks >= on_links + transfer.timeout_ticks(self.options.election_ticks) {
            transfer.aborted += 1;
            tracing::info!(
                range_id = %self.descriptor.range_id,
                to = ?self.node.raft.lead_transferee,
                "aborted a leadership transfer that took too long"
            );
            self.node.raft.abort_leader_transfer();
        }
    }
}
