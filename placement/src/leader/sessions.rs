//! The open streams of storage nodes.
//!
//! Invariant: at most one stream per node; a new one ends the old one.

use crate::leader::view::SessionId;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::NodeId;
use std::collections::HashMap;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Sends commands on a node's stream.
pub type CommandSender = mpsc::Sender<Result<wire::NodeCommand, Status>>;

/// One open stream of a registered node.
#[derive(Clone, Debug)]
pub struct Session {
    pub node_id: NodeId,
    pub id: SessionId,
    /// Cancelled to end the stream.
    pub ended: CancellationToken,
    commands: CommandSender,
}

#[derive(Debug, Default)]
pub(super) struct Sessions {
    open: HashMap<NodeId, Session>,
    last_id: u64,
}

impl Sessions {
    pub(super) fn open(
        &mut self,
        node_id: NodeId,
        commands: CommandSender,
        ended: CancellationToken,
    ) -> Session {
        self.last_id += 1;
        let session = Session { node_id, id: SessionId(self.last_id), ended, commands };
        if let Some(old) = self.open.insert(node_id, session.clone()) {
            old.ended.cancel();
        }
        session
    }

    pub(super) fn close(&mut self, session: &Session) {
        if self.open.get(&session.node_id).is_some_and(|open| open.id == session.id) {
            self.open.remove(&session.node_id);
        }
    }

    /// Ends a node's stream, if it has one.
    pub(super) fn end(&mut self, node_id: NodeId) {
        if let Some(session) = self.open.remove(&node_id) {
            session.ended.cancel();
        }
    }

    pub(super) fn lowest_node_id(&self) -> Option<NodeId> {
        self.open.keys().min().copied()
    }

    /// True if the node has a stream whose queue is at most half full. The rest is for commands that are not repeated.
    pub(super) fn has_room(&self, node_id: NodeId) -> bool {
        let queue = self.open.get(&node_id).map(|session| &session.commands);
        queue.is_some_and(|queue| 2 * queue.capacity() > queue.max_capacity())
    }

    /// Sends a command to a node. Returns false if the node has no stream or does not read it. In the second case the
    /// stream is ended, so that the node reconnects and receives the complete state again.
    pub(super) fn send(&self, node_id: NodeId, command: wire::NodeCommand) -> bool {
        let Some(session) = self.open.get(&node_id) else { return false };
        let sent = session.commands.try_send(Ok(command)).is_ok();
        if !sent {
            session.ended.cancel();
        }
        sent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_stream_ends_the_old_one_and_is_not_closed_with_it() {
        let mut sessions = Sessions::default();
        let node = NodeId(1);
        let (outgoing, _commands) = mpsc::channel(1);
        let old = sessions.open(node, outgoing.clone(), CancellationToken::new());
        let new = sessions.open(node, outgoing, CancellationToken::new());
        assert!(old.ended.is_cancelled() && !new.ended.is_cancelled());
        sessions.close(&old);
        assert_eq!(sessions.lowest_node_id(), Some(node));
        sessions.close(&new);
        assert_eq!(sessions.lowest_node_id(), None);
    }

    #[test]
    fn a_node_that_does_not_read_its_commands_loses_its_stream() {
        let mut sessions = Sessions::default();
        let (outgoing, _commands) = mpsc::channel(1);
        let session = sessions.open(NodeId(1), outgoing, CancellationToken::new());
        assert!(sessions.has_room(NodeId(1)) && !sessions.has_room(NodeId(2)));
        assert!(sessions.send(NodeId(1), wire::NodeCommand::default()));
        assert!(!sessions.has_room(NodeId(1)));
        assert!(!sessions.send(NodeId(1), wire::NodeCommand::default()));
        assert!(session.ended.is_cancelled());
        assert!(!sessions.send(NodeId(2), wire::NodeCommand::default()));
    }
}
