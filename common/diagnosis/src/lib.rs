//! What is wrong with a cluster, and which process may be stopped (docs/diagnosis.md). Pure.
//!
//! Owns: the [`Survey`] of a cluster, and the functions of it: its `servers`, the `rules` of `admin doctor` and of the
//! console, and the steps of a `rolling` restart. Must not know: how a survey is collected, or how the results are shown.

pub mod rolling;
mod rules;
mod servers;
mod survey;

pub use rules::{Diagnosis, Severity, diagnose, hold_advice};
pub use servers::SurveyedServer;
pub use survey::{
    ClusterFacts, CutOff, ServerKind, Survey, SurveyedProcess, has_majority, is_live,
};

#[cfg(test)]
mod tests;
