//! A call that lasts longer than a request: a stream, or the wait for a lock.
//!
//! Each step has its own deadline. This module also decides when such a call ends by itself.

use crate::call::{Access, Call, Caller};
use crate::error::Error;
use crate::keys::KeySpan;
use crate::store::Store;
use futures::stream::{self, BoxStream, Stream, StreamExt as _};
use rangedb_service::calls::ResponseReservation;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Code;

/// The time limit of one step: etcd's for a request.
const STEP_TIMEOUT: Duration = Duration::from_secs(7);
/// How often an idle call is checked again.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A stream that requires a leader ends when placement has not answered for this time, which outlasts an election.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(5);

/// What the transport of a stream knows about it.
#[derive(Clone, Debug, Default)]
pub struct StreamOptions {
    /// The client has sent the metadata `hasleader: true`.
    pub requires_leader: bool,
    /// Gets the memory of each response before the stream yields it.
    pub memory: ResponseReservation,
}

impl Store {
    /// Only then may a stream end with `NoLeader`, after which etcd's client gives its watches up. A gateway that has not
    /// heard from placement yet is like an etcd that is starting, for which the client waits.
    pub(crate) fn has_lost_placement(&self) -> bool {
        (SILENCE_MAX..Duration::MAX).contains(&self.backend.placement_silence())
    }
}

#[derive(Clone)]
pub(crate) struct OpenCall {
    pub store: Arc<Store>,
    caller: Option<Arc<dyn Caller>>,
    requires_leader: bool,
}

impl OpenCall {
    pub fn new(store: &Arc<Store>, call: &Call, requires_leader: bool) -> Self {
        Self { store: Arc::clone(store), caller: call.caller.clone(), requires_leader }
    }

    /// The work of the gateway itself.
    pub fn of_gateway(store: &Arc<Store>) -> Self {
        Self { store: Arc::clone(store), caller: None, requires_leader: false }
    }

    /// The context of the next step, with the permissions that the caller has now.
    pub fn step(&self) -> Result<Call, Error> {
        if self.requires_leader && self.store.has_lost_placement() {
            return Err(Error::NoLeader);
        }
        if let Some(caller) = &self.caller {
            caller.renew()?;
        }
        Ok(Call::new(self.caller.clone(), Instant::now() + STEP_TIMEOUT))
    }

    /// Resolves when no further step is possible, or the caller may no longer read the span. Checks first at once.
    pub async fn failure(&self, read: Option<&KeySpan>) -> Error {
        loop {
            let check = |call: Call| read.map_or(Ok(()), |span| call.may(Access::Read, span));
            if let Err(error) = self.step().and_then(check) {
                return error;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Ends a stream at its first error, or by [`Self::failure`].
    pub fn guard<T: Send + 'static>(
        self,
        responses: impl Stream<Item = Result<T, Error>> + Send + 'static,
        read: Option<KeySpan>,
    ) -> BoxStream<'static, Result<T, Error>> {
        let guarded = stream::unfold(Some((self, responses.boxed(), read)), |state| async move {
            let (open, mut responses, read) = state?;
            let next = tokio::select! {
                biased;
                error = open.failure(read.as_ref()) => Err(error),
                response = responses.next() => response?,
            };
            Some(match next {
                Ok(response) => (Ok(response), Some((open, responses, read))),
                Err(error) => (Err(open.ending(error)), None),
            })
        });
        guarded.boxed()
    }

    /// The error with which a stream ends. etcd's client opens it again after UNAVAILABLE, with a new token, unless the
    /// text is that of `NoLeader`.
    pub fn ending(&self, error: Error) -> Error {
        match error {
            Error::InvalidToken => {
                Error::Other { code: Code::Unavailable, message: error.to_string() }
            }
            Error::NoLeader if !(self.requires_leader && self.store.has_lost_placement()) => {
                Error::Timeout
            }
            error => error,
        }
    }
}
