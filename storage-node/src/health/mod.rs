//! Background checks of the node: damaged data, stalled threads, and sampled metrics.
//!
//! A new check is a module here that implements [`rangedb_host::Periodic`], as [`watchdog`] does. `start_health_checks`
//! in `process/background.rs` starts it.

pub mod damage;
pub mod metrics;
pub mod placement_contact;
pub mod watchdog;
