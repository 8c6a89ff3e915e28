//! Spreads flushes and compactions over time, for a process that exhausts its processor quota
//! (`docs/internals/engines.md#pacing`). The state is global, as the quota is.
//!
//! Invariants: a thread pauses only while it is ahead of both its share of the processors and the writes of the process.
//! A pause ends within [`SLEEP_MAX`] when a caller waits for background work.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The size of the pieces of a table file, between which its thread can pause.
pub(super) const PIECE_BYTES: usize = 128 << 10;
/// A thread writes at least this many bytes for each new one, so a flush ends before the next buffer is half full. If
/// compactions need more, the backlog grows and ends the pacing.
const SPEED_MIN: u64 = 2;
/// Waking more often would itself cost a notable part of a small quota.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// The processor time of one thread for each second; 0 without pacing.
static SHARE_MICROS: AtomicU64 = AtomicU64::new(0);
static WRITTEN_BYTES: AtomicU64 = AtomicU64::new(0);
static WAITING_CALLERS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// [`WRITTEN_BYTES`] when this thread began its file.
    static WRITTEN_BEFORE_FILE: Cell<u64> = const { Cell::new(0) };
    /// The processor time of this thread at its last piece.
    static RAN_BEFORE_PIECE: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

pub(super) fn set_share(each_second: Option<Duration>) {
    let micros = each_second.map_or(0, |it| it.as_micros().clamp(1, 1_000_000) as u64);
    SHARE_MICROS.store(micros, Ordering::Relaxed);
}

pub(super) fn count_written(bytes: usize) {
    WRITTEN_BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
}

/// Runs a call that may wait for a flush or a compaction.
pub(super) fn unpaced<T>(call: impl FnOnce() -> T) -> T {
    struct Waiting;
    impl Drop for Waiting {
        fn drop(&mut self) {
            WAITING_CALLERS.fetch_sub(1, Ordering::Relaxed);
        }
    }
    WAITING_CALLERS.fetch_add(1, Ordering::Relaxed);
    let _waiting = Waiting;
    call()
}

/// Called by RocksDB's threads, which hold none of its locks then.
#[expect(clippy::disallowed_methods, reason = "the simulation does not run RocksDB")]
pub(super) fn pause_before_piece(offset: u64) {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    let ran = Duration::new(time.tv_sec as u64, time.tv_nsec as u32);
    let cost = ran.saturating_sub(RAN_BEFORE_PIECE.replace(ran));
    if offset == 0 {
        return WRITTEN_BEFORE_FILE.set(WRITTEN_BYTES.load(Ordering::Relaxed));
    }
    let (due_at_written, began) = (WRITTEN_BEFORE_FILE.get() + offset / SPEED_MIN, Instant::now());
    while WAITING_CALLERS.load(Ordering::Relaxed) == 0
        && WRITTEN_BYTES.load(Ordering::Relaxed) < due_at_written
    {
        let length = pause_length(cost, SHARE_MICROS.load(Ordering::Relaxed));
        let Some(rest) = length.checked_sub(began.elapsed()).filter(|it| !it.is_zero()) else {
            return;
        };
        std::thread::sleep(rest.min(SLEEP_MAX));
    }
}

/// The pause after which work of this `cost` has taken only its share of the time.
fn pause_length(cost: Duration, share_micros: u64) -> Duration {
    if share_micros == 0 { Duration::ZERO } else { cost.mul_f64(1e6 / share_micros as f64 - 1.0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_leaves_the_work_its_share_of_the_time() {
        let pause = |share_micros| pause_length(Duration::from_secs(1), share_micros).as_secs();
        assert_eq!([pause(0), pause(10_000), pause(250_000), pause(1_000_000)], [0, 99, 3, 0]);
    }
}
