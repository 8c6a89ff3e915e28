//! The records of the jobs that placement stores and gateways execute, and the rules for changing them. Pure.

pub mod backup;
pub mod claims;
pub mod lease;
pub mod links;
