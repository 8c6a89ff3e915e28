//! The JSON that the REST interface and `rangedb-cli` share.
//!
//! Owns: how documents are read. Must not know: HTTP, wire messages, the command line.

mod strict;

pub use strict::{ELEMENTS_MAX, from_slice};
