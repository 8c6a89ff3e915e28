//! How calls and messages travel: the paths of the calls, gRPC's framing, and JSON.
//!
//! Owns: the translation between the bodies of HTTP and encoded messages. Must not know: connections, callers, and what
//! a call does.

mod framing;
mod from_json;
mod methods;
mod schema;
mod to_json;

pub use framing::{Chunks, PREFIX_BYTES, framed, read_body, read_messages};
pub use methods::{Method, ROUTES, Route, refusal};
pub use schema::{Schema, Shape};

#[cfg(test)]
mod tests;
