//! `admin doctor`, `admin debug bundle`, and the steps of `admin upgrade check` (docs/operate/diagnosis.md).
//!
//! `collector` asks placement and every process, and returns a survey, which `rangedb_diagnosis` interprets. Invariant:
//! nothing here changes the cluster.

pub mod bundle;
mod collector;
mod data_folder;
pub mod doctor;

pub use collector::{Collector, Scope, require_gateway};
