//! Follows the changes of keys, for all clients that watch them (`docs/develop/watch.md`).
//!
//! * A [`Feed`](feed) follows one range or several adjacent ones, for all watches of the gateway that overlap just
//!   these. Storage nodes notify it of changes ([`notifier`]); it then reads the history up to the notified version,
//!   which closes that version in all of its ranges.
//! * A [`Watcher`] belongs to one client. It catches up with what happened since the version from which its client goes
//!   on, and then takes the changes of its feed.
//!
//! Invariants: changes are delivered in the order of versions; every change above the first version is delivered once, in
//! whatever way feeds begin and end; clients that do not read hold a limited amount of memory, and end no other watch.

mod delivered;
mod feed;
mod history;
mod hub;
mod notified_spans;
mod notifier;
mod progress;
mod subscriber;
mod watcher;

pub use history::{HistoryFilter, HistoryPage, HistoryReader};
pub use hub::Hub;
pub use watcher::{WatchOptions, Watcher, is_temporary};
