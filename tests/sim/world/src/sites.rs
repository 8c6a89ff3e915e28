//! Sites, such as zones or regions, and the lines between them. A line has one direction. All connections between the
//! machines of two sites share it, and their bytes leave in the order in which they were written. The window of each
//! connection bounds that queue, and makes its writer wait.

use crate::events::now;
use crate::machine::Machine;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::num::NonZeroU64;
use std::time::Duration;

/// On a line of limited bandwidth, a large write arrives in pieces of this size.
const SEGMENT_BYTES: usize = 16 << 10;

/// The largest send buffer of Linux.
const IN_FLIGHT_BYTES_MAX: u64 = 4 << 20;

struct SiteLink {
    delay: Duration,
    mbit: Option<NonZeroU64>,
    busy_until: Duration,
}

#[derive(Default)]
struct Sites {
    of_machines: BTreeMap<Machine, u64>,
    lines: BTreeMap<(u64, u64), SiteLink>,
}

thread_local! {
    static SITES: RefCell<ManuallyDrop<Sites>> = RefCell::default();
}

/// A machine that was never placed is near all others.
pub fn place(machine: Machine, site: u64) {
    SITES.with_borrow_mut(|sites| sites.of_machines.insert(machine, site));
}

/// Joins two sites by a line in each direction, of so many Mbit/s.
pub fn join(one: u64, other: u64, round_trip: Duration, mbit: Option<NonZeroU64>) {
    for ends in [(one, other), (other, one)] {
        let line = SiteLink { delay: round_trip / 2, mbit, busy_until: Duration::ZERO };
        SITES.with_borrow_mut(|sites| sites.lines.insert(ends, line));
    }
}

fn with_line<T>(from: Machine, to: Machine, access: impl FnOnce(&mut SiteLink) -> T) -> Option<T> {
    SITES.with_borrow_mut(|sites| {
        let ends = (*sites.of_machines.get(&from)?, *sites.of_machines.get(&to)?);
        sites.lines.get_mut(&ends).map(access)
    })
}

pub(crate) fn segment_bytes_max(from: Machine, to: Machine) -> usize {
    with_line(from, to, |line| line.mbit).flatten().map_or(usize::MAX, |_| SEGMENT_BYTES)
}

/// The bytes that fill the line. A window grows by them, so that it does not limit the bandwidth of a long line.
pub(crate) fn in_flight_bytes(from: Machine, to: Machine) -> usize {
    let bits = with_line(from, to, |line| {
        line.mbit.unwrap_or(NonZeroU64::MAX).get().saturating_mul(line.delay.as_micros() as u64)
    });
    (bits.unwrap_or_default() / 8).min(IN_FLIGHT_BYTES_MAX) as usize
}

/// Queues so many bytes, and returns the time until the last of them has crossed the line.
pub(crate) fn transmit(from: Machine, to: Machine, bytes: usize) -> Duration {
    let time = with_line(from, to, |line| {
        let nanos = line.mbit.map_or(0, |mbit| bytes as u64 * 8000 / mbit);
        line.busy_until = line.busy_until.max(now()) + Duration::from_nanos(nanos);
        line.busy_until.saturating_sub(now()) + line.delay
    });
    time.unwrap_or_default()
}
