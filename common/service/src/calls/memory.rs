//! The memory budget of a server's calls, and the reservations of single calls.

use super::CALL_BYTES;
use super::account::{CallAccount, CountedReservation};
use super::response_body::UnsentResponses;
use crate::memory::{ByteBudget, MemoryLimit, MemoryUsage, Reservation};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

/// Calls that reserve at most this much use the budget for small calls.
pub const SMALL_BYTES_MAX: u64 = 64 << 10;
/// Percentages of the memory limit that small and large calls may use. The rest is for everything else, and for freed
/// memory that the allocator has not returned yet.
const SMALL_SHARE: u64 = 14;
const LARGE_SHARE: u64 = 35;
/// The percentage for calls of administrators alone, so that they can act while a server is overloaded.
const ADMINISTRATORS_SHARE: u64 = 1;
/// Large reservations wait while the process uses more than this percentage of its memory limit.
const USAGE_SHARE_MAX: u64 = 90;
/// Maximum wait of callers that hold other memory meanwhile. The limit resolves deadlocks between them.
pub const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between two checks of the memory usage.
const USAGE_PAUSE: Duration = Duration::from_millis(20);

/// The memory that all calls of a server may use together. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CallMemory(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limit: MemoryLimit,
    small: ByteBudget,
    large: ByteBudget,
    administrators: ByteBudget,
    usage: MemoryUsage,
    /// Each caller holds a clone while it waits for memory.
    waiting: Arc<()>,
    /// The one [`GrowthTurn`].
    turn: Arc<Semaphore>,
    unsent: UnsentResponses,
}

/// Memory reserved for one call or one response.
#[derive(Debug, Default)]
pub struct CallReservation {
    small: Reservation,
    large: CountedReservation,
    administrators: Reservation,
}

/// The right to keep the beginning of an answer while waiting for the memory of its rest.
///
/// Answers of unknown size that all did so would fill the budget with their beginnings, and none would be completed. So
/// they grow together only while memory is spare. Beyond that, all but one drop what they have read and wait for this turn.
#[derive(Debug)]
pub struct GrowthTurn {
    _permit: OwnedSemaphorePermit,
}

/// The memory limit refuses a call. The call had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the call needs {wanted_bytes} bytes of memory, and all calls together may use {bytes_max}"
)]
pub struct CallMemoryExhausted {
    pub wanted_bytes: u64,
    pub bytes_max: u64,
}

impl CallMemoryExhausted {
    /// True if waiting cannot help, because `memory_limit` is too small for this call.
    pub const fn is_final(&self) -> bool {
        self.wanted_bytes > self.bytes_max
    }
}

impl CallReservation {
    pub fn bytes(&self) -> u64 {
        self.small.bytes() + self.large.bytes() + self.administrators.bytes()
    }

    /// Adds another reservation of the same server.
    pub fn merge(&mut self, other: Self) {
        self.small.merge(other.small);
        self.large.merge(other.large);
        self.administrators.merge(other.administrators);
    }

    /// Releases what exceeds `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        drop(self.split_surplus(bytes));
    }

    /// Splits off what exceeds `bytes`.
    pub fn split_surplus(&mut self, bytes: u64) -> Self {
        if self.bytes() <= bytes {
            return Self::default();
        }
        let administrators = self.administrators.split_surplus(bytes);
        let bytes = bytes.saturating_sub(self.administrators.bytes());
        let small = self.small.split_surplus(bytes);
        let large = self.large.split_surplus(bytes.saturating_sub(self.small.bytes()));
        Self { small, large, administrators }
    }

    /// Adds to the part that grows if the whole is to have `bytes`.
    fn add(&mut self, reserved: Reservation, bytes: u64) {
        if bytes <= SMALL_BYTES_MAX {
            self.small.merge(reserved);
        } else {
            self.large.merge(CountedReservation::new(reserved));
        }
    }
}

impl CallMemory {
    /// The budget is a share of the server's own limit. `usage` is that of the whole process, which may run other
    /// servers, too.
    pub fn new(limit: MemoryLimit, usage: MemoryUsage) -> Self {
        let budget = |share| ByteBudget::new(limit.percent(share));
        let [small, large, administrators] =
            [SMALL_SHARE, LARGE_SHARE, ADMINISTRATORS_SHARE].map(budget);
        let (waiting, unsent) = (Arc::new(()), UnsentResponses::default());
        let turn = Arc::new(Semaphore::new(1));
        let budgets = Shared { limit, small, large, administrators, usage, waiting, turn, unsent };
        Self(Arc::new(budgets))
    }

    /// The largest possible reservation of one call.
    pub fn large_bytes_max(&self) -> u64 {
        self.0.large.bytes_max()
    }

    /// The number of small calls that can be open at the same time.
    pub fn calls_max(&self) -> usize {
        usize::try_from(self.0.small.bytes_max() / CALL_BYTES).unwrap_or(usize::MAX)
    }

    /// True while a call is open. Every call has memory until its response is sent or dropped.
    pub fn has_open_calls(&self) -> bool {
        self.budgets().iter().any(|(_, budget)| budget.used_bytes() > 0)
    }

    pub(super) fn budgets(&self) -> [(&'static str, &ByteBudget); 3] {
        let Shared { small, large, administrators, .. } = &*self.0;
        [("small", small), ("large", large), ("administrators", administrators)]
    }

    pub(super) fn limit(&self) -> MemoryLimit {
        self.0.limit
    }

    pub(super) fn unsent(&self) -> &UnsentResponses {
        &self.0.unsent
    }

    /// True if callers are waiting for memory.
    pub fn is_short(&self) -> bool {
        Arc::strong_count(&self.0.waiting) > 1
    }

    /// True if more than half of the budget for large calls is free. Only then may a caller keep data that it could read
    /// again while it waits for more memory, so that the other half always serves calls that can finish.
    pub fn has_spare(&self) -> bool {
        self.0.large.free_bytes() > self.0.large.bytes_max() / 2
    }

    /// True if an answer that has reached `bytes` may go on growing. Takes the turn if that is needed and free.
    pub fn may_grow(&self, bytes: u64, turn: &mut Option<GrowthTurn>) -> bool {
        if bytes <= SMALL_BYTES_MAX || turn.is_some() || self.has_spare() {
            return true;
        }
        let permit = Arc::clone(&self.0.turn).try_acquire_owned();
        *turn = permit.ok().map(|_permit| GrowthTurn { _permit });
        turn.is_some()
    }

    /// Waits for the turn to grow, in the order of arrival.
    pub async fn turn(&self) -> GrowthTurn {
        let permit = Arc::clone(&self.0.turn).acquire_owned().await;
        GrowthTurn { _permit: permit.expect("the semaphore is never closed") }
    }

    /// As [`Self::turn`], for a call. The wait is short, because a call that got the turn just before its deadline would
    /// waste it.
    pub async fn turn_before(&self, deadline: Instant) -> Result<GrowthTurn, CallMemoryExhausted> {
        let turn = timeout_at(short_wait(deadline), self.turn()).await;
        turn.map_err(|_| self.exhausted(self.large_bytes_max()))
    }

    fn budget_for(&self, bytes: u64) -> &ByteBudget {
        if bytes <= SMALL_BYTES_MAX { &self.0.small } else { &self.0.large }
    }

    /// True if a reservation of this size must wait until the process uses less memory.
    fn is_held_back(&self, bytes: u64) -> bool {
        bytes > SMALL_BYTES_MAX && self.0.usage.is_above_percent(USAGE_SHARE_MAX)
    }

    pub(super) fn exhausted(&self, wanted_bytes: u64) -> CallMemoryExhausted {
        CallMemoryExhausted { wanted_bytes, bytes_max: self.budget_for(wanted_bytes).bytes_max() }
    }

    /// Reserves the memory with which every call starts. A call of an administrator gets all that a small call may use,
    /// so that it never has to wait for others. Fails if the memory is not available now.
    pub(super) fn start_call(
        &self,
        is_administrative: bool,
    ) -> Result<CallReservation, CallMemoryExhausted> {
        if is_administrative
            && let Some(administrators) = self.0.administrators.try_reserve(SMALL_BYTES_MAX)
        {
            return Ok(CallReservation { administrators, ..CallReservation::default() });
        }
        let mut reservation = CallReservation::default();
        self.try_grow(&mut reservation, CALL_BYTES)?;
        Ok(reservation)
    }

    /// Grows a reservation to `bytes` without waiting.
    pub fn try_grow(
        &self,
        reservation: &mut CallReservation,
        bytes: u64,
    ) -> Result<(), CallMemoryExhausted> {
        let missing = bytes.saturating_sub(reservation.bytes());
        if missing == 0 {
            return Ok(());
        }
        if self.is_held_back(bytes) {
            return Err(self.exhausted(bytes));
        }
        let reserved = self.budget_for(bytes).try_reserve(missing);
        reservation.add(reserved.ok_or_else(|| self.exhausted(bytes))?, bytes);
        Ok(())
    }

    /// Like [`Self::try_grow`], for optional memory of small calls: succeeds only if more than half of the budget for
    /// small calls is free.
    pub fn try_grow_spare(&self, reservation: &mut CallReservation, bytes: u64) -> bool {
        let small = &self.0.small;
        small.free_bytes() > small.bytes_max() / 2 && self.try_grow(reservation, bytes).is_ok()
    }

    /// Grows a reservation to `bytes`; waits until `deadline` if necessary. While it waits, the reservation is
    /// released, so that two callers cannot wait for each other. Therefore the caller must not hold data that the
    /// reservation covers.
    ///
    /// The error is final if `bytes` exceeds the budget, alone or with the other reservations of the running call.
    pub async fn grow(
        &self,
        reservation: &mut CallReservation,
        bytes: u64,
        deadline: Instant,
    ) -> Result<(), CallMemoryExhausted> {
        if self.try_grow(reservation, bytes).is_ok() {
            return Ok(());
        }
        *reservation = CallReservation::default();
        *reservation = self.wait_for(bytes, 0, deadline).await?;
        Ok(())
    }

    /// Grows a reservation to `bytes` for a caller that keeps its data, so the wait is short. Fails as [`Self::grow`] does.
    pub async fn extend(
        &self,
        reservation: &mut CallReservation,
        bytes: u64,
        deadline: Instant,
    ) -> Result<(), CallMemoryExhausted> {
        if bytes > CALL_BYTES && self.try_grow(reservation, bytes).is_err() {
            let more = self.wait_for(bytes, reservation.bytes(), short_wait(deadline)).await?;
            reservation.merge(more);
        }
        Ok(())
    }

    /// Reserves the difference between `held` and `bytes`; waits until `deadline` if necessary. Fails as [`Self::grow`]
    /// does.
    pub async fn wait_for(
        &self,
        bytes: u64,
        held: u64,
        deadline: Instant,
    ) -> Result<CallReservation, CallMemoryExhausted> {
        let exhausted = self.exhausted(bytes);
        if exhausted.is_final() {
            return Err(exhausted);
        }
        let _waiting = Arc::clone(&self.0.waiting);
        let missing = bytes.saturating_sub(held);
        let reserve = async {
            let reserved = self.budget_for(bytes).reserve(missing).await;
            while self.is_held_back(bytes) {
                sleep(USAGE_PAUSE).await;
            }
            let mut reservation = CallReservation::default();
            reservation.add(reserved, bytes);
            reservation
        };
        // What the call holds is judged only after the wait: its concurrent parts may release theirs.
        timeout_at(deadline, reserve).await.map_err(|_| match bytes {
            ..=SMALL_BYTES_MAX => exhausted,
            _ => self.exhausted(bytes.max(CallAccount::current().bytes() + missing)),
        })
    }
}

fn short_wait(deadline: Instant) -> Instant {
    deadline.min(Instant::now() + RESERVATION_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Bytes;

    fn memory() -> CallMemory {
        let limit = MemoryLimit::resolve(Some(Bytes(1 << 30)), 1).unwrap();
        CallMemory::new(limit, MemoryUsage::new(limit))
    }

    #[test]
    fn calls_leave_memory_for_administrators() {
        let memory = memory();
        let calls: Vec<_> = std::iter::from_fn(|| memory.start_call(false).ok()).collect();
        assert!(!calls.is_empty() && memory.start_call(false).is_err());
        let mut call = memory.start_call(true).unwrap();
        memory.try_grow(&mut call, SMALL_BYTES_MAX).unwrap();
    }

    #[tokio::test]
    async fn large_calls_leave_memory_for_small_ones_and_wait_for_each_other() {
        let memory = memory();
        let mut all = CallReservation::default();
        memory.try_grow(&mut all, memory.large_bytes_max()).unwrap();
        let mut small = CallReservation::default();
        memory.try_grow(&mut small, SMALL_BYTES_MAX).unwrap();
        let mut large = CallReservation::default();
        let refused = memory.try_grow(&mut large, SMALL_BYTES_MAX + 1).unwrap_err();
        assert!(!refused.is_final());
        let deadline = Instant::now() + Duration::from_secs(60);
        let waiting = {
            let memory = memory.clone();
            tokio::spawn(async move { memory.grow(&mut large, 8 << 20, deadline).await })
        };
        tokio::task::yield_now().await;
        assert!(memory.is_short());
        drop(all);
        waiting.await.unwrap().unwrap();
        assert!(!memory.is_short());
        let too_much = memory.grow(&mut small, 1 << 30, deadline).await.unwrap_err();
        assert!(too_much.is_final());
    }

    #[tokio::test]
    async fn two_calls_that_need_more_do_not_wait_for_each_other() {
        let memory = memory();
        let (part, all) = (memory.large_bytes_max() / 3, memory.large_bytes_max());
        let deadline = Instant::now() + Duration::from_secs(60);
        let (mut first, mut second) = (CallReservation::default(), CallReservation::default());
        memory.try_grow(&mut first, part).unwrap();
        memory.try_grow(&mut second, part).unwrap();
        let grow = async |mut reservation: CallReservation| {
            memory.grow(&mut reservation, all, deadline).await
        };
        let (first, second) = tokio::join!(grow(first), grow(second));
        assert_eq!((first, second), (Ok(()), Ok(())));
    }

    #[tokio::test]
    async fn a_call_that_waits_for_its_own_memory_is_too_large() {
        let memory = memory();
        let part = memory.large_bytes_max() / 3 * 2;
        let reserve = || memory.wait_for(part, 0, Instant::now());
        let mut held = CallAccount::default()
            .scope(async {
                let mut first = reserve().await.unwrap();
                assert!(reserve().await.unwrap_err().is_final());
                let continued = CallAccount::current().scope(reserve());
                assert!(continued.await.unwrap_err().is_final());
                first.shrink_to(part / 4);
                first.merge(reserve().await.unwrap());
                assert_eq!(CallAccount::current().bytes(), first.bytes());
                first
            })
            .await;
        let other_call = || CallAccount::default().scope(reserve());
        assert!(!other_call().await.unwrap_err().is_final());
        held.shrink_to(0);
        other_call().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn answers_grow_together_only_while_memory_is_spare() {
        let (memory, large) = (memory(), SMALL_BYTES_MAX + 1);
        let (mut first, mut second) = (None, None);
        assert!(memory.may_grow(large, &mut first) && first.is_none());
        let mut half = CallReservation::default();
        memory.try_grow(&mut half, memory.large_bytes_max() / 2 + 1).unwrap();
        assert!(memory.may_grow(large, &mut first) && memory.may_grow(large, &mut first));
        assert!(!memory.may_grow(large, &mut second) && memory.may_grow(1, &mut second));
        let deadline = Instant::now() + 10 * RESERVATION_TIMEOUT;
        assert!(!memory.turn_before(deadline).await.unwrap_err().is_final());
        assert!(Instant::now() < deadline);
        drop(first);
        memory.turn_before(deadline).await.unwrap();
    }

    #[test]
    fn spare_memory_leaves_half_of_the_small_budget_free() {
        let memory = memory();
        let mut reservations = Vec::new();
        loop {
            let mut reservation = CallReservation::default();
            if !memory.try_grow_spare(&mut reservation, SMALL_BYTES_MAX) {
                break;
            }
            reservations.push(reservation);
        }
        let (_, small) = memory.budgets()[0];
        assert!(small.free_bytes() + SMALL_BYTES_MAX > small.bytes_max() / 2);
    }

    #[test]
    fn reservations_are_split_and_merged() {
        let memory = memory();
        let mut reservation = CallReservation::default();
        memory.try_grow(&mut reservation, 10 << 10).unwrap();
        memory.try_grow(&mut reservation, 100 << 10).unwrap();
        let surplus = reservation.split_surplus(5 << 10);
        assert_eq!((reservation.bytes(), surplus.bytes()), (5 << 10, 95 << 10));
        reservation.merge(surplus);
        reservation.shrink_to(50 << 10);
        assert_eq!(reservation.bytes(), 50 << 10);
        drop(reservation);
        assert!(memory.budgets().iter().all(|(_, budget)| budget.used_bytes() < 1 << 10));
    }
}
