//! Translates between the bodies of HTTP and encoded messages: the paths of the calls, gRPC's framing, and JSON.

mod framing;
mod json;
mod methods;

pub use framing::{
    Chunks, Encodable, PREFIX_BYTES, decode, erase, framed, read_body, read_messages,
};
pub use json::{Schema, Shape, next_field, tree_bytes};
pub use methods::{Method, ROUTES, Route, refusal};

#[cfg(test)]
mod tests;
