//! Translates between the bodies of HTTP and encoded messages: the paths of the calls, gRPC's framing, and JSON.

mod framing;
mod from_json;
mod methods;
mod schema;
mod to_json;

pub use framing::{Chunks, PREFIX_BYTES, decode, framed, read_body, read_messages};
pub use methods::{Method, ROUTES, Route, refusal};
pub use schema::{Schema, Shape};

#[cfg(test)]
mod tests;
