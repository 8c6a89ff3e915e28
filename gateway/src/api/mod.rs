//! The public interface: it checks public messages (`rangedb_proto::v1`) and translates them into operations.
//!
//! Every call passes the `entrance`. `grpc` has the services, `rest` the routes that call them, and `console` the pages
//! for browsers; `etcd_access` admits the calls of the etcd port. The other modules are shared by the transports.

mod call_kind;
pub mod conditional;
pub mod console;
mod cursors;
mod delimiter;
mod entrance;
pub mod etcd_access;
mod expected_cluster;
pub mod forwarding;
pub mod grpc;
pub mod inspection;
pub mod read_options;
pub mod rest;
pub mod transaction_buffers;
pub mod validation;
pub mod values;
mod waiting_call;

pub use call_kind::CallKind;
pub use entrance::{Entrance, Interface};
