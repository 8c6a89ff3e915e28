//! The public interface.
//!
//! Owns: the limits of the interface, and the translation between public messages (`rangedb_proto::v1`) and
//! operations. The modules here are independent of the transport; each transport has a folder of its own. Must not
//! know: routes, links, retries. Invariant: only `server` imports this module.

pub mod conditional;
pub mod console;
mod entrance;
pub mod etcd_access;
pub mod grpc;
pub mod inspection;
pub mod read_options;
pub mod rest;
pub mod transaction_buffers;
pub mod validation;
pub mod values;

pub use entrance::{Entrance, Interface};
