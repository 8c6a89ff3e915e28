//! Decides when the fault points of the product fire. `git grep '"NAME"'` shows where a point is.

use super::victims::Fault;
use crate::{journal, triggers};
use rangedb_sim_world::Machine;
use rangedb_sim_world::random::{self, Generator};
use std::cell::RefCell;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// Each point, with the number of passes in which it fires once if it is on. Rare steps have small numbers.
pub const POINTS: [(&str, u64); 27] = [
    ("between commit and apply", 40),
    ("between apply and publish", 40),
    ("between sending entries and writing them", 60),
    ("a message is cut into pieces", 2),
    ("between the lease check and the read", 40),
    ("between a snapshot and its scan", 5),
    ("before a change of bounds is applied", 2),
    ("between a split and its new replicas", 2),
    ("between freeze and merge", 2),
    ("between the handover of a range and its merge", 2),
    ("a merge is aborted", 3),
    ("before a fence", 2),
    ("request ids are forgotten", 2),
    ("between a timestamp and the guards", 20),
    ("before a write is proposed", 10),
    ("a chained put is refused", 4),
    ("before a step is proposed", 20),
    ("a step is refused for overload", 20),
    ("before later keys are unlocked", 2),
    ("a resolution is skipped", 4),
    ("a small deleted span is checked by the log", 1),
    ("before the primary is committed", 5),
    ("before a forwarded call is answered", 10),
    ("before intents are resolved", 5),
    ("a read does not wait for an intent", 1),
    ("inside a round of closed timestamps", 10),
    ("between the read and the write of one etcd key", 3),
];

/// How long a stall waits for a server to pass its point.
const STALL_WAIT_MAX: Duration = Duration::from_secs(2);
/// The points at which a stall outlasts a lease, a closed timestamp or an intent.
const STALLING: [&str; 7] = [
    "between commit and apply",
    "before a change of bounds is applied",
    "between a split and its new replicas",
    "before a write is proposed",
    "before a step is proposed",
    "before the primary is committed",
    "before intents are resolved",
];

/// A stall that waits for the next pass through its point.
struct Stall {
    point: &'static str,
    time: Duration,
    has_begun: oneshot::Sender<Machine>,
}

struct Enabled {
    name: &'static str,
    odds: u64,
    generator: Generator,
}

thread_local! {
    static ENABLED: RefCell<Vec<Enabled>> = RefCell::default();
    static STALLS: RefCell<Vec<Stall>> = RefCell::default();
}

/// Turns on about a third of the points, until [`disable`].
pub fn enable() {
    rangedb_host::fault_points::install(fire);
    let all = POINTS.map(|(name, odds)| Enabled { name, odds, generator: Generator::new(name) });
    let is_chosen = |point: &Enabled| point.generator.enter(|| random::one_in(3));
    let chosen: Vec<_> = all.into_iter().filter(is_chosen).collect();
    let names: Vec<_> = chosen.iter().map(|point| point.name).collect();
    journal::announce(format_args!("fault points: {}", names.join("; ")));
    ENABLED.set(chosen);
}

pub fn disable() {
    ENABLED.take();
}

/// Stops one thread or task for seconds, while the rest of its process goes on.
pub(super) async fn stall(fault: &Fault) {
    let (point, time) = (*random::pick(&STALLING), random::millis(1500..=4000));
    if let Ok(Ok(victim)) = timeout(STALL_WAIT_MAX, stall_next(point, time)).await {
        fault.during(format!("{victim} {point}"), sleep(time)).await;
    }
}

/// Delays the next pass through a point, unless the receiver of its machine is dropped before.
pub fn stall_next(point: &'static str, time: Duration) -> oneshot::Receiver<Machine> {
    rangedb_host::fault_points::install(fire);
    let (has_begun, victim) = oneshot::channel();
    STALLS.with_borrow_mut(|stalls| stalls.push(Stall { point, time, has_begun }));
    victim
}

fn fire(name: &'static str) -> Option<Duration> {
    triggers::report_line(name, "");
    while let Some(stall) =
        STALLS.with_borrow_mut(|all| all.extract_if(.., |it| it.point == name).next())
    {
        if stall.has_begun.send(Machine::current()).is_ok() {
            return Some(stall.time);
        }
    }
    let delay = ENABLED.with_borrow(|points| {
        let &Enabled { odds, generator, .. } = points.iter().find(|point| point.name == name)?;
        generator.enter(|| random::one_in(odds).then(|| choose_delay(odds)))
    })?;
    journal::reached(&format!("point: {name}"));
    Some(delay)
}

/// Mostly a few round trips. Sometimes longer than a lease, which is rare at the points that all requests pass.
fn choose_delay(odds: u64) -> Duration {
    if random::one_in(5 * odds) {
        return random::millis(200..=2500);
    }
    random::millis(0..=*random::pick(&[0, 3, 10, 40]))
}
