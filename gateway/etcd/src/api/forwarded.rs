//! Answers the calls of etcd that another gateway has admitted and forwarded.

use super::Port;
use super::calls::Answer;
use crate::encoding::{Method, PREFIX_BYTES};
use crate::forwarding::to_relayed;
use crate::{Call, Error};
use axum::http::Extensions;
use bytes::Bytes;
use futures::future::BoxFuture;
use rangedb_gateway_core::errors::Failure;
use rangedb_proto::internal::v1::{ForwardedCall, ForwardedStore};
use rangedb_service::Budget;
use rangedb_service::calls::CallReservation;
use std::sync::Arc;
use tonic::Code;

/// An encoded response with its memory, or the error of the call.
type Answering<'a> = BoxFuture<'a, Result<(Bytes, CallReservation), Failure>>;

/// The etcd port, as the service for forwarded calls sees it.
pub struct ForwardedPort(pub(super) Arc<Port>);

impl ForwardedPort {
    /// `None` while the store does not serve.
    pub fn offer(&self) -> Option<ForwardedStore> {
        self.0.store.offer()
    }

    /// `extensions` has the caller. `None` if the call is for another store, or is unknown.
    pub fn answer(
        &self,
        call: &ForwardedCall,
        extensions: &Extensions,
        budget: Budget,
    ) -> Option<Answering<'_>> {
        let method = Method::of_grpc_path(&call.method).filter(|_| call.store == self.offer())?;
        let caller = self.0.parts.access.client(extensions, method.audited_name())?;
        let request = call.request.clone();
        Some(Box::pin(async move {
            let call = Call::new(Some(caller.clone()), budget);
            let answer = self.0.answer_in_store(method, (&caller, &call), request).await;
            match answer.map_err(to_relayed)? {
                Answer::One { frame, memory, .. } => Ok((frame.slice(PREFIX_BYTES..), memory)),
                Answer::Many(..) => {
                    Err(to_relayed(Error::other(Code::Internal, "a stream was forwarded")))
                }
            }
        }))
    }
}
