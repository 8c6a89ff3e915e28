//! How long the synced writes of this member and of the others take (`docs/internals/slow-disks.md`).

use parking_lot::Mutex;
use rangedb_host::SystemClock;
use rangedb_proto::internal::v1 as wire;
use rangedb_types::slow_disk::{RecentWaits, STALL_MAX};
use rangedb_types::{MonotonicClock as _, MonotonicTime, PlacementId};
use std::time::Duration;

/// The times of another member count for this long after its last answer.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);

/// The times of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberTimes {
    /// The longest write in the last seconds, including those that have not ended; at most [`STALL_MAX`].
    pub(crate) longest: Duration,
    /// The shortest one of the last three writes, or [`STALL_MAX`] while no write has ended for that long.
    pub(crate) usual: Duration,
}

impl From<MemberTimes> for wire::WriteTimes {
    fn from(times: MemberTimes) -> Self {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        Self { longest_ms: ms(times.longest), usual_ms: ms(times.usual) }
    }
}

#[derive(Default)]
struct OwnWrites {
    running: usize,
    /// When the last write ended, or one began on an idle disk.
    progress_at: MonotonicTime,
    recent: RecentWaits,
    last: [Duration; 3],
    total: Duration,
}

#[derive(Default)]
pub(super) struct WriteTimes {
    clock: SystemClock,
    own: Mutex<OwnWrites>,
    others: Mutex<Vec<(PlacementId, MemberTimes, MonotonicTime)>>,
}

impl WriteTimes {
    /// Runs a synced write. Only the usual time includes the wait for earlier writes.
    pub(super) fn measure<T>(&self, write: impl FnOnce() -> T) -> T {
        {
            let mut own = self.own.lock();
            if own.running == 0 {
                own.progress_at = self.clock.now();
            }
            own.running += 1;
        }
        let began = self.clock.now();
        let result = write();
        let (mut own, now) = (self.own.lock(), self.clock.now());
        let time = now.since(began.max(own.progress_at));
        (own.running, own.progress_at) = (own.running - 1, now);
        own.recent.record(time, now);
        own.last = [own.last[1], own.last[2], now.since(began)];
        own.total += time;
        result
    }

    pub(super) fn own(&self) -> MemberTimes {
        let (own, now) = (self.own.lock(), self.clock.now());
        let waiting = if own.running > 0 { now.since(own.progress_at) } else { Duration::ZERO };
        let fastest = own.last.into_iter().min().unwrap_or_default();
        MemberTimes {
            longest: own.recent.longest(now).max(waiting.min(STALL_MAX)),
            usual: if waiting >= STALL_MAX { STALL_MAX } else { fastest },
        }
    }

    /// The longest write of this member that has ended in the last seconds.
    pub(super) fn longest_ended(&self) -> Duration {
        self.own.lock().recent.longest(self.clock.now())
    }

    /// The sum of the times of all writes that have ended.
    pub(super) fn total(&self) -> Duration {
        self.own.lock().total
    }

    /// Records the answer of another member. Without times it counts as fast.
    pub(super) fn record(&self, id: PlacementId, times: Option<wire::WriteTimes>) {
        let (times, now) = (times.unwrap_or_default(), self.clock.now());
        let time = |ms: u32| Duration::from_millis(ms.into());
        let longest = time(times.longest_ms).min(STALL_MAX);
        let mut others = self.others.lock();
        others.retain(|(known, _, at)| *known != id && now.since(*at) < REPORT_AGE_MAX);
        others.push((id, MemberTimes { longest, usual: time(times.usual_ms) }, now));
    }

    /// Records that another member does not answer.
    pub(super) fn forget(&self, id: PlacementId) {
        self.others.lock().retain(|(known, ..)| *known != id);
    }

    /// `None` if the member has not answered recently.
    pub(super) fn of(&self, id: PlacementId) -> Option<MemberTimes> {
        let (_, times, at) = *self.others.lock().iter().find(|(known, ..)| *known == id)?;
        (self.clock.now().since(at) < REPORT_AGE_MAX).then_some(times)
    }
}
