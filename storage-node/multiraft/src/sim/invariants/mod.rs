//! The invariants that must hold at every step of a simulation, one in each file.
//!
//! An invariant uses only what other processes could observe: the contents of the disks, the states of the replicas,
//! and the answers to requests.

pub mod log_matching;
pub mod no_gap;
pub mod no_overlap;
pub mod no_return;
pub mod no_stray_keys;
pub mod one_leader;
pub mod one_lease;
pub mod registers;
pub mod same_state;
pub mod withdrawn_first;

/// A violated invariant, and how it was violated.
#[derive(Clone, Debug)]
pub struct Violation {
    pub invariant: &'static str,
    pub text: String,
}

impl Violation {
    /// A function for `map_err` that turns a description into a violation of this invariant.
    pub fn of<E: ToString>(invariant: &'static str) -> impl Fn(E) -> Self {
        move |why: E| Self { invariant, text: why.to_string() }
    }
}
