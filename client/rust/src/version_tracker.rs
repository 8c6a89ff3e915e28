//! Tracks a recent version, which must be older than any write that starts now.

use crate::Version;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// Before a write, a version older than this is renewed: to find an earlier attempt, servers scan all newer versions of
/// the key, and a cache may keep only those of five seconds.
const RENEW_AFTER: Duration = Duration::from_secs(2);
/// A version older than this is not used for writes. Servers refuse retries after ten minutes.
const USELESS_AFTER: Duration = Duration::from_secs(300);
/// The time of `renewed` changes only if a version is newer by this much, so that most writes take no lock.
const STEP: Duration = Duration::from_secs(1);
/// Added to the time after which every stale read is newer than a read without a version.
const UNVERSIONED_MARGIN: Duration = Duration::from_secs(1);

/// The newest version that this client has seen, and when.
#[derive(Debug, Default)]
pub struct VersionTracker {
    newest: AtomicU64,
    /// The newest version that this client has written or read.
    session: AtomicU64,
    /// The last read that returned no version, unless `session` is known to include it.
    unversioned: Mutex<Option<Instant>>,
    /// The version that was seen at `renewed`.
    stepped: AtomicU64,
    /// When a version was last seen that was at least [`STEP`] newer than `stepped`.
    renewed: Mutex<Option<Moment>>,
}

/// The time of two clocks: the monotonic clock may stop while the machine is suspended, and the wall clock may be set.
#[derive(Clone, Copy, Debug)]
struct Moment {
    monotonic: Instant,
    wall: SystemTime,
}

impl Moment {
    fn now() -> Self {
        Self { monotonic: Instant::now(), wall: rangedb_host::wall_time() }
    }

    /// The larger of the two elapsed times.
    fn age(self) -> Duration {
        self.monotonic
            .elapsed()
            .max(rangedb_host::wall_time().duration_since(self.wall).unwrap_or_default())
    }
}

impl VersionTracker {
    pub fn newest(&self) -> Version {
        Version(self.newest.load(Ordering::Relaxed))
    }

    /// The version for a write that starts now; zero if none is recent enough.
    pub fn before_write(&self) -> Version {
        if self.is_older_than(USELESS_AFTER) { Version::ZERO } else { self.newest() }
    }

    /// The minimum version of stale reads.
    pub fn session(&self) -> Version {
        Version(self.session.load(Ordering::Relaxed))
    }

    /// Records the version of a write or a read.
    pub fn update_session(&self, version: Version) {
        self.session.fetch_max(version.0, Ordering::Relaxed);
    }

    /// Records a read whose version is not known, such as one of the latest state that found no value.
    pub fn record_unversioned(&self) {
        let now = Some(Instant::now());
        let mut unversioned = self.unversioned.lock();
        *unversioned = now.max(*unversioned);
    }

    /// True if a stale read could be older than a read without a version. The oracle's time advances at half speed or
    /// faster.
    pub fn is_session_behind(&self, max_age: Duration) -> bool {
        let reach = max_age.saturating_mul(2).saturating_add(UNVERSIONED_MARGIN);
        self.unversioned.lock().is_some_and(|read| read.elapsed() < reach)
    }

    /// Records that the session has a version which the oracle allocated after this moment.
    pub fn session_caught_up(&self, moment: Instant) {
        self.unversioned.lock().take_if(|read| *read < moment);
    }

    /// Records a version from a response.
    pub fn update_newest(&self, version: Version) {
        self.newest.fetch_max(version.0, Ordering::Relaxed);
        // Compared with `stepped` and not with `newest`: under constant load each version is only slightly newer than
        // the last.
        let before = Version(self.stepped.load(Ordering::Relaxed));
        if before.is_zero() || version.since(before) >= STEP {
            let mut renewed = self.renewed.lock();
            self.stepped.fetch_max(version.0, Ordering::Relaxed);
            *renewed = Some(Moment::now());
        }
    }

    /// True if a newer version should be fetched before a write.
    pub fn needs_renewal(&self) -> bool {
        self.is_older_than(RENEW_AFTER)
    }

    fn is_older_than(&self, age: Duration) -> bool {
        self.renewed.lock().is_none_or(|renewed| renewed.age() > age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_newer_versions_count() {
        let versions = VersionTracker::default();
        assert!(versions.needs_renewal());
        versions.update_newest(Version::new(5000, 0));
        versions.update_newest(Version::new(10, 0));
        assert_eq!(versions.newest(), Version::new(5000, 0));
        assert!(!versions.needs_renewal());
    }

    #[test]
    fn only_a_later_version_includes_a_read_without_one() {
        let (versions, age) = (VersionTracker::default(), Duration::from_secs(3_600));
        assert!(!versions.is_session_behind(age));
        let before = Instant::now();
        versions.record_unversioned();
        versions.session_caught_up(before);
        assert!(versions.is_session_behind(age) && versions.is_session_behind(Duration::MAX));
        versions.session_caught_up(Instant::now() + STEP);
        assert!(!versions.is_session_behind(age));
    }

    #[test]
    fn frequent_versions_avoid_renewals() {
        let versions = VersionTracker::default();
        versions.update_newest(Version::new(5000, 0));
        let monotonic = Instant::now().checked_sub(RENEW_AFTER * 2).unwrap();
        *versions.renewed.lock() = Some(Moment { monotonic, ..Moment::now() });
        assert!(versions.needs_renewal());
        versions.update_newest(Version::new(5400, 0));
        versions.update_newest(Version::new(5800, 0));
        assert!(versions.needs_renewal(), "newer by a moment");
        versions.update_newest(Version::new(6200, 0));
        assert!(!versions.needs_renewal(), "newer by a step, though not than the one before");
    }

    #[test]
    fn a_version_from_before_a_suspend_is_not_used() {
        let versions = VersionTracker::default();
        versions.update_newest(Version::new(5000, 0));
        assert_eq!(versions.before_write(), Version::new(5000, 0));
        let wall = rangedb_host::wall_time() - USELESS_AFTER * 2;
        *versions.renewed.lock() = Some(Moment { wall, ..Moment::now() });
        assert!(versions.needs_renewal() && versions.before_write().is_zero());
        assert_eq!(versions.newest(), Version::new(5000, 0), "it was seen all the same");
    }
}
