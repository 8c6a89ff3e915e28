//! What belongs to one call besides its request: the caller, the deadline, its steps and the reserved memory.

use crate::error::Error;
use crate::keys::KeySpan;
use crate::work::Steps;
use bytes::Bytes;
use parking_lot::Mutex;
use rangedb_gateway_core::transaction::Loser;
use rangedb_proto::internal::v1::ForwardedCaller;
use rangedb_service::Budget;
use rangedb_service::calls::{CallMemory, CallReservation, GrowthTurn, RESERVATION_TIMEOUT};
use std::sync::Arc;
use tokio::time::Instant;

/// What a call does with keys. A user of the store may be permitted to write without reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// A recognised client. Its permissions are those for the native keys.
pub trait Caller: Send + Sync {
    /// Checks the credentials again, and takes over changed permissions. Streams do this before each step. Fails with
    /// `InvalidToken` if the credentials have expired or were revoked.
    fn renew(&self) -> Result<(), Error>;

    /// Fails with `PermissionDenied` unless the access is allowed for the whole span, and with other errors if the keys
    /// are closed.
    fn may(&self, access: Access, span: &KeySpan) -> Result<(), Error>;

    /// Fails with `PermissionDenied` unless the access is allowed for at least one key of the span.
    fn may_some(&self, access: Access, span: &KeySpan) -> Result<(), Error>;

    /// True if the caller may write every key of the span. False is no refusal, and is not audited.
    fn writes_all(&self, span: &KeySpan) -> bool {
        self.first_unwritable(span).is_none()
    }

    /// True if the caller may write at least one key of the span. False is not audited either.
    fn writes_some(&self, span: &KeySpan) -> bool;

    /// The first key of the span that the caller may not write.
    fn first_unwritable(&self, span: &KeySpan) -> Option<Bytes>;

    /// The caller with its grants, for another gateway. `None` if its calls must stay here.
    fn to_forwarded(&self) -> Option<ForwardedCaller> {
        None
    }
}

/// The context of one call.
pub struct Call {
    /// `None`: the gateway itself, which may do everything.
    pub caller: Option<Arc<dyn Caller>>,
    pub deadline: Instant,
    waits_end: Instant,
    pub(crate) steps: Steps,
    /// For what the call has read.
    memory: Mutex<CallReservation>,
    turn: Mutex<Option<GrowthTurn>>,
    /// Its last commit, if that has lost a conflict. The call waits for its turn when it has released all that it holds.
    pub(crate) loser: Mutex<Option<Loser>>,
}

impl Call {
    pub fn new(caller: Option<Arc<dyn Caller>>, budget: impl Into<Budget>) -> Self {
        let Budget { waits_end, deadline } = budget.into();
        Self {
            caller,
            deadline,
            waits_end,
            steps: Steps::until(deadline),
            memory: Mutex::default(),
            turn: Mutex::default(),
            loser: Mutex::default(),
        }
    }

    pub const fn budget(&self) -> Budget {
        Budget { waits_end: self.waits_end, deadline: self.deadline }
    }

    /// As [`Caller::may`].
    pub fn may(&self, access: Access, span: &KeySpan) -> Result<(), Error> {
        self.caller.as_ref().map_or(Ok(()), |caller| caller.may(access, span))
    }

    /// As [`Caller::may_some`].
    pub fn may_some(&self, access: Access, span: &KeySpan) -> Result<(), Error> {
        self.caller.as_ref().map_or(Ok(()), |caller| caller.may_some(access, span))
    }

    /// As [`Caller::writes_some`].
    pub fn writes_some(&self, span: &KeySpan) -> bool {
        self.caller.as_ref().is_none_or(|caller| caller.writes_some(span))
    }

    /// Keeps memory reserved until [`Self::take_memory`], or the end of the call.
    pub fn hold(&self, reservation: CallReservation) {
        self.memory.lock().merge(reservation);
    }

    /// Reserves further memory. The wait is short, because the call keeps what it has. Fails with `RESOURCE_EXHAUSTED`
    /// if the memory does not become free, or the call needs more than all calls may use.
    pub async fn reserve(&self, memory: &CallMemory, bytes: u64) -> Result<(), Error> {
        let held = self.held_bytes();
        let grown = memory.try_grow(&mut self.memory.lock(), held + bytes);
        if grown.is_ok() {
            return Ok(());
        }
        let deadline = self.deadline.min(Instant::now() + RESERVATION_TIMEOUT);
        self.hold(memory.wait_for(held + bytes, held, deadline).await?);
        Ok(())
    }

    /// Releases what the call holds beyond `bytes`.
    pub fn shrink_to(&self, bytes: u64) {
        self.memory.lock().shrink_to(bytes);
    }

    /// False if the call must drop what it can and [wait for its turn](Self::wait_for_turn) before it reads more.
    pub fn may_grow(&self, memory: &CallMemory) -> bool {
        memory.may_grow(self.held_bytes(), &mut self.turn.lock())
    }

    /// The call keeps the turn until [`Self::take_memory`], or its end.
    pub async fn wait_for_turn(&self, memory: &CallMemory) -> Result<(), Error> {
        let turn = memory.turn_before(self.deadline).await?;
        *self.turn.lock() = Some(turn);
        Ok(())
    }

    pub fn held_bytes(&self) -> u64 {
        self.memory.lock().bytes()
    }

    /// The memory of the answer, to be kept until the answer is sent.
    pub fn take_memory(&self) -> CallReservation {
        *self.turn.lock() = None;
        std::mem::take(&mut *self.memory.lock())
    }
}
