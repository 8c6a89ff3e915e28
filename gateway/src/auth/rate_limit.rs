//! The rate limits of users: a token bucket each.
//!
//! Invariants: a request that is larger than the bucket is permitted if the bucket is full, and uses up future tokens;
//! the number of buckets is bounded. Each gateway has buckets of its own.

use parking_lot::Mutex;
use rangedb_auth::Identity;
use rangedb_types::Pacer;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// A bucket holds the tokens of this time.
const BURST: Duration = Duration::from_secs(1);
/// If more identities than this have used up tokens in the last second, all buckets are filled.
const IDENTITIES_MAX: usize = 10_000;

/// The buckets of all identities.
#[derive(Debug, Default)]
pub struct RateLimiter {
    /// A missing one is full.
    buckets: Mutex<HashMap<Identity, Pacer<Instant>>>,
}

impl RateLimiter {
    /// Takes tokens from the bucket of an identity, which gets `limit` units a second; 0: unlimited. Requests without a
    /// cost are always permitted.
    /// The error is the time after which the same request is permitted; no tokens were taken then.
    pub fn charge(
        &self,
        identity: &Identity,
        limit: u32,
        units: u32,
        now: Instant,
    ) -> Result<(), Duration> {
        if limit == 0 || units == 0 {
            return Ok(());
        }
        let mut buckets = self.buckets.lock();
        if let Some(bucket) = buckets.get_mut(identity) {
            bucket.set_rate(limit.into());
            return bucket.try_take(units.into(), now);
        }
        if buckets.len() >= IDENTITIES_MAX {
            buckets.values_mut().for_each(|bucket| bucket.refill(now));
            buckets.retain(|_, bucket| !bucket.is_full());
            if buckets.len() >= IDENTITIES_MAX {
                buckets.clear();
            }
        }
        let mut bucket = Pacer::new(limit.into(), BURST, now);
        bucket.take(units.into());
        buckets.insert(identity.clone(), bucket);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangedb_gateway_core::admission::request_units;

    fn user(name: &str) -> Identity {
        Identity::User(name.to_owned())
    }

    #[test]
    fn writes_and_bytes_cost_more() {
        assert_eq!(request_units(1, 100, false), 1);
        assert_eq!(request_units(1, 8 << 10, false), 3);
        assert_eq!(request_units(1, 8 << 10, true), 9);
        assert_eq!(request_units(usize::MAX, usize::MAX, true), u32::MAX);
    }

    #[test]
    fn a_user_gets_a_burst_of_one_second_and_then_the_limit() {
        let (limiter, ann) = (RateLimiter::default(), user("ann"));
        let began = Instant::now();
        let at = |millis| began + Duration::from_millis(millis);
        let accepted =
            |now| (0..1_000).take_while(|_| limiter.charge(&ann, 100, 1, now).is_ok()).count();
        assert_eq!(accepted(at(0)), 100);
        let after = limiter.charge(&ann, 100, 1, at(0)).unwrap_err();
        assert_eq!(after, Duration::from_millis(10));
        assert_eq!(limiter.charge(&ann, 100, 1, at(0) + after), Ok(()));
        assert_eq!(accepted(at(510)), 50);
        assert_eq!(limiter.charge(&user("bob"), 100, 100, at(510)), Ok(()));
        assert_eq!(limiter.charge(&ann, 0, u32::MAX, at(510)), Ok(()), "0 is unlimited");
    }

    #[test]
    fn a_request_that_exceeds_the_bucket_uses_up_future_tokens() {
        let (limiter, ann) = (RateLimiter::default(), user("ann"));
        let now = Instant::now();
        assert_eq!(limiter.charge(&ann, 100, 500, now), Ok(()));
        let after = limiter.charge(&ann, 100, 1, now).unwrap_err();
        assert_eq!(after, Duration::from_millis(4_010));
        assert_eq!(limiter.charge(&ann, 100, 0, now), Ok(()), "it costs nothing");
        assert_eq!(limiter.charge(&ann, 100, 1, now + after), Ok(()));
    }

    #[test]
    fn the_number_of_buckets_is_bounded() {
        let limiter = RateLimiter::default();
        let now = Instant::now();
        for number in 0..2 * IDENTITIES_MAX {
            let user = user(&number.to_string());
            assert_eq!(limiter.charge(&user, 100, 1, now), Ok(()));
        }
        assert!(limiter.buckets.lock().len() <= IDENTITIES_MAX);
    }
}
