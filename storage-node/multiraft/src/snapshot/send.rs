//! Sends snapshots: a blocking reader of the engine feeds a stream, as fast as the receiver and the bandwidth limit
//! allow.

use super::chunk::FORMAT;
use super::inbox::is_connection_failure;
use super::metrics::{self, failed};
use super::reader::{OUTDATED, ReadFailure, SnapshotReader};
use super::send_attempts::{FailureKind, SendAttempts};
use super::{SendJob, SnapshotError, SnapshotSettings};
use crate::transport::{AddressBook, NodeIdentity, Outbound, encode, hello};
use futures::StreamExt as _;
use futures::stream::{self, Stream};
use parking_lot::Mutex;
use rangedb_host::{SystemRandom, blocking, catch_panic};
use rangedb_mvcc::state::{LevelState, RangeRecord as _};
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::raft_transport_client::RaftTransportClient;
use rangedb_proto::internal::v1::snapshot_part::Part;
use rangedb_service::error_chain;
use rangedb_service::settings::Period;
use rangedb_types::bandwidth::transfer_time;
use rangedb_types::{NodeId, Pacer, Random as _};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use tonic::transport::Channel;

/// The burst of the bandwidth limit: outgoing snapshots may save up unused bandwidth for at most this long.
const BURST: Duration = Duration::from_millis(250);
/// Maximum number of snapshots that wait to be sent. Each holds a snapshot of the engine.
const SENDS_WAITING_MAX: usize = 32;
/// Maximum number of chunks that are read before the connection accepts them.
const CHUNKS_AHEAD: usize = 4;
/// How often a transfer is checked for a stall, and a waiting snapshot for changes of its range.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// The receiver gets `receipt_timeout` for so many bytes of a snapshot.
const BYTES_PER_RECEIPT_TIMEOUT: u64 = 512 << 20;

/// State shared by all outgoing snapshots.
pub(super) struct Sender {
    identity: NodeIdentity,
    addresses: Arc<AddressBook>,
    settings: SnapshotSettings,
    pacer: Arc<Mutex<Pacer<Instant>>>,
    queue_slots: Arc<Semaphore>,
    send_slots: Semaphore,
    pub attempts: Arc<SendAttempts>,
    cancel: CancellationToken,
}

/// Maximum number of times that a snapshot is resumed after its stream broke.
const RESUMPTIONS_MAX: u32 = 5;
const RESUMPTION_PAUSE: Duration = Duration::from_millis(500);

/// Why a snapshot was not sent.
struct SendFailure {
    reason: String,
    cause: FailureCause,
}

enum FailureCause {
    Final,
    /// This node or the receiver is busy with other snapshots, or this one was withdrawn.
    Busy,
    /// The connection broke; the receiver may have kept the chunks that arrived.
    ConnectionBroken {
        /// The whole snapshot had been passed to the connection.
        all_sent: bool,
    },
}

impl SendFailure {
    fn of(reason: impl ToString) -> Self {
        Self { reason: reason.to_string(), cause: FailureCause::Final }
    }

    fn busy(reason: &str) -> Self {
        Self { reason: reason.to_owned(), cause: FailureCause::Busy }
    }
}

/// The progress of a transfer.
struct TransferProgress {
    last: Instant,
    /// The sizes of the last two parts. The connection takes a part before it has sent the previous one.
    unsent_bytes: [usize; 2],
    /// The size of the snapshot, once all of it was sent. The receiver is then installing it.
    total_bytes: Option<u64>,
}

impl Sender {
    pub fn new(
        identity: NodeIdentity,
        addresses: Arc<AddressBook>,
        settings: SnapshotSettings,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            identity,
            addresses,
            pacer: Arc::new(Mutex::new(Pacer::new(settings.bandwidth.0, BURST, Instant::now()))),
            queue_slots: Arc::new(Semaphore::new(SENDS_WAITING_MAX + settings.sends_max)),
            send_slots: Semaphore::new(settings.sends_max),
            attempts: Arc::default(),
            settings,
            cancel,
        }
    }

    /// Returns true if the peer installed the snapshot. After a failure it returns only after a pause, because Raft
    /// retries at once.
    pub fn send(self: Arc<Self>, job: SendJob) -> impl Future<Output = bool> + Send {
        let (range_id, index) = (job.descriptor.range_id, job.position.index);
        let (to_node, to_replica) = (job.to_node, job.to_replica);
        // Without a slot the job is dropped here, because its snapshot of the engine must not be held during the pause.
        let queued = Arc::clone(&self.queue_slots).try_acquire_owned().map(|slot| (job, slot));
        async move {
            self.attempts.begin(range_id, to_replica, Instant::now());
            let outcome = match queued {
                Ok((job, _slot)) => self
                    .cancel
                    .run_until_cancelled(self.run(job))
                    .await
                    .unwrap_or_else(|| Err(SendFailure::of(SnapshotError::Stopping))),
                Err(_) => Err(SendFailure::busy("too many snapshots wait to be sent")),
            };
            let Err(SendFailure { reason, cause }) = outcome else {
                metrics::SENT.inc();
                self.attempts.succeeded(to_replica);
                tracing::info!(%range_id, %to_node, %to_replica, index, "sent a snapshot");
                return true;
            };
            let kind = match cause {
                FailureCause::Busy => FailureKind::Busy,
                _ => FailureKind::Failed,
            };
            let now = Instant::now();
            let (pause, is_first) = self.attempts.failed(to_replica, kind, &reason, now);
            match kind {
                FailureKind::Failed => {
                    metrics::FAILURES.with_label_values(&[failed::SEND]).inc();
                    // Single failures are expected: the receiver has not applied a split yet, was removed, or stops.
                    if self.attempts.keeps_failing(to_replica, now) {
                        tracing::warn!(%range_id, %to_node, %to_replica, reason, "a snapshot was not sent");
                    } else {
                        tracing::info!(%range_id, %to_node, %to_replica, reason, "a snapshot was not sent");
                    }
                }
                FailureKind::Busy if is_first => {
                    tracing::info!(%range_id, %to_node, %to_replica, reason, "a snapshot must wait");
                }
                FailureKind::Busy => {
                    tracing::debug!(%range_id, %to_node, %to_replica, reason, "a snapshot must still wait");
                }
            }
            self.cancel.run_until_cancelled(tokio::time::sleep(pause)).await;
            false
        }
    }

    async fn run(&self, job: SendJob) -> Result<(), SendFailure> {
        let outdated = async {
            while !job.is_outdated() {
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        };
        let _running = tokio::select! {
            biased;
            () = outdated => return Err(SendFailure::busy(OUTDATED)),
            slot = self.send_slots.acquire() => slot.map_err(SendFailure::of)?,
        };
        self.attempts.leave_queue(job.to_replica, Instant::now());
        let timer = metrics::SEND_SECONDS.start_timer();
        let reader = Arc::new(SnapshotReader::new(job));
        let job = &reader.job;
        let transfer_id = SystemRandom.next_u64().max(1);
        let mut sent = self.stream(&reader, transfer_id, 0).await;
        for _ in 0..RESUMPTIONS_MAX {
            let Err(SendFailure { reason, cause: FailureCause::ConnectionBroken { all_sent } }) =
                &sent
            else {
                break;
            };
            let (range_id, to_node) = (job.descriptor.range_id, job.to_node);
            tracing::info!(%range_id, %to_node, reason, "the stream of a snapshot broke");
            let all_sent = *all_sent;
            sent = match self.received_chunks(job, transfer_id).await {
                // All chunks were sent and none is kept for resumption, so the receiver may already be installing the
                // snapshot. The transfer is not restarted.
                Ok(0) if all_sent => break,
                Ok(chunks) => {
                    metrics::RESUMED.inc();
                    self.stream(&reader, transfer_id, chunks).await
                }
                Err(SendFailure { reason, .. }) => {
                    Err(SendFailure { reason, cause: FailureCause::ConnectionBroken { all_sent } })
                }
            };
        }
        match sent {
            Ok(()) => timer.observe_duration(),
            Err(_) => drop(timer.stop_and_discard()),
        }
        sent
    }

    async fn connect(&self, to: NodeId) -> Result<RaftTransportClient<Channel>, SendFailure> {
        let unknown = || SendFailure::of(format!("node {to} has no known address"));
        let address = self.addresses.get(to).ok_or_else(unknown)?;
        let endpoint = self.addresses.endpoint(&address).map_err(SendFailure::of)?;
        let channel = endpoint.connect().await.map_err(|it| SendFailure::of(error_chain(&it)))?;
        Ok(RaftTransportClient::new(channel))
    }

    /// Asks the receiver how many chunks it kept, once it has noticed that the stream broke.
    async fn received_chunks(&self, job: &SendJob, transfer_id: u64) -> Result<u64, SendFailure> {
        let ask = async {
            loop {
                tokio::time::sleep(RESUMPTION_PAUSE).await;
                let hello = Some(hello(self.identity, job.to_node));
                let request = wire::SnapshotProgressRequest { hello, transfer_id };
                let answer = self.connect(job.to_node).await?.snapshot_progress(request).await;
                let answer = answer.map_err(|it| SendFailure::of(it.message()))?.into_inner();
                if !answer.is_arriving {
                    return Ok(answer.chunks);
                }
            }
        };
        let limit = self.settings.stall_timeout;
        let answer = tokio::time::timeout(limit.get(), ask).await;
        answer.map_err(|_| SendFailure::of(format!("the receiver did not answer for {limit}")))?
    }

    /// Sends the snapshot, starting with `first_chunk`, and waits until it is installed.
    async fn stream(
        &self,
        reader: &Arc<SnapshotReader>,
        transfer_id: u64,
        first_chunk: u64,
    ) -> Result<(), SendFailure> {
        let job = &reader.job;
        let mut client = self.connect(job.to_node).await?;
        let progress = Arc::new(Mutex::new(TransferProgress {
            last: Instant::now(),
            unsent_bytes: [0; 2],
            total_bytes: None,
        }));
        let header = self.header(job, transfer_id, first_chunk).map_err(SendFailure::of)?;
        let (parts, receiver) = mpsc::channel(CHUNKS_AHEAD);
        // Stops the reader, however this function returns.
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let reader = Arc::clone(reader);
        // A reader that stops early ends the stream, and the receiver then drops what it has staged.
        let reader = blocking(move || reader.read(first_chunk, &parts, &stop));
        let stream = throttled(header, receiver, Arc::clone(&self.pacer), Arc::clone(&progress));
        let call = client.snapshot(stream);
        let receipt = tokio::select! {
            receipt = call => receipt.map_err(|status| {
                let all_sent = progress.lock().total_bytes.is_some();
                let cause = match status.code() {
                    Code::ResourceExhausted => FailureCause::Busy,
                    _ if is_connection_failure(&status) => FailureCause::ConnectionBroken { all_sent },
                    _ => FailureCause::Final,
                };
                SendFailure { reason: status.message().to_owned(), cause }
            }),
            stalled = self.wait_for_stall(&progress) => Err(SendFailure::of(stalled)),
        };
        drop(guard);
        // A failed call also stops the reader, so the call's error takes precedence if both have failed.
        let read =
            catch_panic(reader).await.map_err(|_| SendFailure::of("reading the range panicked"))?;
        let receipt = match (read, receipt) {
            (Ok(()), receipt) => receipt?.into_inner(),
            (Err(ReadFailure::Withdrawn(reason)), _) => return Err(SendFailure::busy(reason)),
            (Err(_), Err(failure)) => return Err(failure),
            (Err(ReadFailure::Failed(error)), Ok(_)) => return Err(SendFailure::of(error)),
        };
        if !receipt.installed {
            return Err(SendFailure::of(format!("the receiver rejected it: {}", receipt.reason)));
        }
        Ok(())
    }

    /// Returns when the receiver has made no progress for too long.
    async fn wait_for_stall(&self, progress: &Mutex<TransferProgress>) -> String {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            let TransferProgress { last, unsent_bytes, total_bytes } = *progress.lock();
            let (what, limit) = match total_bytes {
                Some(bytes) => ("install it", install_time(&self.settings, bytes)),
                None => ("accept any data", self.settings.stall_timeout),
            };
            if last.elapsed() > limit.get().saturating_add(transfer_time(unsent_bytes.iter().sum()))
            {
                return format!("the receiver did not {what} for {limit}");
            }
        }
    }

    fn header(
        &self,
        job: &SendJob,
        transfer_id: u64,
        first_chunk: u64,
    ) -> Result<wire::SnapshotPart, SnapshotError> {
        let range = &job.descriptor;
        let outbound = Outbound {
            to_node: job.to_node,
            range_id: range.range_id,
            from_replica: job.from_replica,
            to_replica: job.to_replica,
            epoch: range.epoch,
            span: Arc::new(range.span.clone()),
            message: Some(job.message.clone()),
            removal_proof: None,
            support_epoch: None,
        };
        // This read need not leave the async runtime: the record is short, and was cached when the snapshot was taken.
        let level = LevelState::load(job.data.as_ref(), range.range_id)?.unwrap_or_default().level;
        Ok(part(Part::Header(wire::SnapshotHeader {
            hello: Some(hello(self.identity, job.to_node)),
            format: FORMAT,
            range: Some(range.as_ref().into()),
            message: Some(encode(&outbound, self.identity.node_id)),
            transfer_id,
            first_chunk,
            feature_level: level.get().into(),
        })))
    }
}

fn part(part: Part) -> wire::SnapshotPart {
    wire::SnapshotPart { part: Some(part) }
}

/// The time in which the receiver must install a snapshot of this size.
fn install_time(settings: &SnapshotSettings, bytes: u64) -> Period {
    let parts = u32::try_from(bytes.div_ceil(BYTES_PER_RECEIPT_TIMEOUT)).unwrap_or(u32::MAX);
    Period(settings.receipt_timeout.get().saturating_mul(parts.max(1)))
}

fn throttled(
    header: wire::SnapshotPart,
    parts: mpsc::Receiver<wire::SnapshotPart>,
    pacer: Arc<Mutex<Pacer<Instant>>>,
    progress: Arc<Mutex<TransferProgress>>,
) -> impl Stream<Item = wire::SnapshotPart> + Send + 'static {
    let rest = stream::unfold(parts, move |mut parts| {
        let (pacer, progress) = (Arc::clone(&pacer), Arc::clone(&progress));
        async move {
            let part = parts.recv().await?;
            if let Some(Part::Chunk(chunk)) = &part.part {
                let wait = pacer.lock().reserve(chunk.entries.len() as u64, Instant::now());
                if !wait.is_zero() {
                    tokio::time::sleep(wait).await;
                }
                metrics::SENT_BYTES.inc_by(chunk.entries.len() as u64);
            }
            let total_bytes = match &part.part {
                Some(Part::End(totals)) => Some(totals.bytes),
                _ => None,
            };
            let unsent_bytes =
                [progress.lock().unsent_bytes[1], prost::Message::encoded_len(&part)];
            *progress.lock() = TransferProgress { last: Instant::now(), unsent_bytes, total_bytes };
            Some((part, parts))
        }
    });
    stream::once(async { header }).chain(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_for_an_installation_grows_with_the_snapshot() {
        let seconds = |bytes| install_time(&SnapshotSettings::default(), bytes).get().as_secs();
        assert_eq!([0, 512 << 20, 4 << 30].map(seconds), [120, 120, 960]);
    }
}
