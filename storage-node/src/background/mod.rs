//! Tasks that run beside requests for the whole life of the node.
//!
//! Owns: the tasks. Must not know: gRPC services, the order in which tasks start and stop (`server`).

pub mod closed_timestamps;
pub mod damage;
pub mod deadlock;
pub mod disk_monitor;
pub mod expiry;
pub mod gc;
pub mod heartbeat;
pub mod indexes;
pub mod recovery;
pub mod split;
pub mod watchdog;
