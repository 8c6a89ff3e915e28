//! The streams between simulated nodes. Raft messages may be lost and reordered on them. Notices arrive in order, and are
//! lost only when their stream breaks.

use super::SimCluster;
use super::network::Packet;
use crate::transport::FrameHeader;
use rangedb_proto::internal::v1::RangeNotice;
use rangedb_replica::support::StreamId;
use rangedb_types::{DiskState, NodeId, Random as _};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A frame without Raft messages.
pub struct Frame {
    header: FrameHeader,
    pub notice: Option<RangeNotice>,
}

pub struct Stream {
    id: StreamId,
    pub frames: VecDeque<Frame>,
}

#[derive(Default)]
pub struct Streams {
    /// The open streams, by sender and receiver.
    pub open: BTreeMap<(NodeId, NodeId), Stream>,
    opened: u64,
    /// Connections that are cut in one direction only, by sender and receiver.
    pub one_way_cuts: BTreeSet<(NodeId, NodeId)>,
    /// The number of notices that were sent.
    pub notices: u64,
}

impl Streams {
    fn between(&mut self, from: NodeId, to: NodeId) -> &mut Stream {
        self.open.entry((from, to)).or_insert_with(|| {
            self.opened += 1;
            Stream { id: StreamId(self.opened), frames: VecDeque::new() }
        })
    }

    /// Breaks all streams from and to a node.
    pub fn close_all_of(&mut self, node_id: NodeId) {
        self.open.retain(|(from, to), _| ![*from, *to].contains(&node_id));
    }
}

impl SimCluster {
    /// The header of a frame that a running node sends now.
    pub(super) fn header(&mut self, at: usize, to: NodeId) -> FrameHeader {
        let node = &self.nodes[at];
        let support = node.running.as_ref().expect("the node runs").store.support().header(to);
        let stream = self.streams.between(node.id, to).id;
        FrameHeader {
            from: node.id,
            stream,
            support,
            is_stalled: false,
            reaches_placement: true,
            disk: DiskState::default(),
        }
    }

    pub(super) fn collect_frames(&mut self, at: usize) {
        let Some(running) = &self.nodes[at].running else { return };
        let frames = std::mem::take(&mut *running.transport.frames.lock());
        for (to, notice) in frames {
            let header = self.header(at, to);
            self.streams.notices += u64::from(notice.is_some());
            self.streams.between(header.from, to).frames.push_back(Frame { header, notice });
        }
    }

    /// Delivers a message. A message of a broken stream may still arrive, but without a support epoch.
    pub(super) fn deliver(&mut self, packet: Packet) {
        let connection = (packet.inbound.from_node, packet.to);
        let to = self.nodes.iter().find(|node| node.id == packet.to);
        let running = to.and_then(|node| node.running.as_ref());
        let Some(running) = running.filter(|_| self.is_connected(connection.0, connection.1))
        else {
            return;
        };
        let stream = self.streams.open.get(&connection).map(|stream| stream.id);
        let header = packet.header.filter(|header| Some(header.stream) == stream);
        let epoch = header.and_then(|header| running.store.receive_header(&header));
        running.store.deliver(packet.inbound.in_epoch(epoch));
    }

    /// Delivers up to `count` frames of a stream, or breaks it if the receiver cannot be reached.
    fn deliver_frames(&mut self, connection: (NodeId, NodeId), count: usize) {
        let at = self.nodes.iter().position(|node| node.id == connection.1);
        let running = at.and_then(|at| self.nodes[at].running.as_ref());
        let running = running.filter(|_| self.is_connected(connection.0, connection.1));
        let Some(stream) =
            self.streams.open.get_mut(&connection).filter(|it| !it.frames.is_empty())
        else {
            return;
        };
        let (Some(at), Some(running)) = (at, running) else {
            self.streams.open.remove(&connection);
            return;
        };
        for Frame { header, notice } in stream.frames.drain(..count.min(stream.frames.len())) {
            running.store.receive_header(&header);
            let Some(notice) = notice else { continue };
            running.store.receive_notices(vec![notice]);
            // On a real stream, no message of a leader arrives after its release.
            let overtaken = self.packets.iter_mut().filter(|it| {
                (it.inbound.from_node, it.to) == connection
                    && (it.inbound.range_id.get(), 0) == (notice.range_id, notice.commit_index)
                    && it.inbound.message.as_ref().is_some_and(|it| it.term <= notice.term)
            });
            overtaken.for_each(|packet| packet.header = None);
        }
        self.collect_frames(at);
    }

    /// Delivers all frames and those that they cause, except to a node that is suspended.
    pub(super) fn deliver_all_frames(&mut self, suspended: Option<NodeId>) {
        for _ in 0..2 {
            let connections: Vec<_> = self.streams.open.keys().copied().collect();
            for connection in connections.into_iter().filter(|(_, to)| Some(*to) != suspended) {
                self.deliver_frames(connection, usize::MAX);
            }
        }
    }

    /// Delivers some frames of some streams, so that rounds and notices are late.
    pub(super) fn deliver_some_frames(&mut self) {
        let connections: Vec<_> = self.streams.open.keys().copied().collect();
        for connection in connections {
            if self.random.below(5) == 0 {
                let count = 1 + self.random.below(8) as usize;
                self.deliver_frames(connection, count);
            }
        }
    }
}
