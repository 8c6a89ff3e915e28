//! The data path of the gateway. The interfaces, access control, jobs and etcd's API use it; it uses none of them.
//!
//! The layers, from the caller to the storage nodes. Each uses only those below it:
//! * [`watch`] follows the changes of keys for all clients that watch them;
//! * [`transaction`] coordinates transactions, and [`forwarding`] hands calls to a gateway that is nearer to their keys;
//! * [`reads`] divides reads of several ranges, and [`maintenance`] does work on ranges for administrators;
//! * [`dispatch`] executes one operation on one range, with retries;
//! * [`cluster`] follows placement;
//! * [`routing`] finds the range and its leader, and [`nodes`] sends requests to storage nodes;
//! * [`admission`] determines how many requests a storage node may have, and [`costs`] counts them by caller.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

pub mod admission;
pub mod backoff;
pub mod cluster;
pub mod costs;
pub mod dispatch;
pub mod errors;
pub mod forwarding;
pub mod maintenance;
pub mod metrics;
pub mod nodes;
pub mod reads;
pub mod routing;
pub mod transaction;
pub mod unordered;
pub mod watch;
