//! The data path of the gateway.

pub mod admission;
pub mod backoff;
pub mod cluster;
pub mod dispatch;
pub mod errors;
pub mod maintenance;
pub mod metrics;
pub mod nodes;
pub mod reads;
pub mod routing;
pub mod transaction;
pub mod watch;
