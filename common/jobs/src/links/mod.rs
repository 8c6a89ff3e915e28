//! Replication between clusters: the links of a target and the exports of a source (`docs/operate/replication.md`).
//!
//! Invariants: two links never write the same keys; a prefix whose copy has not ended cannot be promoted; a prefix that
//! passes from an export to a link is read-only throughout.

mod change;
mod export;
mod health;
mod link;
mod position;
mod rules;
#[cfg(test)]
mod tests;

pub use change::{Change, Credentials, NewLink, Rejection, Report, check_name};
pub use export::{Export, HOLD_MAX};
pub use health::warnings;
pub use link::{CopyTime, Direction, Link, LinkProgress, LinkState, Source, Start};
pub use position::{CopyProgress, Phase, Position};
pub use rules::{Context, Records};
