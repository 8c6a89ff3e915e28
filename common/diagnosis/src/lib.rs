//! What is wrong with a cluster, and which process may be stopped (docs/operate/diagnosis.md). Pure.
//!
//! `collection` says what is asked for a [`Survey`]. The rest are functions of a survey: its `servers`, the `rules` of
//! `admin doctor` and of the console, and the steps of a `rolling` restart.

mod collection;
pub mod rolling;
mod rules;
mod servers;
mod survey;

pub use collection::Addressee;
pub use rules::{Diagnosis, Severity, diagnose, hold_advice};
pub use servers::SurveyedServer;
pub use survey::{
    ClusterFacts, CutOff, ServerKind, Survey, SurveyedProcess, has_majority, is_live,
};

#[cfg(test)]
mod tests;
