//! The share of its calls that a busy gateway leaves to another one.
//!
//! A proportional-integral controller moves each share until the two servers are about equally busy. All clients read
//! the same figures, so their number does not change the gain of the loop.

use std::time::Duration;

/// A server that is less busy keeps all its calls.
pub const BUSY_PERCENT: i32 = 70;
/// A call that moves costs a hop, so the other server must be less busy by this much. Between two saturated servers the
/// share therefore falls.
const GAP_PERCENT: i32 = 2;
/// From this use on, a server takes more calls by forming fuller batches, and its figure hardly rises: at 93 % it may
/// have room for a third more. So between two such servers, each percent of difference counts [`FULL_WEIGHT`] more.
const FULL_PERCENT: i32 = 90;
const FULL_WEIGHT: i32 = 3;
/// With more, the shares of servers whose batches cannot grow oscillate.
const FULL_EXTRA_MAX: i32 = 6;
const WHOLE: u64 = 1000;
/// One follower can take all calls, because the other may be busy or far.
const PERMILLE_MAX: i32 = 1000;
/// From this excess on, a share is at least an equal one among three replicas. The figure of a saturated server does not
/// say how much it lacks, and the integral alone would need ten polls.
const URGENT_EXCESS: i32 = 30;
const PERMILLE_EQUAL: i32 = 333;
/// Permille for each percent of excess; the integral adds one in each poll. It offsets the lag of the servers' figures,
/// which are means over four seconds. With more, the shares of cheap calls oscillate.
const PROPORTIONAL_GAIN: i32 = 1;
/// Polls that are further apart see little of that lag, and the proportional part would make their shares oscillate.
const LAG: Duration = Duration::from_secs(2);
/// A run has this part of the client's open calls, so that several gateways still work at the same time.
const RUNS_IN_FLIGHT: u32 = 4;
const RUN_CALLS_MAX: u32 = 128;
/// Near the golden ratio of [`WHOLE`] and without a common divisor, so that even a few lots lie far apart.
const LOT_STEP: u64 = 619;
/// A smaller difference between the open attempts of two gateways is chance, so clients with few calls keep the shares.
const LEAD_MIN: u64 = 16;

#[derive(Clone, Copy, Debug, Default)]
pub struct Share {
    integral: i32,
    permille: u32,
}

impl Share {
    pub fn permille(&self) -> u64 {
        self.permille.into()
    }

    /// The share after a poll that has found the two servers this busy.
    pub fn next(self, home_percent: i32, other_percent: i32, since_last_poll: Duration) -> Self {
        let excess = excess(home_percent, other_percent);
        let least = if excess >= URGENT_EXCESS { PERMILLE_EQUAL } else { 0 };
        let integral = (self.integral + excess).clamp(least, PERMILLE_MAX);
        let gain = if since_last_poll < LAG { PROPORTIONAL_GAIN } else { 0 };
        let permille = (integral + gain * excess).clamp(0, PERMILLE_MAX);
        Self { integral, permille: permille.unsigned_abs() }
    }
}

/// Positive if calls should move from the first server to the second.
pub fn excess(home_percent: i32, other_percent: i32) -> i32 {
    let difference = home_percent - other_percent;
    let weight = if home_percent.min(other_percent) >= FULL_PERCENT { FULL_WEIGHT } else { 0 };
    let extra = (weight * difference).clamp(-FULL_EXTRA_MAX, FULL_EXTRA_MAX);
    // The threshold counts twice, because a moved call changes the gap at both servers.
    (difference + extra - GAP_PERCENT).min(2 * (home_percent - BUSY_PERCENT))
}

/// The numbers for [`draw`]. A *run* of successive calls gets the same one, and so shares its frames to the gateway, to
/// the leader and back.
#[derive(Debug, Default)]
pub struct Lots {
    lot: u64,
    calls: u32,
}

impl Lots {
    pub fn is_run_complete(&self, open_calls: u32) -> bool {
        self.calls >= (open_calls / RUNS_IN_FLIGHT).min(RUN_CALLS_MAX)
    }

    pub fn next(&mut self, open_calls: u32) -> u64 {
        if self.is_run_complete(open_calls) {
            *self = Self { lot: (self.lot + LOT_STEP) % WHOLE, calls: 0 };
        }
        self.calls += 1;
        self.lot
    }
}

/// Chooses among gateways with their shares in permille, by a uniform number. `None` for the remaining share.
pub fn draw(
    shares: impl Iterator<Item = (usize, u64)> + Clone,
    lot: impl FnOnce() -> u64,
) -> Option<(usize, u64)> {
    let total = shares.clone().map(|(_, share)| share).reduce(|sum, share| sum + share)?;
    let mut point = lot() % WHOLE * total.max(WHOLE) / WHOLE;
    for (gateway, share) in shares {
        if point < share {
            return Some((gateway, share));
        }
        point -= share;
    }
    None
}

/// A gateway that has far fewer open attempts than the drawn one, and not because its share is smaller. No poll shows
/// that a server is slow for some seconds, as in a flush, and the calls of all callers would gather there.
pub fn far_ahead_of(
    (drawn, drawn_share): (usize, u64),
    mut shares: impl Iterator<Item = (usize, u64)>,
    open_attempts: impl Fn(usize) -> u32,
) -> Option<usize> {
    let open = |gateway| u64::from(open_attempts(gateway));
    let is_ahead = |&(other, share): &(usize, u64)| {
        (open(other) + LEAD_MIN) * drawn_share.max(share) < open(drawn) * share
    };
    shares.find(is_ahead).map(|(other, _)| other)
}
