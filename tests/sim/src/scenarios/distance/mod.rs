//! Three whole servers at three sites. `table` counts the round trips of each of the `rows`, and `far` requires that all of
//! them succeed over long links.

pub mod busy_oracle;
pub mod contention;
mod etcd;
pub mod far;
pub mod forwarding;
pub mod hop;
pub mod hot_key;
mod native;
mod rows;
pub mod table;

use super::setup;
use crate::distances::Distances;
use crate::plan::Plan;

fn plan(distances: Distances) -> Plan {
    Plan { has_whole_servers: true, has_default_settings: true, distances, ..setup::plan() }
}
