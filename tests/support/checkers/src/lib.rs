//! Pure checkers of histories, for the simulation and for the tests of real processes.

pub mod deleted_spans;
pub mod isolation;
pub mod queries;
pub mod watch_history;
