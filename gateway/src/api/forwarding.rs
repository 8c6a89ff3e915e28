//! Hands native calls to the gateway beside the leaders of their keys (`docs/internals/forwarding.md`).
//!
//! Each call describes its steps. These are estimates: a wrong one costs time, and changes no result.

use crate::auth::Caller;
use bytes::Bytes;
use prost::{Message, Name};
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::forwarding::CallStep::{Keys, Timestamp};
use rangedb_gateway_core::forwarding::{CallStep, FORWARDED_BYTES_MAX, Forwarded, Forwarder};
use rangedb_proto::internal::v1::ForwardedCall;
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::{ConditionalRequest, ConditionalResponse};
use rangedb_service::calls::CallReservation;
use tokio::time::Instant;

/// A call that was admitted and authorised here.
pub struct NativeCall<'a> {
    pub forwarder: &'a Forwarder,
    pub caller: &'a Caller,
    pub deadline: Instant,
}

impl NativeCall<'_> {
    /// `None` if this gateway has to do the work.
    pub async fn conditional(
        self,
        request: &ConditionalRequest,
    ) -> Result<Option<(ConditionalResponse, CallReservation)>, Failure> {
        let read: Vec<Bytes> = request.conditions.iter().map(|it| it.key.clone()).collect();
        let operations = request.then.iter().chain(&request.otherwise);
        let written = operations.filter_map(|it| match &it.operation {
            Some(Operation::Write(write)) => Some(write.key.clone()),
            _ => None,
        });
        let written: Vec<Bytes> = written.collect();
        let steps = [Timestamp, Keys(&read), Keys(&written)];
        match self.send(request, &steps, written.is_empty()).await {
            Forwarded::Answered(response, memory) => Ok(Some((response, memory))),
            Forwarded::Failed(failure) => Err(failure),
            Forwarded::Lost if !written.is_empty() => Err(Failure::AnswerLost),
            Forwarded::Lost | Forwarded::Declined => Ok(None),
        }
    }

    async fn send<Q: Name, R: Message + Default>(
        &self,
        request: &Q,
        steps: &[CallStep<'_>],
        is_repeatable: bool,
    ) -> Forwarded<R> {
        if request.encoded_len() <= FORWARDED_BYTES_MAX
            && let Some(receiver) = self.forwarder.receiver(steps, None)
            && let Some(caller) = self.caller.to_forwarded()
        {
            let (method, request) = (Q::NAME.to_owned(), request.encode_to_vec().into());
            let call =
                ForwardedCall { method, request, caller: Some(caller), ..Default::default() };
            return receiver.call(call, is_repeatable, self.deadline).await.decode();
        }
        Forwarded::Declined
    }
}
