//! `admin doctor`, `admin debug bundle`, and the steps of `admin upgrade check` (docs/diagnosis.md).
//!
//! `collector` asks placement and every process, and returns a `survey`. `rules` and `rolling` are pure functions of
//! it. Must not know: the internals of servers. Invariant: nothing here changes the cluster.

pub mod bundle;
mod collector;
mod data_folder;
pub mod doctor;
pub mod rolling;
mod rules;
mod survey;

pub use collector::{Collector, Scope};

#[cfg(test)]
mod tests;
