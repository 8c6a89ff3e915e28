//! The console: pages for a browser, and the documents about the cluster that they show (docs/operate/console.md).
//!
//! Invariants: nothing here changes the cluster; without a request nothing runs and nothing is kept.

mod backups;
mod conflicts;
mod costs;
mod events;
mod files;
mod indexes;
mod overview;
mod range_map;
mod replication;
mod surveyor;

pub use backups::backups_json;
pub use conflicts::conflicts_json;
pub use costs::costs_json;
pub use files::{file_routes, url};
pub use indexes::{NewIndex, index_json};
pub use overview::overview_json;
pub use range_map::range_map_json;
pub use replication::replication_json;
pub use surveyor::Surveyor;

use serde_json::Value;

/// A list of JSON values. `collect` would compile some 25 functions for each list.
fn array<T>(items: impl IntoIterator<Item = T>, json: impl Fn(T) -> Value) -> Value {
    let mut values = Vec::new();
    for item in items {
        values.push(json(item));
    }
    Value::Array(values)
}
