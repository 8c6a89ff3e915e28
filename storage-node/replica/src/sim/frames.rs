//! What frames carry besides Raft messages: rounds, support epochs and notices. None of it is lost.

use super::Cluster;
use crate::support::{StreamId, SupportEpoch, SupportTable};
use crate::{Input, Notice};
use raft::eraftpb::{Message, MessageType};
use rangedb_types::NodeId;

impl Cluster {
    /// Every running node begins a round and gets it back from the others. Then the notices are delivered.
    pub(super) fn exchange_frames(&mut self) {
        let running = self.nodes.iter().filter(|(_, node)| node.replica.is_some());
        let tables: Vec<(NodeId, &SupportTable)> = running
            .filter_map(|(id, node)| Some((NodeId(*id), node.support.as_deref()?)))
            .collect();
        for &(from, sender) in &tables {
            sender.begin_round(self.now);
            for &(to, receiver) in tables.iter().filter(|(to, _)| *to != from) {
                receiver.receive((from, StreamId(1)), &sender.header(to), self.now);
                sender.receive((to, StreamId(1)), &receiver.header(from), self.now);
            }
        }
        let replicas = self.nodes.values_mut().filter_map(|node| node.replica.as_mut());
        let notices: Vec<_> = replicas.flat_map(crate::Replica::take_notices).collect();
        for (member, notice) in notices {
            let input = match notice {
                Notice::Commit { committed, needed_after } => {
                    let node = self.nodes.get_mut(&member.node_id.get());
                    if let Some(replica) = node.and_then(|it| it.replica.as_mut()) {
                        replica.record_needed_log(committed.term, needed_after);
                    }
                    Input::Committed(committed)
                }
                Notice::Release { term } => Input::Release { term },
            };
            self.step_if_running(member.node_id.get(), input);
        }
    }

    pub(super) fn input_for(&self, message: Message) -> Input {
        match self.has_frames.then(|| self.epoch_of(&message)).flatten() {
            Some(epoch) => Input::Supported { node_id: NodeId(message.from), message, epoch },
            None => Input::Message(message),
        }
    }

    /// The support epoch in which a leader's message arrives, or to which an answering follower is bound.
    fn epoch_of(&self, message: &Message) -> Option<SupportEpoch> {
        if matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat) {
            let receiver = self.nodes.get(&message.to)?.support.as_ref()?;
            receiver.status(NodeId(message.from), self.now).promised
        } else {
            self.nodes.get(&message.from)?.replica.as_ref()?.bound_epoch(message)
        }
    }
}
