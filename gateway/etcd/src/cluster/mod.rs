//! etcd's API on this gateway (`docs/etcd.md`).
//!
//! Owns: what the crate `rangedb-etcd` needs of a gateway. Must not know: what the calls mean.

mod errors;

pub use crate::backend::native::GatewayBackend;
pub use errors::to_error;
pub use rangedb_gateway::api::etcd_access::new_call;
