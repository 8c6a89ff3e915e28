//! The servers in one process.

pub mod dev;
pub mod parts;
pub mod server;
