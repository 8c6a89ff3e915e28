//! What nodes have measured of their load, over the last five to ten seconds.
//!
//! Work is counted in microseconds a second, shares in thousandths.

/// How busy a node is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    /// The use of the fullest of its own limits: quota, threads or disk. Includes the work that does not move with
    /// ranges, such as that of its gateway and of the oracle.
    pub used_permille: u32,
    /// The work at which it would reach that limit.
    pub capacity_micros: u64,
    /// It waits for the exhausted processors of its machine, and not for a limit of its own.
    pub is_contended: bool,
    /// Equal for the nodes of one machine; `None` if its release does not report it.
    pub machine_id: Option<u64>,
    /// What it serves does not fit into its caches.
    pub has_cache_pressure: bool,
}

/// The work that a range causes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeLoad {
    /// On the node of its leader.
    pub leader_micros: u64,
    /// On the node of each follower.
    pub follower_micros: u64,
    /// The share of its work that is done for transactions that also write to other ranges.
    pub spanning_permille: u32,
    /// In ascending order, at about equal steps of load. Empty if there are too few samples, or all are of one key.
    pub split_keys: Vec<SplitKey>,
}

/// A key at which a range could be split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitKey {
    pub key: Vec<u8>,
    /// The share of the range's work before this key.
    pub left_permille: u32,
    /// The share of the range's work that is done for transactions with keys on both sides.
    pub cut_permille: u32,
}
