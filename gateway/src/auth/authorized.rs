//! A request whose caller may do what it asks for.

use super::{Caller, Protected};
use rangedb_gateway_core::errors::Failure;
use std::ops::Deref;
use tonic::{Extensions, Request};

/// Only [`Authorized::check`] makes one. The functions that serve calls take this type, so a new call cannot forget its
/// permission.
pub struct Authorized<T> {
    /// Apart from the message, so that what reads it is compiled once.
    head: Request<()>,
    caller: Caller,
    message: T,
}

/// The caller of a request, which is audited as `call`. Streams check their messages one by one with it.
pub fn caller_of(request: &Extensions, call: &'static str) -> Result<Caller, Failure> {
    let caller = request.get::<Caller>().map(|it| it.clone().in_call(call));
    caller.ok_or_else(|| Failure::Internal { message: "the caller was not checked".to_owned() })
}

impl<T: Protected> Authorized<T> {
    pub fn check(request: Request<T>) -> Result<Self, Failure> {
        let (metadata, extensions, message) = request.into_parts();
        let caller = caller_of(&extensions, T::NAME)?;
        caller.authorize(&message)?;
        Ok(Self { head: Request::from_parts(metadata, extensions, ()), caller, message })
    }
}

impl<T> Authorized<T> {
    pub const fn get_ref(&self) -> &T {
        &self.message
    }

    pub fn into_inner(self) -> T {
        self.message
    }

    pub fn into_parts(self) -> (Caller, T) {
        (self.caller, self.message)
    }
}

/// A request whose answer is a stream. Its permission is checked again before each part.
pub struct OpenCall<T> {
    caller: Caller,
    request: T,
}

impl<T: Protected> OpenCall<T> {
    pub const fn new(caller: Caller, request: T) -> Self {
        Self { caller, request }
    }

    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Checks the permission of a call that waits, without a charge.
    pub fn check_again(&mut self) -> Result<(), Failure> {
        self.caller.renew()?;
        self.caller.check(&self.request)
    }

    /// Waits while the caller's rate limit is used up.
    pub async fn check(&mut self) -> Result<(), Failure> {
        self.caller.renew()?;
        self.caller.authorize_part(&self.request).await
    }
}

impl<T> Deref for Authorized<T> {
    type Target = Request<()>;

    fn deref(&self) -> &Request<()> {
        &self.head
    }
}
