//! Lets a fault wait for an operation of a client or for a step of a server, and clients for a fault. Operations and
//! steps take milliseconds, so a fault at a random time would rarely interrupt one.

use crate::logs::range_in;
use rangedb_sim_world::Machine;
use rangedb_types::RangeId;
use std::cell::RefCell;
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::oneshot::{self, Sender};

thread_local! {
    static FOR_OPERATION: RefCell<Vec<Sender<Vec<u8>>>> = RefCell::default();
    static FOR_LINE: RefCell<Vec<(&'static str, Sender<Machine>)>> = RefCell::default();
    static FOR_FAULT: RefCell<Vec<Sender<()>>> = RefCell::default();
    static FOR_MERGES: RefCell<Option<UnboundedSender<(Machine, RangeId)>>> = RefCell::default();
}

/// Returns the key of the next event in the journal.
pub async fn next_operation() -> Option<Vec<u8>> {
    let (sender, key) = oneshot::channel();
    FOR_OPERATION.with_borrow_mut(|waiters| waiters.push(sender));
    key.await.ok()
}

/// Returns the next machine that logs this text at INFO or above.
pub async fn next_line(text: &'static str) -> Option<Machine> {
    let (sender, machine) = oneshot::channel();
    FOR_LINE.with_borrow_mut(|waiters| {
        waiters.retain(|(_, waiter)| !waiter.is_closed());
        waiters.push((text, sender));
    });
    machine.await.ok()
}

/// Returns a few milliseconds before one of the next faults.
pub async fn next_fault() {
    let (sender, is_near) = oneshot::channel();
    FOR_FAULT.with_borrow_mut(|waiters| waiters.push(sender));
    let _dropped = is_near.await;
}

/// Each node that applies a merge from now on, with the merged range.
pub fn merges() -> UnboundedReceiver<(Machine, RangeId)> {
    let (sender, merges) = mpsc::unbounded_channel();
    FOR_MERGES.set(Some(sender));
    merges
}

pub fn report_near_fault() {
    FOR_FAULT.take();
}

pub fn report_operation(key: &[u8]) {
    for waiter in FOR_OPERATION.take() {
        let _timed_out = waiter.send(key.to_vec());
    }
}

pub fn report_line(message: &str, fields: &str) {
    if message == "the ranges were merged"
        && let Some(merges) = FOR_MERGES.with_borrow(Clone::clone)
    {
        let _run_ended = merges.send((Machine::current(), range_in(fields)));
    }
    let matches = |text: &str| message.contains(text) || fields.contains(text);
    let woken: Vec<_> = FOR_LINE
        .with_borrow_mut(|waiters| waiters.extract_if(.., |(text, _)| matches(text)).collect());
    for (_, waiter) in woken {
        let _timed_out = waiter.send(Machine::current());
    }
}
