//! What a Pipeline keeps of each operation until its result: the tag, the times, and the memory.

use bytes::Bytes;
use rangedb_gateway_core::admission::deadline::OPERATION_TIMEOUT_MAX;
use rangedb_gateway_core::metrics::Method;
use rangedb_gateway_core::reads::KEY_ANSWER_BYTES;
use rangedb_proto::v1::PipelineOperation;
use rangedb_proto::v1::pipeline_operation::Operation as WireOperation;
use rangedb_types::limits::BATCH_GET_KEYS_MAX;
use std::time::Duration;
use tokio::time::Instant;

/// Memory of an operation without its keys and values, mostly for its request in the queue of a link.
pub const OPERATION_OVERHEAD_BYTES: usize = 768;
/// Memory for the first answers of a BatchGet with few keys.
const BATCH_GET_BYTES_MIN: usize = 32 << 10;

/// A BatchGet reserves further memory by itself, so a stream runs fewer of them than of other operations.
const BATCH_GET_PLACES: usize = 64;

/// One operation of the stream.
#[derive(Clone, Copy, Debug)]
pub struct OperationTicket {
    pub tag: u64,
    pub method: Method,
    pub began: Instant,
    pub deadline: Instant,
    /// The size of the operation's keys and values.
    pub message_bytes: usize,
    /// The limit of its answer, for which the stream reserves memory.
    pub answer_bytes: usize,
    pub is_traced: bool,
}

impl OperationTicket {
    /// For an operation that starts now. A get is expected to return a value of `expected` bytes.
    pub fn new(
        operation: &PipelineOperation,
        now: Instant,
        request_timeout: Duration,
        expected: usize,
    ) -> Self {
        let timeout = match operation.timeout_ms {
            0 => request_timeout,
            millis => Duration::from_millis(millis.into()).min(OPERATION_TIMEOUT_MAX),
        };
        let (method, message_bytes) = match &operation.operation {
            Some(WireOperation::Get(get)) => (Method::Get, get.key.len()),
            Some(WireOperation::Put(put)) => (Method::Put, put.key.len() + put.value.len()),
            Some(WireOperation::Delete(delete)) => (Method::Delete, delete.key.len()),
            Some(WireOperation::Increment(increment)) => (Method::Increment, increment.key.len()),
            Some(WireOperation::BatchGet(batch)) => {
                (Method::BatchGet, batch.keys.iter().map(Bytes::len).sum())
            }
            None => (Method::Get, 0),
        };
        Self {
            tag: operation.tag,
            method,
            began: now,
            deadline: now + timeout,
            message_bytes,
            answer_bytes: answer_bytes(operation, expected),
            is_traced: false,
        }
    }

    /// How many operations it counts as until it has its result.
    pub const fn places(&self) -> usize {
        if matches!(self.method, Method::BatchGet) { BATCH_GET_PLACES } else { 1 }
    }

    pub const fn cost_bytes(&self) -> usize {
        OPERATION_OVERHEAD_BYTES + self.message_bytes + self.answer_bytes
    }
}

/// The memory for the first answer to an operation.
pub fn answer_bytes(operation: &PipelineOperation, expected: usize) -> usize {
    match &operation.operation {
        Some(WireOperation::Get(_)) => expected,
        Some(WireOperation::BatchGet(batch)) => {
            let keys = batch.keys.len().min(BATCH_GET_KEYS_MAX);
            BATCH_GET_BYTES_MIN.max(keys * KEY_ANSWER_BYTES as usize)
        }
        _ => 0,
    }
}
