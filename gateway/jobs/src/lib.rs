//! The jobs that gateways execute under a lease: backups, and links between clusters.

pub mod backup;
pub mod links;
pub mod runner;
