//! What the last check of the members has found. The client stores it, and `checks` writes and reads it.

use rangedb_types::NodeId;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct CheckResult {
    /// The addresses that did not answer.
    pub(crate) silent: Vec<String>,
    /// A member has answered as the leader.
    pub(crate) has_leader: bool,
    /// The end of the last check for which that was true.
    pub(crate) leader_reached_at: Option<Instant>,
    pub(crate) unreached_leaders: Vec<NodeId>,
}

impl CheckResult {
    /// True if the member at this address is silent, and another one leads.
    pub(crate) fn shows_replaced(&self, address: &str) -> bool {
        self.has_leader && self.silent.iter().any(|silent| silent == address)
    }
}
