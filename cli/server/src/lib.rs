//! Placement, storage nodes and a gateway in one process: `rangedb-cli server` and `rangedb-cli dev`. Each command
//! chooses addresses and folders, and `parts` starts and stops the three servers for both.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

pub mod container;
pub mod dev;
mod error;
mod parts;
pub mod server;

pub use error::ServerError;

/// Where `server` listens for applications by default, and where the other commands connect.
pub const DEFAULT_CLIENT_ADDRESS: &str = "127.0.0.1:8081";
