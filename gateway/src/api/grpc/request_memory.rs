//! Accounts for the memory of a request whose execution continues after its client has disconnected.

use super::pipeline::ListedCall;
use rangedb_gateway_core::dispatch::Dispatcher;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::v1::PipelineOperation;
use rangedb_proto::v1::pipeline_operation::Operation;
use rangedb_service::calls::{
    CallMemory, CallReservation, RESERVATION_TIMEOUT, RequestReservation,
};
use tokio::time::Instant;
use tonic::Request;

/// Memory of a decoded and checked write or read, without its key and value, which share the bytes of the request.
const ELEMENT_BYTES: u64 = 160;
/// Up to this number, elements are covered by the reservation for the request's bytes.
const ELEMENTS_FREE: usize = 64;

/// The memory of the decoded writes and reads in an operation of a list.
pub fn elements_bytes(operation: &PipelineOperation) -> u64 {
    let elements = match &operation.operation {
        Some(Operation::BatchGet(it)) => it.keys.len(),
        Some(Operation::Batch(it)) => it.writes.len(),
        Some(Operation::Conditional(it)) => {
            it.conditions.len() + it.then.len() + it.otherwise.len()
        }
        Some(Operation::Commit(it)) => {
            it.writes.len() + it.reads.as_ref().map_or(0, |it| it.keys.len() + it.spans.len())
        }
        _ => 0,
    };
    elements as u64 * ELEMENT_BYTES
}

/// Reserved until this is dropped.
pub struct RequestMemory {
    /// `None` in tests that call a service without its server.
    _request: Option<RequestReservation>,
    _list: Option<ListedCall>,
    memory: CallMemory,
    elements: usize,
    reservation: CallReservation,
}

impl RequestMemory {
    pub fn new<T>(request: &Request<T>, dispatcher: &Dispatcher) -> Self {
        Self {
            _request: request.extensions().get::<RequestReservation>().cloned(),
            _list: request.extensions().get::<ListedCall>().cloned(),
            memory: dispatcher.memory.clone(),
            elements: 0,
            reservation: CallReservation::default(),
        }
    }

    /// Reserves memory for further elements.
    pub async fn reserve_elements(
        &mut self,
        elements: usize,
        deadline: Instant,
    ) -> Result<(), Failure> {
        self.elements += elements;
        if self.elements > ELEMENTS_FREE {
            let bytes = self.elements as u64 * ELEMENT_BYTES;
            if self.memory.try_grow(&mut self.reservation, bytes).is_err() {
                // The received bytes cannot be released while waiting, so the wait is short.
                let deadline = deadline.min(Instant::now() + RESERVATION_TIMEOUT);
                let more = self.memory.wait_for(bytes, self.reservation.bytes(), deadline).await?;
                self.reservation.merge(more);
            }
        }
        Ok(())
    }
}
