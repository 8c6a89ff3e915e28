//! Holds keep versions for long reads. They are stored under `_/cluster/holds/<id>`, and expire unless they are
//! renewed, so that a client that fails does not keep versions for ever.

use super::{State, settings};
use rangedb_types::Timestamp;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Maximum number of holds at one time.
pub const HOLDS_MAX: usize = 1_000;
/// Longest time until a hold expires, unless it is renewed.
pub const HOLD_TTL_MAX: Duration = Duration::from_secs(24 * 3_600);
/// Longest description of what a hold is for, in bytes.
pub const HOLD_PURPOSE_BYTES_MAX: usize = 200;

/// Keeps everything at or above a version until the oracle's time reaches `expires`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub hold_id: u64,
    pub version: Timestamp,
    pub expires: Timestamp,
    /// What the hold is for.
    pub purpose: String,
}

impl State {
    pub fn holds(&self) -> impl Iterator<Item = &Hold> {
        self.holds.iter()
    }

    pub fn hold(&self, hold_id: u64) -> Option<&Hold> {
        self.holds.get(self.holds.binary_search_by_key(&hold_id, |it| it.hold_id).ok()?)
    }

    /// Versions below this one may be removed when the oracle's time is `now`.
    pub fn safe_point(&self, now: Timestamp) -> Timestamp {
        self.unheld_version(now).min(self.retention_start(now))
    }

    /// No hold protects versions below this one when the oracle's time is `now`.
    ///
    /// Key spaces that evict use it instead of the safe point, less a short retention of their own, which must be longer
    /// than storing a hold takes: then a hold of the present version is respected there, too. They may have lost older
    /// versions that a new hold can still keep elsewhere. Reads at those are refused, because every range refuses reads
    /// below the point up to which it has removed versions.
    pub fn unheld_version(&self, now: Timestamp) -> Timestamp {
        let held = self.holds.iter().filter(|hold| hold.expires > now);
        held.map(|hold| hold.version).fold(now, Timestamp::min)
    }

    /// The oldest version that a new hold can keep; older ones may already be removed. Reclaimed prefixes are an
    /// exception, and so are key spaces that evict: see [`Self::unheld_version`].
    pub fn oldest_holdable_version(&self, now: Timestamp) -> Timestamp {
        let oldest = self.retention_start(now).max(self.safe_point_floor).max(self.history_start());
        // Ranges without a leader remove nothing, so a rewind after a recovery may reach further back.
        let kept = self.recovery().and_then(|recovery| self.hold(recovery.hold_id));
        kept.filter(|hold| hold.expires > now).map_or(oldest, |hold| hold.version.min(oldest))
    }

    fn retention_start(&self, now: Timestamp) -> Timestamp {
        subtract(now, self.retention())
    }

    /// How long versions are kept without a hold.
    pub(super) fn retention(&self) -> Duration {
        [settings::GC_RETENTION, settings::TRANSACTION_LIFETIME]
            .into_iter()
            .filter_map(|name| settings::parse_period(&self.setting_text(name)))
            .max()
            .unwrap_or_default()
    }
}

pub(super) fn subtract(now: Timestamp, time: Duration) -> Timestamp {
    let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Timestamp::new(now.physical_ms().saturating_sub(millis), 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, HOLDS, Rejection, Response};

    fn put_hold(state: &mut State, hold_id: u64, version: u64, now: u64, ttl: u64) -> Response {
        let at = |millis| Timestamp::new(millis, 0);
        let (version, expires) = (at(version), at(now + ttl));
        let hold = Hold { hold_id, version, expires, purpose: "a test".to_owned() };
        state.apply(&Command::PutHold { hold, now: at(now) }).0
    }

    fn configure(state: &mut State, name: &str, value: &str) {
        let (name, value) = (name.to_owned(), value.to_owned());
        let (response, _) = state.apply(&Command::SetConfig { name, value, expected_version: 0 });
        assert!(matches!(response, Response::Config(_)), "{response:?}");
    }

    #[test]
    fn held_versions_are_kept_until_the_hold_expires() {
        let at = |millis| Timestamp::new(millis, 0);
        let mut state = State::default();
        configure(&mut state, "gc_retention", "10s");
        configure(&mut state, "transaction_lifetime_max", "20s");
        assert_eq!(state.safe_point(at(100_000)), at(80_000), "the longer of the two");
        let Response::Hold(hold) = put_hold(&mut state, 0, 90_000, 100_000, 30_000) else {
            panic!()
        };
        assert_eq!(state.safe_point(at(105_000)), at(85_000), "the hold's version is newer");
        assert_eq!(state.safe_point(at(129_999)), at(90_000));
        assert_eq!(state.safe_point(at(130_000)), at(110_000), "the hold has expired");
        let renewed = put_hold(&mut state, hold.hold_id, 0, 129_000, 30_000);
        assert!(matches!(renewed, Response::Hold(hold) if hold.version == at(90_000)));
        assert_eq!(state.safe_point(at(150_000)), at(90_000));
        let late = put_hold(&mut state, hold.hold_id, 0, 160_000, 30_000);
        let unknown = Rejection::UnknownHold { hold_id: hold.hold_id };
        assert_eq!(late, Response::Rejected(unknown));
        assert!(put_hold(&mut state, 0, 150_000, 160_000, 1) != late);
        assert_eq!(state.holds().count(), 1, "expired holds are removed");
        state.apply(&Command::ReleaseHold { hold_id: 7_777 });
        let stored: Vec<_> = state.meta_list(HOLDS, "").collect();
        let restored = State::restore(9, stored).unwrap();
        assert!(restored.holds().eq(state.holds()));
    }

    #[test]
    fn the_retention_does_not_protect_versions_from_eviction_but_holds_do() {
        let at = |millis| Timestamp::new(millis, 0);
        let mut state = State::default();
        assert_eq!(state.unheld_version(at(5_000_000)), at(5_000_000));
        for version in [4_999_000, 4_998_000] {
            let held = put_hold(&mut state, 0, version, 5_000_000, 1_000);
            assert!(matches!(held, Response::Hold(_)));
        }
        assert_eq!(state.unheld_version(at(5_000_999)), at(4_998_000), "the oldest hold");
        assert!(state.safe_point(at(5_000_999)) < at(4_998_000));
        assert_eq!(state.unheld_version(at(5_001_000)), at(5_001_000), "the holds have expired");
        assert_eq!(state.oldest_holdable_version(at(5_001_000)), at(4_401_000), "ten minutes ago");
    }

    #[test]
    fn versions_that_may_be_removed_cannot_be_held() {
        let at = |millis| Timestamp::new(millis, 0);
        let mut state = State::default();
        configure(&mut state, "gc_retention", "10s");
        configure(&mut state, "transaction_lifetime_max", "10s");
        state.apply(&Command::ExtendTimestamps { until: at(103_000) });
        let (version, oldest) = (at(89_999), at(90_000));
        let refused = Response::Rejected(Rejection::TooOldToHold { version, oldest });
        assert_eq!(put_hold(&mut state, 0, 89_999, 100_000, 1_000), refused);
        assert!(matches!(put_hold(&mut state, 0, 90_000, 100_000, 1_000), Response::Hold(_)));
        // The retention is longer now, but older versions may be removed already, up to the end of the oracle's window.
        configure(&mut state, "gc_retention", "1h");
        let (version, oldest) = (at(92_999), at(93_000));
        let refused = Response::Rejected(Rejection::TooOldToHold { version, oldest });
        assert_eq!(put_hold(&mut state, 0, 92_999, 101_000, 1_000), refused);
        assert!(matches!(put_hold(&mut state, 0, 93_000, 101_000, 1_000), Response::Hold(_)));
        configure(&mut state, "gc_retention", "10s");
        assert_eq!(state.oldest_holdable_version(at(101_500)), at(93_000), "it never decreases");
        assert_eq!(state.oldest_holdable_version(at(110_000)), at(100_000));
    }

    #[test]
    fn reclaimed_versions_cannot_be_held() {
        let at = |millis| Timestamp::new(millis, 0);
        let mut state = State::default();
        assert!(matches!(put_hold(&mut state, 0, 99_000, 100_000, 9_000), Response::Hold(_)));
        state.apply(&Command::RaiseSafePointFloor { version: at(100_000) });
        state.apply(&Command::RaiseSafePointFloor { version: at(50_000) });
        let (version, oldest) = (at(99_999), at(100_000));
        let refused = Response::Rejected(Rejection::TooOldToHold { version, oldest });
        assert_eq!(put_hold(&mut state, 0, 99_999, 101_000, 1_000), refused);
        assert!(matches!(put_hold(&mut state, 0, 100_000, 101_000, 1_000), Response::Hold(_)));
        assert_eq!(state.holds().count(), 2, "earlier holds stay");
    }

    #[test]
    fn holds_are_bounded() {
        let mut state = State::default();
        for _ in 0..HOLDS_MAX {
            assert!(matches!(put_hold(&mut state, 0, 5_000_000, 5_000_000, 1), Response::Hold(_)));
        }
        let one_more = put_hold(&mut state, 0, 5_000_000, 5_000_000, 1);
        assert_eq!(one_more, Response::Rejected(Rejection::TooManyHolds));
        assert!(matches!(put_hold(&mut state, 0, 5_000_001, 5_000_001, 1), Response::Hold(_)));
        assert_eq!(state.holds().count(), 1);
    }
}
