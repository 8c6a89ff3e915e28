//! When a node syncs its Raft log: the setting and its flags. See docs/internals/durability.md.

use rangedb_service::settings::Period;
use serde::{Deserialize, Serialize};

/// When the Raft log is synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum SyncMode {
    /// Before a write is acknowledged.
    #[default]
    Always,
    /// For plain writes, up to `sync_interval` later.
    Interval,
}

/// The flags of syncs, for every program that has a storage node.
#[derive(Clone, Debug, Default, clap::Args, Serialize)]
pub struct SyncArgs {
    /// When writes are synced to disk: always, or interval, with which a power failure of most replicas may lose the
    /// last acknowledged writes [default: always]
    #[arg(long, value_name = "MODE", hide_possible_values = true)]
    sync: Option<SyncMode>,

    /// With --sync interval: how long a write may stay unsynced, at most 1s [default: 100ms]
    #[arg(long, value_name = "DURATION")]
    sync_interval: Option<Period>,
}
