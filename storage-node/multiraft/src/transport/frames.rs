//! The frames of one outgoing stream. Each carries the support of the moment at which it is made.

use super::metrics;
use super::queue::{PeerQueue, Queued};
use super::turns::RangeTurns;
use super::window::{FrameLimits, SendWindow};
use prost::Message as _;
use rangedb_host::{SystemRandom, fault_point};
use rangedb_placement_client::GuardedJobs;
use rangedb_proto::internal::v1 as wire;
use rangedb_replica::support::SupportTable;
use rangedb_service::disk::SharedDiskState;
use rangedb_types::{NodeId, Random as _};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// The size of the pieces at a fault point, which cuts nearly every message.
const FAULT_PIECE_BYTES: usize = 24;

/// The state of this node, which every frame contains.
pub(super) struct OwnState {
    pub disk: Arc<SharedDiskState>,
    pub is_stalled: AtomicBool,
    pub reaches_placement: AtomicBool,
    pub support: Arc<SupportTable>,
    pub guarded_jobs: OnceLock<Arc<GuardedJobs>>,
}

pub(super) struct FrameSource {
    to: NodeId,
    own: Arc<OwnState>,
    /// Empty between frames, and kept for its capacity.
    arrived: Vec<Queued>,
    turns: RangeTurns,
    window: SendWindow,
    /// False once the receiver was told that no job has a guard.
    must_name_jobs: bool,
    /// Set by the call that returns the receipts of this stream.
    pub newest_receipt: Arc<AtomicU64>,
}

impl FrameSource {
    pub fn new(from: NodeId, to: NodeId, own: Arc<OwnState>) -> Self {
        let (turns, window) = (RangeTurns::new(from), SendWindow::new(SystemRandom.next_u64()));
        Self {
            to,
            own,
            arrived: Vec::new(),
            turns,
            window,
            must_name_jobs: true,
            newest_receipt: Arc::default(),
        }
    }

    /// Waits until something may be sent. A heartbeat is sent even if the window is full.
    pub async fn next_frame(&mut self, queue: &PeerQueue) -> wire::RaftMessages {
        loop {
            let is_heartbeat_due = queue.take(&mut self.arrived);
            let now = Instant::now();
            let limits = self.frame_limits(now);
            let before = self.turns.waiting;
            let content = self.turns.next_frame(&mut self.arrived, limits);
            if self.turns.waiting != before {
                queue.set_taken(self.turns.waiting);
            }
            if limits.piece_bytes == FAULT_PIECE_BYTES && content.is_some() {
                // Lets further messages arrive, as a narrow link would.
                tokio::task::yield_now().await;
            }
            if content.is_some() || is_heartbeat_due {
                return self.with_header(content.unwrap_or_default(), now);
            }
            queue.changed.notified().await;
        }
    }

    fn frame_limits(&mut self, now: Instant) -> FrameLimits {
        self.window.record_receipt(self.newest_receipt.load(Ordering::Acquire), now);
        let limits = self.window.frame_limits(now);
        if fault_point!(refuse "a message is cut into pieces") {
            return FrameLimits { piece_bytes: FAULT_PIECE_BYTES, ..limits };
        }
        limits
    }

    fn guarded_jobs(&mut self) -> Option<wire::GuardedJobIds> {
        let jobs =
            self.own.guarded_jobs.get().filter(|it| self.must_name_jobs || !it.is_empty())?;
        let (version, ids) = jobs.named();
        self.must_name_jobs = !ids.is_empty();
        Some(wire::GuardedJobIds { version: version.0, ids })
    }

    /// Completes a frame, and counts it as sent.
    pub fn with_header(
        &mut self,
        mut frame: wire::RaftMessages,
        now: Instant,
    ) -> wire::RaftMessages {
        frame.disk = wire::DiskState::from(self.own.disk.state()).into();
        frame.is_stalled = self.own.is_stalled.load(Ordering::Relaxed);
        frame.reaches_placement = self.own.reaches_placement.load(Ordering::Relaxed);
        frame.support = Some(self.own.support.header(self.to));
        frame.guarded_jobs = self.guarded_jobs();
        let bytes = frame.encoded_len();
        frame.receipt = self.window.record_frame(bytes, now);
        let begins_message =
            frame.piece.as_ref().is_some_and(|it| it.offset == 0 && it.range_id != 0);
        let messages = frame.messages.len() + frame.notices.len() + usize::from(begins_message);
        metrics::SENT.inc_by(messages as u64);
        metrics::SENT_BYTES.inc_by(bytes as u64);
        metrics::FRAME_MESSAGES.observe(messages as f64);
        frame
    }
}
