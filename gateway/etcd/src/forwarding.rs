//! Hands calls for keys and single leases to the gateway beside their leader (`docs/internals/gateway.md`).
//!
//! Locks, elections and streams of renewals consist of such calls, so their waiting stays in this gateway.

use crate::call::Call;
use crate::encoding::{Method, ROUTES};
use crate::error::Error;
use crate::keys::{Keys, LeaseId};
use crate::store::Store;
use crate::wire::request_op::Request;
use crate::wire::{self, ResponseHeader};
use bytes::Bytes;
use prost::Message;
use rangedb_gateway_core::errors::Failure;
use rangedb_gateway_core::forwarding::{CallStep, FORWARDED_BYTES_MAX, Forwarded, Forwarder};
use rangedb_proto::internal::v1::{ForwardedCall, ForwardedStore};
use rangedb_proto::v1::error_detail::Kind;
use rangedb_proto::v1::{self, ErrorDetail, PipelineError};

/// A longer list is read here, so that only one gateway has it in memory. A write would also lose its outcome if this
/// gateway lacked the memory for its answer.
const LISTED_KEYS_MAX: i64 = 1_000;

/// What a call does, which decides whether it is repeated after a lost answer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    Read,
    Renewal,
    Write,
}

/// The request of a call that another gateway can answer.
pub(crate) trait Forwardable: Message + Sized {
    type Response: Message + Default;
    const METHOD: Method;

    /// A native key of the call, and its effect. `None` if the call stays here.
    fn target(&self, keys: &Keys) -> Option<(Bytes, Effect)>;

    fn header(response: &mut Self::Response) -> &mut Option<ResponseHeader>;
}

macro_rules! forwardable {
    ($($method:ident($request:ident) -> $response:ident, $target:expr;)*) => {$(
        impl Forwardable for wire::$request {
            type Response = wire::$response;
            const METHOD: Method = Method::$method;

            fn target(&self, keys: &Keys) -> Option<(Bytes, Effect)> {
                let target: fn(&Self, &Keys) -> Option<(Bytes, Effect)> = $target;
                target(self, keys)
            }

            fn header(response: &mut Self::Response) -> &mut Option<ResponseHeader> {
                &mut response.header
            }
        }
    )*};
}

forwardable! {
    Range(RangeRequest) -> RangeResponse, |it, keys| is_short(it).then(|| (keys.key(&it.key), Effect::Read));
    Put(PutRequest) -> PutResponse, |it, keys| Some((keys.key(&it.key), Effect::Write));
    DeleteRange(DeleteRangeRequest) -> DeleteRangeResponse,
        |it, keys| (!lists_deleted(it)).then(|| (keys.key(&it.key), Effect::Write));
    Txn(TxnRequest) -> TxnResponse, target_of_txn;
    LeaseGrant(LeaseGrantRequest) -> LeaseGrantResponse,
        |it, keys| Some((keys.lease(LeaseId(it.id)), Effect::Write));
    LeaseRevoke(LeaseRevokeRequest) -> LeaseRevokeResponse,
        |it, keys| Some((keys.lease(LeaseId(it.id)), Effect::Write));
    LeaseKeepAlive(LeaseKeepAliveRequest) -> LeaseKeepAliveResponse,
        |it, keys| Some((keys.lease(LeaseId(it.id)), Effect::Renewal));
    LeaseTimeToLive(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse,
        |it, keys| Some((keys.lease(LeaseId(it.id)), Effect::Read));
}

fn is_short(range: &wire::RangeRequest) -> bool {
    range.range_end.is_empty() || range.count_only || (1..=LISTED_KEYS_MAX).contains(&range.limit)
}

fn lists_deleted(delete: &wire::DeleteRangeRequest) -> bool {
    delete.prev_kv && !delete.range_end.is_empty()
}

fn has_long_list(txn: &wire::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => !is_short(range),
        Some(Request::RequestDeleteRange(delete)) => lists_deleted(delete),
        Some(Request::RequestTxn(nested)) => has_long_list(nested),
        Some(Request::RequestPut(_)) | None => false,
    })
}

fn target_of_txn(txn: &wire::TxnRequest, keys: &Keys) -> Option<(Bytes, Effect)> {
    if has_long_list(txn) {
        return None;
    }
    let mut operations = txn.success.iter().chain(&txn.failure);
    let key = operations.find_map(|it| match it.request.as_ref()? {
        Request::RequestRange(range) => Some(&range.key),
        Request::RequestPut(put) => Some(&put.key),
        Request::RequestDeleteRange(delete) => Some(&delete.key),
        Request::RequestTxn(_) => None,
    });
    let key = key.or(txn.compare.first().map(|it| &it.key))?;
    Some((keys.key(key), if may_write(txn) { Effect::Write } else { Effect::Read }))
}

pub(crate) fn may_write(txn: &wire::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|operation| match &operation.request {
        Some(Request::RequestRange(_)) | None => false,
        Some(Request::RequestTxn(nested)) => may_write(nested),
        Some(_) => true,
    })
}

impl Store {
    /// The response of another gateway. `None` if this one has to do the work.
    pub(crate) async fn forward<T: Forwardable>(
        &self,
        call: &Call,
        request: &T,
    ) -> Result<Option<T::Response>, Error> {
        match self.forwarder.as_ref().filter(|it| it.is_active()) {
            Some(forwarder) => Box::pin(self.forward_through(forwarder, call, request)).await,
            None => Ok(None),
        }
    }

    async fn forward_through<T: Forwardable>(
        &self,
        forwarder: &Forwarder,
        call: &Call,
        request: &T,
    ) -> Result<Option<T::Response>, Error> {
        let prepare = || {
            let (key, effect) = request.target(&self.keys)?;
            let (store, at_key) = (self.offer()?, CallStep::Keys(std::slice::from_ref(&key)));
            // A write of one key reads it without a timestamp.
            let first = if effect == Effect::Read { CallStep::Timestamp } else { at_key };
            let receiver = forwarder.receiver(&[first, at_key], Some(&store))?;
            let message = ForwardedCall {
                caller: Some(call.caller.as_ref()?.to_forwarded()?),
                method: ROUTES[T::METHOD as usize].grpc_path.to_owned(),
                request: (request.encoded_len() <= FORWARDED_BYTES_MAX)
                    .then(|| request.encode_to_vec())?
                    .into(),
                store: Some(store),
                ..ForwardedCall::default()
            };
            Some((receiver, message, effect != Effect::Write))
        };
        let Some((receiver, message, is_repeatable)) = prepare() else { return Ok(None) };
        match receiver.call(message, is_repeatable, call.deadline).await.decode() {
            Forwarded::Answered(mut response, memory) => {
                call.hold(memory);
                if let Some(header) = T::header(&mut response) {
                    *header = self.header(header.revision);
                }
                Ok(Some(response))
            }
            Forwarded::Failed(failure) => Err(restored(&failure)),
            Forwarded::Lost if !is_repeatable => Err(Error::Timeout),
            Forwarded::Lost | Forwarded::Declined => Ok(None),
        }
    }

    /// What two gateways must agree on to answer calls alike. `None` while the store does not serve.
    pub(crate) fn offer(&self) -> Option<ForwardedStore> {
        Some(ForwardedStore {
            prefix: self.keys.prefix().clone(),
            id: self.backend.store_id().ok()?,
            operations_max: self.limits.operations_max as u64,
            request_bytes_max: self.limits.request_bytes_max as u64,
        })
    }
}

/// The detail that names an error between gateways, if locks and streams tell it apart.
fn kind_of(error: &Error) -> Option<Kind> {
    let invalid = |field: &str| Kind::InvalidRequest(v1::InvalidRequest { field: field.into() });
    Some(match error {
        Error::EmptyKey => invalid("key"),
        Error::LeaseNotFound | Error::LeaseRevoking(_) => invalid("lease"),
        Error::RequestTooLarge => invalid("request"),
        Error::Compacted | Error::VersionTooOld { .. } => {
            Kind::VersionTooOld(v1::VersionTooOld::default())
        }
        Error::TooManyRequests => Kind::Overloaded(v1::Overloaded::default()),
        Error::NoLeader => Kind::PlacementUnavailable(v1::PlacementUnavailable {}),
        Error::Timeout | Error::Conflict => Kind::OutcomeUnknown(v1::OutcomeUnknown::default()),
        _ => return None,
    })
}

/// The form in which an error returns to the gateway that has forwarded the call.
pub(crate) fn to_relayed(error: Error) -> Failure {
    let (code, message) = (error.code().into(), error.to_string());
    let detail = Some(ErrorDetail { kind: kind_of(&error), ..ErrorDetail::default() });
    Failure::relayed(PipelineError { code, message, detail, queued: false }, false)
}

/// The error of another gateway. One of 0.4.0 names it only by its text.
fn restored(failure: &Failure) -> Error {
    let (code, message, kind) = (failure.code(), failure.to_string(), failure.detail().kind);
    let known = [
        Error::EmptyKey,
        Error::LeaseNotFound,
        Error::RequestTooLarge,
        Error::Compacted,
        Error::TooManyRequests,
        Error::NoLeader,
        Error::Timeout,
    ];
    let is_named =
        |it: &Error| if kind.is_some() { kind_of(it) == kind } else { it.to_string() == message };
    known.into_iter().find(is_named).unwrap_or(Error::Other { code, message })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn txn(request: Request) -> wire::TxnRequest {
        let put = Request::RequestPut(wire::PutRequest { key: "k".into(), ..Default::default() });
        let [success, failure] =
            [put, request].map(|it| vec![wire::RequestOp { request: Some(it) }]);
        wire::TxnRequest { compare: Vec::new(), success, failure }
    }

    #[test]
    fn an_error_is_restored_by_its_detail_or_by_the_text_of_an_old_gateway() {
        let full =
            Error::Other { code: Error::NoSpace.code(), message: Error::NoSpace.to_string() };
        let same =
            [Error::EmptyKey, Error::RequestTooLarge, Error::TooManyRequests, Error::NoLeader];
        let others = [
            (Error::LeaseRevoking(LeaseId(1)), Error::LeaseNotFound),
            (Error::VersionTooOld { oldest: rangedb_types::Timestamp(1) }, Error::Compacted),
            (Error::Conflict, Error::Timeout),
        ];
        for (sent, expected) in same.map(|it| (it.clone(), it)).into_iter().chain(others) {
            let error = to_relayed(sent).to_pipeline();
            let reworded = PipelineError { message: "other words".to_owned(), ..error.clone() };
            for error in [reworded, PipelineError { detail: None, ..error }] {
                assert_eq!(restored(&Failure::relayed(error, false)), expected);
            }
        }
        assert_eq!(restored(&to_relayed(Error::NoSpace)), full);
    }

    #[test]
    fn a_call_stays_if_its_answer_may_have_a_long_list() {
        let keys = Keys::new("etcd/".into());
        for (limit, is_long) in [(LISTED_KEYS_MAX, false), (LISTED_KEYS_MAX + 1, true), (0, true)] {
            let range = wire::RangeRequest { range_end: "z".into(), limit, ..Default::default() };
            let delete = wire::DeleteRangeRequest {
                key: "a".into(),
                range_end: "z".into(),
                prev_kv: is_long,
            };
            assert_eq!(range.target(&keys).is_none(), is_long);
            assert_eq!(delete.target(&keys).is_none(), is_long);
            for request in [Request::RequestRange(range), Request::RequestDeleteRange(delete)] {
                let nested = txn(Request::RequestTxn(txn(request)));
                assert_eq!(nested.target(&keys).is_none(), is_long);
            }
        }
    }
}
