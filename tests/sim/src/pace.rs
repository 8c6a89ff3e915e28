//! How busy and how patient the clients of all workloads are. Their rates and pauses are written for a load of 1.

use crate::excuses::allows_impatience;
use rangedb_client::{Client, Options};
use rangedb_sim_world::random;
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::time::Duration;

/// The timeout that `docs/operate/regions.md` advises for contended keys and moving ranges, above this round trip.
const DISTANT_TIMEOUT: Duration = Duration::from_secs(15);
const DISTANT_ABOVE: Duration = Duration::from_millis(100);
/// It also advises this many round trips for each caller that may be ahead on a key.
const ROUND_TRIPS_PER_CALLER: u32 = 6;

thread_local! {
    static ROUND_TRIP: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static LOAD: Cell<u64> = const { Cell::new(1) };
    static LOAD_MAX: Cell<u64> = const { Cell::new(1) };
    static CALLERS_PER_LOAD: Cell<u64> = const { Cell::new(1) };
    static IS_IMPATIENT: Cell<bool> = const { Cell::new(false) };
}

pub fn load() -> u64 {
    LOAD.get()
}

pub fn set_load(load: u64) {
    LOAD.set(load);
    LOAD_MAX.set(LOAD_MAX.get().max(load));
}

/// A pause between two calls, which is shorter under load.
pub fn pause(millis: RangeInclusive<u64>) -> Duration {
    random::millis(millis) / load() as u32
}

/// For a choice that keeps a caller or a key waiting for seconds. Under load it is made for a smaller share of the calls,
/// because it would stop all others.
pub fn rarely(odds: u64) -> bool {
    random::one_in(odds * load().div_ceil(2))
}

pub fn set_impatient(is_impatient: bool) {
    IS_IMPATIENT.set(is_impatient);
}

pub fn set_callers_per_load(callers: u64) {
    CALLERS_PER_LOAD.set(callers);
}

pub fn set_round_trip(longest: Duration) {
    ROUND_TRIP.set(longest);
}

/// The timeout within which every call must be answered if there is no fault. Scenarios keep the client's default.
/// The calls of an earlier, higher load may still be ahead on a key.
pub fn patient_timeout() -> Duration {
    patient_timeout_at(ROUND_TRIP.get(), LOAD_MAX.get() * CALLERS_PER_LOAD.get())
}

pub fn patient_timeout_at(round_trip: Duration, callers: u64) -> Duration {
    let usual =
        if round_trip > DISTANT_ABOVE { DISTANT_TIMEOUT } else { Options::default().timeout };
    usual.max(round_trip * ROUND_TRIPS_PER_CALLER * callers as u32)
}

/// True if that timeout is advised for so many transactions on the same keys.
pub fn timeout_covers(callers: u64) -> bool {
    patient_timeout_at(ROUND_TRIP.get(), callers) <= patient_timeout()
}

/// The client with the advised timeout, if its own is shorter and nothing would excuse a failure.
pub fn made_patient(client: &Client) -> Option<Client> {
    let timeout = patient_timeout();
    (!allows_impatience() && client.options().timeout < timeout)
        .then(|| client.with_timeout(timeout))
}

/// The timeout of a new client.
pub fn timeout(millis: RangeInclusive<u64>) -> Duration {
    if IS_IMPATIENT.get() && allows_impatience() {
        random::millis(millis)
    } else {
        patient_timeout()
    }
}
