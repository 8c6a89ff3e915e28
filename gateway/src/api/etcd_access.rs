//! The permissions of a client of the etcd port: those of its roles for the native keys.

use crate::auth::Caller;
use parking_lot::RwLock;
use rangedb_auth::{Action, End};
use rangedb_etcd::cluster::errors::to_error;
use rangedb_etcd::encoding::Method;
use rangedb_etcd::{Access, Call, Error, KeySpan};
use rangedb_gateway_core::errors::Failure;
use std::sync::Arc;
use tokio::time::Instant;

/// The context of a call of a recognised client.
#[must_use]
pub fn new_call(caller: Caller, method: Method, deadline: Instant) -> Call {
    let caller = EtcdCaller(RwLock::new(caller.of_etcd_port().in_call(method.audited_name())));
    Call::new(Some(Arc::new(caller)), deadline)
}

const fn to_action(access: Access) -> Action {
    match access {
        Access::Read => Action::Read,
        Access::Write => Action::Write,
    }
}

struct EtcdCaller(RwLock<Caller>);

impl EtcdCaller {
    fn refuse(&self, failure: Failure) -> Error {
        self.0.read().record_refusal(&failure);
        to_error(failure)
    }
}

impl rangedb_etcd::Caller for EtcdCaller {
    fn renew(&self) -> Result<(), Error> {
        self.0.write().renew().map_err(to_error)
    }

    fn may(&self, access: Access, span: &KeySpan) -> Result<(), Error> {
        let action = to_action(access);
        let allowed = self.0.read().may_in_span(action, &span.start, End::Before(&span.end));
        allowed.map_err(|failure| self.refuse(failure))
    }

    fn writes_all(&self, span: &KeySpan) -> bool {
        let caller = self.0.read();
        caller.session().permissions().allows_span(
            Action::Write,
            &span.start,
            End::Before(&span.end),
        )
    }

    fn may_some(&self, access: Access, span: &KeySpan) -> Result<(), Error> {
        let (action, key) = (to_action(access), span.start.clone());
        let allowed = self.0.read().session().permissions().allows_some(action, &key, &span.end);
        if allowed { Ok(()) } else { Err(self.refuse(Failure::PermissionDenied { action, key })) }
    }
}
