//! Hands native calls to the gateway beside the leaders of their keys (`docs/internals/gateway.md`).
//!
//! Each call describes its steps. These are estimates: a wrong one costs time, and changes no result.

use crate::auth::Caller;
use bytes::Bytes;
use prost::{Message, Name};
use rangedb_gateway_core::errors::{Failure, UnknownOutcome};
use rangedb_gateway_core::forwarding::CallStep::{Keys, Timestamp};
use rangedb_gateway_core::forwarding::{CallStep, FORWARDED_BYTES_MAX, Forwarded, Forwarder};
use rangedb_gateway_core::transaction::{ASYNC_KEYS_MAX, CommitInput, Token};
use rangedb_proto::internal::v1::{ForwardedCall, WriteIdentity};
use rangedb_proto::v1::conditional_operation::Operation;
use rangedb_proto::v1::{
    AcquireRequest, AcquireResponse, CommitRequest, CommitResponse, ConditionalRequest,
    ConditionalResponse, DeleteRangeRequest, DeleteRangeResponse, RequestContext,
};
use rangedb_service::calls::CallReservation;
use rangedb_types::planted;
use std::slice::from_ref;
use tokio::time::Instant;

/// A call that was admitted and authorised here.
pub struct NativeCall<'a> {
    pub forwarder: &'a Forwarder,
    pub caller: &'a Caller,
    pub deadline: Instant,
}

/// The messages of a Commit as one, which has the same digest.
#[derive(Default)]
pub struct CommitCopy {
    request: Option<CommitRequest>,
    bytes: usize,
}

impl CommitCopy {
    /// `None` once the Commit is too large to be forwarded.
    pub fn with(self, message: &CommitRequest) -> Option<Self> {
        let bytes = self.bytes + message.encoded_len();
        let message = (bytes <= FORWARDED_BYTES_MAX).then(|| message.clone())?;
        let Some(mut request) = self.request else {
            return Some(Self { request: Some(message), bytes });
        };
        request.writes.extend(message.writes);
        if let Some(more) = message.reads {
            let reads = request.reads.get_or_insert_default();
            reads.keys.extend(more.keys);
            reads.spans.extend(more.spans);
        }
        Some(Self { request: Some(request), bytes })
    }
}

impl NativeCall<'_> {
    /// Forwards a Commit in two phases. The other protocols have one step before their answer.
    pub async fn commit(
        self,
        copy: CommitCopy,
        token: &Token,
        input: &CommitInput,
    ) -> Forwarded<CommitResponse> {
        let (primary, written): (_, Vec<&Bytes>) = match &token.pessimistic {
            Some(state) => {
                (&state.primary, state.spans.as_slice().iter().map(|it| &it.start).collect())
            }
            None => (&input.writes[0].key, input.writes.iter().map(|it| &it.key).collect()),
        };
        let mut checked = Vec::new();
        if let Some(reads) = &input.reads {
            checked.extend(
                reads.keys.iter().filter(|key| written.binary_search(key).is_err()).cloned(),
            );
            checked.extend(reads.spans.iter().map(|span| span.start.clone()));
        }
        let is_async =
            token.pessimistic.is_none() && checked.is_empty() && written.len() <= ASYNC_KEYS_MAX;
        let others = self.forwarder.in_other_ranges(primary, written.into_iter());
        let is_one_phase =
            others.is_empty() && self.forwarder.in_other_ranges(primary, checked.iter()).is_empty();
        let Some(request) =
            copy.request.filter(|_| !(is_async || is_one_phase || primary.is_empty()))
        else {
            return Forwarded::Declined;
        };
        let at_primary = Keys(from_ref(primary));
        self.send(
            &request,
            &[at_primary, Keys(&others), Timestamp, Keys(&checked), at_primary],
            true,
        )
        .await
    }

    /// Only the first Acquire of a transaction has two steps. `None` if this gateway has to do the work.
    pub async fn acquire(
        self,
        request: &AcquireRequest,
        token: &Token,
    ) -> Result<Option<(AcquireResponse, CallReservation)>, Failure> {
        let is_first = token.pessimistic.as_ref().is_some_and(|state| state.primary.is_empty());
        let keys = || request.writes.iter().map(|write| &write.key);
        let Some(primary) = keys().min().filter(|_| is_first) else { return Ok(None) };
        let others = self.forwarder.in_other_ranges(primary, keys());
        match self.send(request, &[Keys(from_ref(primary)), Keys(&others)], true).await {
            Forwarded::Answered(response, memory) => Ok(Some((response, memory))),
            Forwarded::Failed(failure) => Err(failure),
            Forwarded::Lost | Forwarded::Declined => Ok(None),
        }
    }

    /// `None` if this gateway has to do the work.
    pub async fn conditional(
        self,
        request: &ConditionalRequest,
    ) -> Result<Option<(ConditionalResponse, CallReservation)>, Failure> {
        let read: Vec<Bytes> = request.conditions.iter().map(|it| it.key.clone()).collect();
        let mut written = Vec::new();
        for it in request.then.iter().chain(&request.otherwise) {
            if let Some(Operation::Write(write)) = &it.operation {
                written.push(write.key.clone());
            }
        }
        let steps = [Timestamp, Keys(&read), Keys(&written)];
        match self.send(request, &steps, written.is_empty()).await {
            Forwarded::Answered(response, memory) => Ok(Some((response, memory))),
            Forwarded::Failed(failure) => Err(failure),
            Forwarded::Lost if !written.is_empty() => {
                Err(Failure::Unknown(UnknownOutcome::Forwarded))
            }
            Forwarded::Lost | Forwarded::Declined => Ok(None),
        }
    }

    /// Forwards the deletion of a span over several ranges, with its identity. `None` if this gateway has to do the work,
    /// which after a lost answer is a retry.
    pub async fn delete_range(
        self,
        request: &DeleteRangeRequest,
        identity: &mut WriteIdentity,
    ) -> Result<Option<DeleteRangeResponse>, Failure> {
        if !self.forwarder.is_in_several_ranges(&request.start, &request.end) {
            return Ok(None);
        }
        let WriteIdentity { request_id, seen_version, retry, search_kept_only } = identity.clone();
        let context = RequestContext {
            request_id,
            seen_version,
            retry,
            search_kept_only,
            ..Default::default()
        };
        let context = (!planted!("forwarded-deletion-loses-its-id")).then_some(context);
        let request = DeleteRangeRequest { context, ..request.clone() };
        // The step in all ranges is left out, because their leaders may be anywhere.
        let at_primary = Keys(from_ref(&request.start));
        match self.send(&request, &[Timestamp, at_primary, Timestamp, at_primary], true).await {
            Forwarded::Answered(response, _) => return Ok(Some(response)),
            Forwarded::Failed(failure) => return Err(failure),
            Forwarded::Lost => identity.retry = true,
            Forwarded::Declined => {}
        }
        Ok(None)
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
