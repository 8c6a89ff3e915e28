//! etcd's API on this gateway (`docs/etcd.md`).
//!
//! Owns: what the crate `rangedb-etcd` needs of a gateway. Must not know: what the calls mean.

mod backend;
mod caller;
mod changes;
mod errors;

pub use backend::GatewayBackend;
pub use caller::new_call;
pub use errors::to_error;
