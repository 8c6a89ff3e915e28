//! The timing and the limits of a replica, and the configuration of raft-rs that follows from them.

use super::log_sizer::LogBudget;
use rangedb_types::{ReplicaId, planted};
use std::time::Duration;

/// The longest time for which a node promises that its bound followers will not vote.
///
/// A restarted replica does not know its earlier promises, and stays out of elections for this long. So releases with
/// different values must never run in the same cluster.
pub const LEASE_PROMISE_MAX: Duration = Duration::from_secs(1);

/// The timing and the limits of a replica.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaOptions {
    pub tick: Duration,
    pub election_ticks: usize,
    /// The range of the randomised election timeouts; the upper bound is exclusive.
    pub election_ticks_range: (usize, usize),
    /// How long writes, and appends to followers outside the quorum, may wait in order to be handled together. Zero:
    /// they do not wait, and neither do committed entries on followers. Writes wait longer in a throttled process.
    pub batch_delay: Duration,
    /// How long entries with only plain writes may stay unsynced (`docs/internals/durability.md`). `None`: not at all.
    pub sync_interval: Option<Duration>,
    pub log_budget: LogBudget,
    /// A peer is reported as down after this time without a message.
    pub peer_down_after: Duration,
}

impl Default for ReplicaOptions {
    fn default() -> Self {
        Self {
            tick: Duration::from_millis(100),
            election_ticks: 10,
            election_ticks_range: (10, 20),
            batch_delay: Duration::from_millis(10),
            sync_interval: None,
            log_budget: LogBudget { retain_bytes: 16 << 20, retain_entries: 50_000 },
            peer_down_after: Duration::from_secs(10),
        }
    }
}

impl ReplicaOptions {
    pub fn election_timeout(&self) -> Duration {
        self.tick * u32::try_from(self.election_ticks).expect("a small number of ticks")
    }

    /// The length of the lease promise that another node gives each time it receives a support round of this node.
    pub fn promise_length(&self) -> Duration {
        self.election_timeout().min(LEASE_PROMISE_MAX)
    }

    /// The time between two support rounds. It is short enough for a lease to survive two late rounds.
    pub fn round_interval(&self) -> Duration {
        self.lease_length() / 4
    }

    /// For how long after its beginning an acknowledged support round keeps this node's leases valid. That is a fifth
    /// shorter than the other node's promise, because that node's clock may run faster by that much.
    pub fn lease_length(&self) -> Duration {
        let promise = self.promise_length();
        promise - promise / 5
    }

    pub fn raft_config(&self, replica_id: ReplicaId, applied: u64) -> raft::Config {
        raft::Config {
            id: replica_id.get(),
            election_tick: self.election_ticks,
            min_election_tick: self.election_ticks_range.0,
            max_election_tick: self.election_ticks_range.1,
            heartbeat_tick: (self.election_ticks / 3).max(1),
            applied,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            check_quorum: !planted!("lease-outlives-support"),
            pre_vote: true,
            // The library's lease-based reads are unsafe. This crate has its own lease.
            read_only_option: raft::ReadOnlyOption::Safe,
            max_uncommitted_size: 64 << 20,
            max_committed_size_per_ready: 16 << 20,
            ..raft::Config::default()
        }
    }
}
