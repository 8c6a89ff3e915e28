//! Times and limits of the quorum, and the configuration of openraft that follows from them.

use super::error::StartError;
use openraft::SnapshotPolicy;
use rangedb_types::bandwidth::transfer_time;
use std::time::Duration;

/// Maximum number of members a quorum may have.
pub const MEMBERS_MAX: usize = 9;
/// How long one step of a snapshot transfer may take. JSON has up to four characters for each byte of a chunk.
const SNAPSHOT_STEP_TIMEOUT: Duration =
    Duration::from_secs(10).saturating_add(transfer_time(4 * SNAPSHOT_CHUNK_BYTES as usize));
const SNAPSHOT_CHUNK_BYTES: u64 = 512 << 10;
const ENTRIES_PER_MESSAGE_MAX: u64 = 256;

/// Times, and the number of log entries that are kept.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// The interval of the leader's heartbeats, and of the repetitions of a message without an answer.
    pub heartbeat: Duration,
    /// Members wait for a leader for a random time between these two before they campaign. The longer one is also the
    /// lease that a voter grants to a leader, and the timeout of a quorum round. The shorter one is the timeout of a vote.
    pub election_timeout_min: Duration,
    pub election_timeout_max: Duration,
    /// A snapshot is built after this many entries …
    pub entries_per_snapshot: u64,
    /// … and this many entries before it are kept, for members that are a little behind or receive a snapshot.
    pub entries_kept: u64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(150),
            election_timeout_min: Duration::from_millis(500),
            election_timeout_max: Duration::from_millis(1_000),
            entries_per_snapshot: 5_000,
            entries_kept: 10_000,
        }
    }
}

impl Tuning {
    pub(super) fn config(&self) -> Result<openraft::Config, StartError> {
        let ms = |period: Duration| u64::try_from(period.as_millis()).unwrap_or(u64::MAX);
        openraft::Config {
            cluster_name: "placement".to_owned(),
            heartbeat_interval: ms(self.heartbeat),
            election_timeout_min: ms(self.election_timeout_min),
            election_timeout_max: ms(self.election_timeout_max),
            install_snapshot_timeout: ms(SNAPSHOT_STEP_TIMEOUT),
            snapshot_max_chunk_size: SNAPSHOT_CHUNK_BYTES,
            max_payload_entries: ENTRIES_PER_MESSAGE_MAX,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.entries_per_snapshot),
            max_in_snapshot_log_to_keep: self.entries_kept,
            replication_lag_threshold: self.entries_per_snapshot + self.entries_kept,
            // `pre_vote` starts elections, not openraft's timer.
            enable_elect: false,
            ..openraft::Config::default()
        }
        .validate()
        .map_err(|error| StartError::Timing(error.to_string()))
    }
}
