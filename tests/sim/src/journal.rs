//! What a run has done: the events of each key, its counters, and its failure.

use crate::triggers;
use rangedb_sim_world::{Machine, now, trace};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::time::Duration;

const EVENTS_SHOWN_PER_KEY: usize = 40;
const KEYS_SHOWN_MAX: usize = 6;
const WARNINGS_MAX: usize = 15;

pub const CHECKED: &str = "operations checked";
pub const FAULTS: &str = "faults injected";

struct Event {
    at: Duration,
    machine: Machine,
    key: Vec<u8>,
    text: String,
}

thread_local! {
    static EVENTS: RefCell<Vec<Event>> = RefCell::default();
    static WARNINGS: RefCell<VecDeque<String>> = RefCell::default();
    static SUMMARY: RefCell<String> = RefCell::default();
    static COUNTERS: RefCell<BTreeMap<String, u64>> = RefCell::default();
}

/// Begins a line with the simulated time and the machine.
pub fn log_line(text: impl Display) -> String {
    line_at(now(), Machine::current(), text)
}

fn line_at(time: Duration, machine: Machine, text: impl Display) -> String {
    format!("{:10.6} {machine:12} {text}", time.as_secs_f64())
}

/// Records what a client did with a key, or learned about it.
pub fn record(key: impl AsRef<[u8]>, event: impl Display) {
    let (key, text) = (key.as_ref(), event.to_string());
    trace::add(text.as_bytes());
    tracing::debug!(key = %key.escape_ascii(), "{text}");
    let event = Event { at: now(), machine: Machine::current(), key: key.to_vec(), text };
    EVENTS.with_borrow_mut(|events| events.push(event));
    triggers::report_operation(key);
}

/// Keeps a line of a server's log for the report of a failure.
pub fn keep_warning(line: String) {
    WARNINGS.with_borrow_mut(|warnings| {
        if warnings.len() == WARNINGS_MAX {
            warnings.pop_front();
        }
        warnings.push_back(line);
    });
}

/// Prints a fault, a step of the administrator, or a phase of the run.
pub fn announce(event: impl Display) {
    println!("{}", log_line(event));
}

pub fn count(counter: &str, amount: u64) {
    COUNTERS.with_borrow_mut(|counters| *counters.entry(counter.to_owned()).or_default() += amount);
}

/// Counts operations that were answered, and whose answers a checker checks.
pub fn checked(operations: u64) {
    count(CHECKED, operations);
}

/// Counts a rare path.
pub fn reached(path: &str) {
    count(path, 1);
}

pub fn counters() -> BTreeMap<String, u64> {
    COUNTERS.with_borrow(Clone::clone)
}

/// Keeps what a scenario has measured, for the line that reports the run.
pub fn set_summary(summary: String) {
    SUMMARY.set(summary);
}

pub fn summary() -> String {
    SUMMARY.with_borrow(Clone::clone)
}

/// Ends the run with a violation that a checker has found, and the last events of the keys concerned.
pub fn fail(checker: &str, keys: &[&[u8]], violation: impl Display) -> ! {
    fail_at(now(), checker, keys, violation)
}

/// As [`fail`], with the events up to an earlier time, for a checker that runs at the end.
pub fn fail_at(time: Duration, checker: &str, keys: &[&[u8]], violation: impl Display) -> ! {
    let warnings = Vec::from(WARNINGS.take());
    if !warnings.is_empty() {
        println!("last warnings and errors of the servers:\n{}", warnings.join("\n"));
    }
    for key in keys.iter().take(KEYS_SHOWN_MAX) {
        println!("last events of {}:", key.escape_ascii());
        EVENTS.with_borrow(|events| {
            let earlier: Vec<_> =
                events.iter().filter(|it| it.key == *key && it.at <= time).collect();
            for event in &earlier[earlier.len().saturating_sub(EVENTS_SHOWN_PER_KEY)..] {
                println!("{}", line_at(event.at, event.machine, &event.text));
            }
        });
    }
    println!(
        "FAILED {checker} at {:.6} on {}: {violation}",
        now().as_secs_f64(),
        Machine::current()
    );
    rangedb_service::process::exit(1)
}
