//! Receives snapshots: stages a stream on disk, verifies it and delivers it to the store.

use super::chunk::{FORMAT, Totals};
use super::interrupted::{ActiveStream, InterruptedTransfer, InterruptedTransfers};
use super::metrics::{self, failed};
use super::stage::{StagedFolder, Staging};
use super::{
    DeliveryDone, Result, SnapshotError, SnapshotReceiver, SnapshotSettings, StagedSnapshot,
};
use crate::transport::{NodeIdentity, check_hello, decode_inbound};
use raft::eraftpb::MessageType;
use rangedb_engine::Keyring;
use rangedb_host::{SystemRandom, blocking, catch_panic};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::snapshot_part::Part;
use rangedb_raft_log::LogPosition;
use rangedb_service::disk::SharedDiskState;
use rangedb_types::{DiskState, FeatureLevel, Random as _, RangeDescriptor, SupportedLevels};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tonic::{Status, Streaming};

/// Maximum number of received chunks that wait to be written to disk.
const CHUNKS_AHEAD: usize = 4;
/// The free disk space is checked each time this many bytes have arrived.
const SPACE_CHECK_BYTES: u64 = 16 << 20;

/// Receives snapshots from other nodes.
pub struct SnapshotInbox {
    identity: NodeIdentity,
    dir: PathBuf,
    settings: SnapshotSettings,
    /// Snapshots are accepted if their data requires one of these feature levels.
    pub supported: SupportedLevels,
    receiver: Arc<dyn SnapshotReceiver>,
    slots: Arc<Semaphore>,
    interrupted: Arc<InterruptedTransfers>,
    /// Snapshots are rejected while this disk is nearly full.
    pub disk: Arc<SharedDiskState>,
    /// Encrypts staged chunks. It must be that of the engine that installs them.
    pub keyring: Option<Keyring>,
}

/// A transfer whose stream has begun.
struct IncomingTransfer {
    metadata: StagedSnapshot,
    slot: OwnedSemaphorePermit,
    /// The chunks that arrived before an earlier stream broke.
    staging: Option<Staging>,
    transfer_id: u64,
    _stream: ActiveStream,
}

impl SnapshotInbox {
    /// Creates an inbox that stages snapshots in `dir`. Pass the same folder to `recover` at the next start.
    pub fn new(
        identity: NodeIdentity,
        dir: PathBuf,
        settings: SnapshotSettings,
        receiver: Arc<dyn SnapshotReceiver>,
    ) -> Self {
        Self {
            identity,
            dir,
            supported: SupportedLevels::THIS_RELEASE,
            receiver,
            slots: Arc::new(Semaphore::new(settings.receives_max)),
            interrupted: InterruptedTransfers::new(settings.stall_timeout.get()),
            settings,
            disk: Arc::default(),
            keyring: None,
        }
    }

    /// Returns how many chunks are kept of a snapshot whose stream broke.
    pub(crate) fn progress(
        &self,
        request: &wire::SnapshotProgressRequest,
    ) -> Result<wire::SnapshotProgressResponse, Status> {
        let from = check_hello(self.identity, request.hello.as_ref())?;
        let (chunks, is_arriving) = self.interrupted.progress(from, request.transfer_id);
        Ok(wire::SnapshotProgressResponse { chunks, is_arriving })
    }

    /// Receives one snapshot; returns when it is installed or rejected.
    pub(crate) async fn receive(
        &self,
        mut parts: Streaming<wire::SnapshotPart>,
    ) -> Result<wire::SnapshotResponse, Status> {
        let result = self.stage(&mut parts).await;
        let (staged, slot) = result.inspect_err(|_| {
            metrics::FAILURES.with_label_values(&[failed::RECEIVE]).inc();
        })?;
        metrics::RECEIVED.inc();
        let (reply, answer) = oneshot::channel();
        self.receiver.deliver_snapshot(
            staged,
            Box::new(move |result| {
                drop(slot);
                // The sender may have timed out; the snapshot stays installed, and the send error is ignored.
                let _ = reply.send(result);
            }),
        );
        match answer.await {
            Ok(Ok(())) => Ok(wire::SnapshotResponse { installed: true, reason: String::new() }),
            Ok(Err(reason)) => Ok(wire::SnapshotResponse { installed: false, reason }),
            Err(_) => Err(Status::unavailable("the node is stopping")),
        }
    }

    async fn stage(
        &self,
        parts: &mut Streaming<wire::SnapshotPart>,
    ) -> Result<(StagedSnapshot, OwnedSemaphorePermit), Status> {
        let Part::Header(header) = self.next(parts).await? else {
            return Err(Status::invalid_argument("a snapshot begins with its header"));
        };
        let metadata = self.read_header(&header)?;
        self.offer(&metadata).await?;
        let transfer = self.begin_transfer(&header, metadata)?;
        let (chunks, receiver) = mpsc::channel(CHUNKS_AHEAD);
        let (reserve, interrupted) = (self.settings.disk_reserve.0, Arc::clone(&self.interrupted));
        let keyring = self.keyring.clone();
        // A blocking task writes the chunks to disk, and ends at the latest when `chunks` is dropped. That task also
        // saves an interrupted transfer for resumption, because this future may be dropped when the connection breaks.
        let writer = blocking(move || {
            write_chunks(transfer, receiver, reserve, &interrupted, keyring.as_ref())
        });
        let forwarded = self.forward(parts, &chunks).await;
        if forwarded.as_ref().is_err_and(|status| !is_connection_failure(status)) {
            // If the writer has ended, it has already removed the staged chunks.
            let _ = chunks.send(StagingInput::Refused).await;
        }
        drop(chunks);
        let written =
            catch_panic(writer).await.map_err(|_| Status::internal("staging panicked"))?;
        // A failure to write the chunks also makes `forward` fail, with `Aborted`. The write error is then the cause,
        // and is the one to report.
        match (written, forwarded) {
            (Ok(Some((folder, mut metadata, slot))), Ok(())) => {
                metadata.path = folder.into_path();
                Ok((metadata, slot))
            }
            (Ok(_), Err(status)) => Err(status),
            (Ok(None), Ok(())) => Err(Status::aborted("the snapshot has no end")),
            (Err(_), Err(status)) if status.code() != tonic::Code::Aborted => Err(status),
            (Err(error), _) => Err(Status::aborted(error.to_string())),
        }
    }

    /// Fails if the store would reject the snapshot now, so that its data is not sent in vain.
    async fn offer(&self, metadata: &StagedSnapshot) -> Result<(), Status> {
        let (reply, answer) = oneshot::channel();
        // The connection may have broken; the send error is ignored.
        let done: DeliveryDone = Box::new(move |result| drop(reply.send(result)));
        self.receiver.offer_snapshot(metadata.descriptor.clone(), metadata.to_replica, done);
        let answer = answer.await.map_err(|_| Status::unavailable("the node is stopping"))?;
        answer.map_err(|reason| {
            Status::failed_precondition(format!("the receiver refused the transfer: {reason}"))
        })
    }

    /// Begins a new transfer, or resumes one whose stream broke.
    fn begin_transfer(
        &self,
        header: &wire::SnapshotHeader,
        metadata: StagedSnapshot,
    ) -> Result<IncomingTransfer, Status> {
        if self.disk.state() >= DiskState::Tight {
            // Not `RESOURCE_EXHAUSTED`, which means that the receiver is busy: placement must learn of this failure and
            // choose another node.
            let reason = "the disk of this node has no space for snapshots";
            return Err(Status::failed_precondition(reason));
        }
        let transfer_id = header.transfer_id;
        let _stream = self.interrupted.begin_stream(metadata.from_node, transfer_id);
        if header.first_chunk > 0 {
            let transfer = self.interrupted.take(metadata.from_node, header.transfer_id);
            let transfer = transfer.filter(|it| it.is_continued_by(&metadata, header.first_chunk));
            let InterruptedTransfer { staging, metadata, slot } = transfer.ok_or_else(|| {
                Status::failed_precondition(
                    "no part of this snapshot was kept; send all of it again",
                )
            })?;
            return Ok(IncomingTransfer {
                metadata,
                slot,
                staging: Some(staging),
                transfer_id,
                _stream,
            });
        }
        let free = || Arc::clone(&self.slots).try_acquire_owned();
        let slot = free().or_else(|_| {
            self.interrupted.drop_oldest();
            free()
        });
        let slot = slot.map_err(|_| {
            Status::resource_exhausted("too many snapshots are being received; try again later")
        })?;
        Ok(IncomingTransfer { metadata, slot, staging: None, transfer_id, _stream })
    }

    async fn next(&self, parts: &mut Streaming<wire::SnapshotPart>) -> Result<Part, Status> {
        let limit = self.settings.stall_timeout;
        let next = unless_silent(limit.get(), parts.message()).await;
        let part = next.ok_or_else(|| {
            Status::deadline_exceeded(format!("the sender sent nothing for {limit}"))
        })??;
        part.and_then(|part| part.part)
            .ok_or_else(|| Status::invalid_argument("the stream ended before the snapshot did"))
    }

    async fn forward(
        &self,
        parts: &mut Streaming<wire::SnapshotPart>,
        chunks: &mpsc::Sender<StagingInput>,
    ) -> Result<(), Status> {
        let stopped = |_| Status::aborted("staging stopped");
        loop {
            match self.next(parts).await? {
                Part::Chunk(chunk) => {
                    metrics::RECEIVED_BYTES.inc_by(chunk.entries.len() as u64);
                    chunks.send(StagingInput::Chunk(chunk)).await.map_err(stopped)?;
                }
                Part::End(totals) => {
                    metrics::SIZE_BYTES.observe(totals.bytes as f64);
                    return chunks.send(StagingInput::End(totals)).await.map_err(stopped);
                }
                Part::Header(_) => {
                    return Err(Status::invalid_argument("a snapshot has one header"));
                }
            }
        }
    }

    /// Checks the header and returns the description of the snapshot.
    fn read_header(&self, header: &wire::SnapshotHeader) -> Result<StagedSnapshot, Status> {
        let from_node = check_hello(self.identity, header.hello.as_ref())?;
        if header.format != FORMAT {
            return Err(Status::failed_precondition(format!(
                "the snapshot has format {}, this node reads format {FORMAT}",
                header.format
            )));
        }
        let level = FeatureLevel::from_wire(header.feature_level);
        self.supported.check(level).map_err(|error| {
            Status::failed_precondition(format!("the snapshot cannot be read: {error}"))
        })?;
        let malformed = Status::invalid_argument;
        let range = header.range.as_ref().ok_or_else(|| malformed("a snapshot without a range"))?;
        let descriptor = RangeDescriptor::try_from(range)?;
        let message =
            header.message.as_ref().ok_or_else(|| malformed("a snapshot without its message"))?;
        let inbound = decode_inbound(from_node, message)?;
        let message = inbound.message.ok_or_else(|| malformed("a snapshot without its message"))?;
        let ours = descriptor.replica_on(self.identity.node_id).map(|replica| replica.replica_id);
        if message.get_msg_type() != MessageType::MsgSnapshot
            || inbound.range_id != descriptor.range_id
            || ours != Some(inbound.to_replica)
        {
            return Err(malformed("the snapshot's message and range do not match this node"));
        }
        let metadata = message.get_snapshot().get_metadata();
        let position = LogPosition { index: metadata.index, term: metadata.term };
        let folder = format!(
            "{}-{}-{:08x}",
            inbound.to_replica,
            position.index,
            SystemRandom.below(1 << 32)
        );
        Ok(StagedSnapshot {
            from_node,
            to_replica: inbound.to_replica,
            from_replica: inbound.from_replica,
            descriptor,
            position,
            message,
            path: self.dir.join(folder),
            remainder_closed: None,
        })
    }
}

/// Input of the thread that writes the staged chunks.
enum StagingInput {
    Chunk(wire::SnapshotChunk),
    End(Totals),
    /// The sender violated the protocol: the chunks are removed.
    Refused,
}

/// True if a stream ended because of the connection or the process, and not because of the snapshot.
pub(super) fn is_connection_failure(status: &Status) -> bool {
    use tonic::Code;
    matches!(
        status.code(),
        Code::Unavailable
            | Code::Unknown
            | Code::Cancelled
            | Code::Internal
            | Code::DeadlineExceeded
    )
}

/// `None` if the stream ended before the snapshot was complete. If the connection broke, the staged chunks are kept so
/// that the sender can resume.
fn write_chunks(
    transfer: IncomingTransfer,
    mut chunks: mpsc::Receiver<StagingInput>,
    reserve: u64,
    interrupted: &Arc<InterruptedTransfers>,
    keyring: Option<&Keyring>,
) -> Result<Option<(StagedFolder, StagedSnapshot, OwnedSemaphorePermit)>> {
    // `_stream` marks the transfer as being received, and must live until an interrupted transfer is saved below. A
    // sender that asked for its progress in between would find no chunks, and start from the beginning.
    let IncomingTransfer { metadata, slot, staging, transfer_id, _stream } = transfer;
    let path = metadata.path.clone();
    let mut staging = match staging {
        Some(staging) => staging,
        None => Staging::begin(path.clone(), &metadata.descriptor, keyring)?,
    };
    check_space(&path, reserve)?;
    let mut unchecked = 0;
    while let Some(next) = rangedb_host::thread::block_on(chunks.recv()) {
        let chunk = match next {
            StagingInput::Chunk(chunk) => chunk,
            StagingInput::End(totals) => {
                return Ok(Some((staging.finish(totals)?, metadata, slot)));
            }
            StagingInput::Refused => return Ok(None),
        };
        unchecked += chunk.entries.len() as u64;
        if unchecked >= SPACE_CHECK_BYTES {
            check_space(&path, reserve)?;
            unchecked = 0;
        }
        staging.add(&chunk)?;
    }
    interrupted.add(transfer_id, InterruptedTransfer { staging, metadata, slot });
    Ok(None)
}

/// Checks the free disk space: the installation needs about as much as the staged chunks.
fn check_space(path: &Path, reserve: u64) -> Result<()> {
    let free = rangedb_host::disk_space(path).map_err(SnapshotError::io(path))?.free_bytes;
    if free < reserve { Err(SnapshotError::NoSpace { free, reserve }) } else { Ok(()) }
}

/// Waits for a message; `None` if none of its bytes arrive for `limit`. A chunk with a large value may take much longer
/// as a whole. tonic does not show a partial message, but wakes the task for each of its HTTP/2 frames.
async fn unless_silent<T>(limit: Duration, message: impl Future<Output = T>) -> Option<T> {
    let mut message = pin!(message);
    let mut silence = pin!(tokio::time::sleep(limit));
    std::future::poll_fn(|context| {
        if let Poll::Ready(message) = message.as_mut().poll(context) {
            return Poll::Ready(Some(message));
        }
        if Instant::now() < silence.deadline() {
            silence.set(tokio::time::sleep(limit));
        }
        silence.as_mut().poll(context).map(|()| None)
    })
    .await
}
