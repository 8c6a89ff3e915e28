//! How the store reacts to full disks, on this node and on others: see `docs/internals/disk-states.md`.

use super::quorum_space::{QuorumSpace, is_quorum_without};
use crate::store::Store;
use crate::transport::Inbound;
use raft::eraftpb::MessageType;
use rangedb_service::disk::SharedDiskState;
use rangedb_types::{DiskState, NodeId, RangeDescriptor, ReplicaRole};
use std::sync::Arc;

impl Store {
    /// The disk state of this node, set by the process's disk monitor.
    pub fn own_disk(&self) -> &Arc<SharedDiskState> {
        self.shared.peers.own_disk()
    }

    /// The last known disk state of a node.
    pub fn disk_of(&self, node_id: NodeId) -> DiskState {
        if node_id == self.shared.node_id {
            self.own_disk().state()
        } else {
            self.shared.peers.disk_of(node_id)
        }
    }

    /// Whether the voters of a range have disk space for new data.
    pub fn quorum_space(&self, range: &RangeDescriptor) -> QuorumSpace {
        if !self.shared.peers.is_any_disk_full() {
            return QuorumSpace::Available;
        }
        QuorumSpace::of(range, self.shared.node_id, |node_id| self.disk_of(node_id))
    }

    /// Transfers leaderships to voters that have caught up and whose disks are not full.
    pub fn transfer_leaders_from_full_disk(&self) {
        for status in self.statuses().iter().filter(|status| status.is_leader) {
            let target = status.descriptor.replicas.iter().find(|member| {
                member.role == ReplicaRole::Voter
                    && member.node_id != self.shared.node_id
                    && status.caught_up.contains(&member.replica_id)
                    && !status.down.contains(&member.replica_id)
                    && self.disk_of(member.node_id) < DiskState::Full
            });
            if let Some(target) = target {
                let descriptor = &status.descriptor;
                self.transfer_leader(descriptor.range_id, descriptor.epoch, target.replica_id);
            }
        }
    }

    /// True if an incoming append must be dropped: this node's disk has no space left, and the other voters can commit
    /// the entries without it. The leader sends them again later.
    pub(crate) fn must_drop_entries(&self, inbound: &Inbound) -> bool {
        let appends = inbound.message.as_ref().is_some_and(|message| {
            message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty()
        });
        if !appends || !self.own_disk().is_exhausted() {
            return false;
        }
        let Some(replica) = self.replica(inbound.range_id) else { return false };
        let active = self.nodes_active_within(self.election_timeout());
        is_quorum_without(&replica.descriptor(), self.shared.node_id, |node_id| {
            self.disk_of(node_id) < DiskState::Full && active.contains(&node_id)
        })
    }
}
