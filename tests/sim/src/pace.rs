//! How busy and how patient the clients of all workloads are. Their rates and pauses are written for a load of 1.

use rangedb_client::Options;
use rangedb_sim_world::random;
use std::cell::Cell;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Several times what any call needs if it has its keys to itself.
const PATIENT_ROUND_TRIPS: u32 = 25;

/// The phases of a run, in their order. A scenario has only the first.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The load and the faults of the plan.
    Stress,
    /// Each workload ends what it has begun, and then makes one call at a time.
    Recovery,
    /// The aftermath of everything has passed, so each of these calls must succeed.
    Calm,
}

thread_local! {
    static PHASE: Cell<Phase> = const { Cell::new(Phase::Stress) };
    static ROUND_TRIP: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static LOAD: Cell<u64> = const { Cell::new(1) };
    static IS_IMPATIENT: Cell<bool> = const { Cell::new(false) };
}

pub fn phase() -> Phase {
    PHASE.get()
}

pub fn set_phase(phase: Phase) {
    PHASE.set(phase);
}

/// Only then may callers race, give up early, or abandon their keys.
pub fn is_stress() -> bool {
    phase() == Phase::Stress
}

pub fn load() -> u64 {
    LOAD.get()
}

pub fn set_load(load: u64) {
    LOAD.set(load);
}

/// A pause between two calls, which is shorter under load.
pub fn pause(millis: RangeInclusive<u64>) -> Duration {
    random::millis(millis) / load() as u32
}

/// For a choice that keeps a caller or a key waiting for seconds. Under load it is made for a smaller share of the calls,
/// because it would stop all others.
pub fn rarely(odds: u64) -> bool {
    is_stress() && random::one_in(odds * load().div_ceil(2))
}

pub fn set_impatient(is_impatient: bool) {
    IS_IMPATIENT.set(is_impatient);
}

pub fn set_round_trip(longest: Duration) {
    ROUND_TRIP.set(longest);
}

/// The timeout within which every call must succeed where progress is due. Scenarios keep the client's default.
pub fn patient_timeout() -> Duration {
    Options::default().timeout + PATIENT_ROUND_TRIPS * ROUND_TRIP.get()
}

/// The timeout of a new client: one of these in the stress of a run with faults, and otherwise the patient one.
pub fn timeout(millis: RangeInclusive<u64>) -> Duration {
    if IS_IMPATIENT.get() && is_stress() { random::millis(millis) } else { patient_timeout() }
}
