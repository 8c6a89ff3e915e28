//! Reads the chunks of an outgoing snapshot, on a thread that may block.

use super::chunk::{ChunkStart, read_range_from};
use super::{SendJob, SnapshotError};
use parking_lot::Mutex;
use rangedb_proto::internal::v1 as wire;
use rangedb_proto::internal::v1::snapshot_part::Part;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// A resumed transfer reads fewer chunks than this again, so that its receiver does not time out meanwhile.
const CHUNKS_PER_START: u64 = 64;

pub(super) const OUTDATED: &str = "its range has other bounds or another leader";
const TOO_LARGE: &str = "its range is larger than counted, and is cut first";

/// Why a snapshot was not read to its end.
pub(super) enum ReadFailure {
    /// Another snapshot is better; nothing is wrong.
    Withdrawn(&'static str),
    Failed(SnapshotError),
}

/// Reads one snapshot, once for each of its streams.
pub(super) struct SnapshotReader {
    pub job: SendJob,
    /// Where every `CHUNKS_PER_START`th chunk begins, as far as they were read.
    starts: Mutex<Vec<ChunkStart>>,
}

impl SnapshotReader {
    pub fn new(job: SendJob) -> Self {
        Self { job, starts: Mutex::default() }
    }

    /// Sends the chunks from `first_chunk` on, and then the totals.
    pub fn read(
        &self,
        first_chunk: u64,
        parts: &mpsc::Sender<wire::SnapshotPart>,
        stop: &CancellationToken,
    ) -> Result<(), ReadFailure> {
        let SendJob { data, descriptor, range, .. } = &self.job;
        let send = |part: Part| {
            rangedb_host::thread::block_on(async {
                tokio::select! {
                    sent = parts.send(wire::SnapshotPart { part: Some(part) }) => sent.is_ok(),
                    () = stop.cancelled() => false,
                }
            })
        };
        let bytes_max = range.as_ref().map_or(u64::MAX, |range| range.bytes_max());
        let (from, mut bytes) = (self.start_before(first_chunk), 0);
        let read = read_range_from(data.as_ref(), descriptor, &from, |chunk, start| {
            bytes = start.totals.bytes + chunk.entries.len() as u64;
            self.record_start(start);
            // An excess is only counted, so that placement learns how many pieces the range has.
            let is_skipped = chunk.sequence < first_chunk || bytes > bytes_max;
            !self.job.is_outdated()
                && if is_skipped { !stop.is_cancelled() } else { send(Part::Chunk(chunk)) }
        });
        if self.job.is_outdated() {
            return Err(ReadFailure::Withdrawn(OUTDATED));
        }
        if let Some(range) = range.as_ref().filter(|_| bytes > bytes_max) {
            range.report_excess(bytes);
            return Err(ReadFailure::Withdrawn(TOO_LARGE));
        }
        let is_sent = send(Part::End(read.map_err(ReadFailure::Failed)?));
        if is_sent { Ok(()) } else { Err(ReadFailure::Failed(SnapshotError::Aborted)) }
    }

    fn start_before(&self, chunk: u64) -> ChunkStart {
        let starts = self.starts.lock();
        starts.iter().rfind(|start| start.totals.chunks <= chunk).cloned().unwrap_or_default()
    }

    fn record_start(&self, start: ChunkStart) {
        let mut starts = self.starts.lock();
        if start.totals.chunks == starts.len() as u64 * CHUNKS_PER_START {
            starts.push(start);
        }
    }
}
