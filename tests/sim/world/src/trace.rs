//! A hash of all that has happened: every byte that was sent, with its sender and time, and what the test adds.

use crate::events::now;
use crate::machine::Machine;
use std::cell::Cell;
use twox_hash::XxHash64;

thread_local! {
    static HASH: Cell<u64> = const { Cell::new(0) };
    static IS_PRINTED: Cell<bool> = const { Cell::new(false) };
}

pub fn add(bytes: &[u8]) {
    let machine = Machine::current().name();
    let parts = [&now().as_nanos().to_le_bytes(), machine.as_bytes(), bytes];
    HASH.set(parts.into_iter().fold(HASH.get(), XxHash64::oneshot));
    if IS_PRINTED.get() {
        println!("{:.6} {machine} {}", now().as_secs_f64(), bytes.escape_ascii());
    }
}

pub fn hash() -> u64 {
    HASH.get()
}

/// Prints what is added from now on, so that `diff` finds where two runs part.
pub fn print() {
    IS_PRINTED.set(true);
}
