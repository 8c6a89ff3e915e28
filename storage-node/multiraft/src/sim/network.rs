//! The output of a simulated node: messages, snapshots, and work for its snapshot thread.

use crate::sim::invariants::withdrawn_first;
use crate::snapshot::{InstallDone, SendDone, SendJob, Snapshots, StagedSnapshot};
use crate::store::ReplicaHandle;
use crate::transport::{Attachment, FrameHeader, Inbound, Outbound, RaftSender};
use parking_lot::Mutex;
use rangedb_proto::internal::v1::RangeNotice;
use rangedb_types::{NodeId, RangeId};
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};

/// A message in transit.
#[derive(Clone)]
pub struct Packet {
    pub to: NodeId,
    pub inbound: Inbound,
    /// The header of the frame that carries the message; set when the message leaves its node.
    pub header: Option<FrameHeader>,
}

/// A snapshot in transit.
pub struct SnapshotTransfer {
    pub from: NodeId,
    pub job: SendJob,
    pub done: SendDone,
}

/// Replies to the sender of a snapshot exactly once, also if the receiver crashes.
pub struct Receipt(Option<SendDone>);

impl Receipt {
    pub fn new(done: SendDone) -> Self {
        Self(Some(done))
    }

    pub fn reply(mut self, installed: bool) {
        if let Some(done) = self.0.take() {
            done(installed);
        }
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(false);
        }
    }
}

/// Work for the snapshot thread.
pub enum SnapshotJob {
    Install(StagedSnapshot, InstallDone),
    Discard(StagedSnapshot),
    Finish(RangeId),
}

/// Looks up a replica's handle.
type HandleLookup = Box<dyn Fn(RangeId) -> Option<Arc<ReplicaHandle>> + Send + Sync>;

/// The transport and the snapshot worker of a node, from its start to its crash.
pub struct SimTransport {
    node_id: NodeId,
    pub packets: Mutex<Vec<Packet>>,
    /// Frames without messages: the receiver, and a notice if there is one.
    pub frames: Mutex<Vec<(NodeId, Option<RangeNotice>)>>,
    pub transfers: Mutex<Vec<SnapshotTransfer>>,
    pub jobs: Mutex<VecDeque<SnapshotJob>>,
    pub unreachable: Mutex<BTreeSet<NodeId>>,
    handles: OnceLock<HandleLookup>,
    /// Descriptions of messages that were sent too early.
    pub early_messages: Mutex<Vec<String>>,
}

impl SimTransport {
    pub fn new(node_id: NodeId) -> Self {
        Self {
            node_id,
            packets: Mutex::default(),
            frames: Mutex::default(),
            transfers: Mutex::default(),
            jobs: Mutex::default(),
            unreachable: Mutex::default(),
            handles: OnceLock::new(),
            early_messages: Mutex::default(),
        }
    }

    /// Enables checking every message against the state of its sender's handle.
    pub fn check_against(&self, handles: HandleLookup) {
        self.handles.get_or_init(|| handles);
    }

    fn check(&self, outbound: &Outbound) -> Result<(), String> {
        let handle = self.handles.get().and_then(|find| find(outbound.range_id));
        let handle = handle.filter(|handle| handle.replica_id() == outbound.from_replica);
        match (handle, &outbound.message) {
            (Some(handle), Some(message)) => withdrawn_first::check(&handle, message),
            _ => Ok(()),
        }
    }
}

impl RaftSender for SimTransport {
    fn send(&self, messages: Vec<Outbound>) {
        let early = messages.iter().filter_map(|message| self.check(message).err());
        self.early_messages.lock().extend(early);
        let from_node = self.node_id;
        self.packets.lock().extend(messages.into_iter().map(|message| Packet {
            to: message.to_node,
            inbound: Inbound {
                from_node,
                range_id: message.range_id,
                from_replica: message.from_replica,
                to_replica: message.to_replica,
                epoch: message.epoch,
                span: (*message.span).clone(),
                message: message.message,
                removal_proof: message.removal_proof.map(|range| (*range).clone()),
                support_epoch: message.support_epoch,
            },
            header: None,
        }));
    }

    fn attach(&self, attachments: Vec<(NodeId, Attachment)>) {
        for (to, attachment) in attachments {
            let Attachment::Notice(notice) = attachment else { continue };
            let handle = self.handles.get().and_then(|find| find(RangeId(notice.range_id)));
            let early = handle.and_then(|it| withdrawn_first::check_notice(&it, to, &notice).err());
            self.early_messages.lock().extend(early);
            self.frames.lock().push((to, Some(notice)));
        }
    }

    fn request_frame(&self, to: NodeId) {
        self.frames.lock().push((to, None));
    }

    fn gets_rounds(&self, _node_id: NodeId) -> bool {
        true
    }

    fn is_unreachable(&self, node_id: NodeId) -> bool {
        self.unreachable.lock().contains(&node_id)
    }
}

impl Snapshots for SimTransport {
    fn send(&self, job: SendJob, done: SendDone) {
        self.transfers.lock().push(SnapshotTransfer { from: self.node_id, job, done });
    }

    fn install(&self, staged: StagedSnapshot, done: InstallDone) {
        self.jobs.lock().push_back(SnapshotJob::Install(staged, done));
    }

    fn finish(&self, range_id: RangeId) {
        self.jobs.lock().push_back(SnapshotJob::Finish(range_id));
    }

    fn discard(&self, staged: StagedSnapshot) {
        self.jobs.lock().push_back(SnapshotJob::Discard(staged));
    }
}
