//! The bounds that imports and restores need while they run (`docs/internals/scheduling.md#temporary-bounds`).
//!
//! Their callers renew them, so they end by themselves, and the next leader of placement learns them again.

use rangedb_planner::ClusterView;
use rangedb_types::MonotonicTime;
use std::time::Duration;

/// How long a bound stays after its last renewal. `SplitAtKeysRequest.temporary` promises it.
const KEPT_FOR: Duration = Duration::from_secs(20);
/// Further bounds are not kept, which only makes their imports delay other writes.
const BOUNDS_MAX: usize = 4_096;

/// The keys at which no ranges are merged, in order, each with the time of its last renewal.
#[derive(Debug, Default)]
pub(crate) struct TemporaryBounds(Vec<(Vec<u8>, MonotonicTime)>);

impl TemporaryBounds {
    pub(crate) fn renew(&mut self, keys: &[Vec<u8>], now: MonotonicTime) {
        for key in keys {
            match self.position(key) {
                Ok(at) => self.0[at].1 = now,
                Err(at) if self.0.len() < BOUNDS_MAX => self.0.insert(at, (key.clone(), now)),
                Err(_) => {}
            }
        }
    }

    /// Removes and returns the bounds that were not renewed in time.
    pub(super) fn take_expired(&mut self, now: MonotonicTime) -> Vec<Vec<u8>> {
        self.0.extract_if(.., |(_, at)| now.since(*at) >= KEPT_FOR).map(|(key, _)| key).collect()
    }

    /// Keeps the planner from merging ranges at these bounds. It may still split and move the ranges.
    pub(super) fn pin(&self, view: &mut ClusterView) {
        for range in &mut view.ranges {
            range.start_pinned |= self.position(&range.descriptor.span.start).is_ok();
        }
    }

    fn position(&self, key: &[u8]) -> Result<usize, usize> {
        self.0.binary_search_by(|(bound, _)| bound.as_slice().cmp(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_ends_unless_it_is_renewed_and_their_number_is_limited() {
        let at = |seconds| MonotonicTime(Duration::from_secs(seconds));
        let keys: Vec<_> = (0..=BOUNDS_MAX).map(|it| it.to_be_bytes().to_vec()).collect();
        let mut bounds = TemporaryBounds::default();
        bounds.renew(&keys, at(0));
        bounds.renew(&keys[..1], at(15));
        assert!(bounds.take_expired(at(19)).is_empty());
        assert_eq!(bounds.take_expired(at(20)), keys[1..BOUNDS_MAX]);
        assert_eq!(bounds.take_expired(at(35)), keys[..1]);
    }
}
