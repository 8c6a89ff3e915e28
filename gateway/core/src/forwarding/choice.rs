//! Decides whether another gateway is quicker with a call.
//!
//! Forwarding costs one round trip. A step saves one if it stays within the receiver's server, and costs one if it would
//! have stayed near this gateway. The receiver's distance to third servers is unknown, and counts as equal to ours.
//!
//! Example: a read of etcd fetches a timestamp and reads a key. It saves 2 - 1 round trips if the server of the key's
//! leader also has the oracle, and none otherwise.

use crate::dispatch::Dispatcher;
use bytes::Bytes;
use rangedb_types::NodeId;
use std::time::Duration;

/// One of the waits of a call that follow each other.
#[derive(Clone, Copy)]
pub enum CallStep<'a> {
    Timestamp,
    /// Concurrent requests to the leaders of these keys. There may be none.
    Keys(&'a [Bytes]),
}

impl<'a> CallStep<'a> {
    pub(super) const fn first_key(&self) -> Option<&'a Bytes> {
        match *self {
            Self::Timestamp => None,
            Self::Keys(keys) => keys.first(),
        }
    }
}

pub(super) fn saves_time(
    dispatcher: &Dispatcher,
    steps: &[CallStep<'_>],
    receiver: NodeId,
    round_trip: Duration,
) -> bool {
    let Dispatcher { nodes, routes, cluster, .. } = dispatcher;
    let saving_at = |node: Option<NodeId>| match node {
        Some(node) if node == receiver => 1,
        Some(node) if nodes.round_trip(node).is_some_and(|it| it < round_trip / 2) => -1,
        _ => 0,
    };
    let saving = |step: &CallStep<'_>| match step {
        CallStep::Timestamp => {
            saving_at(cluster.placement.leader_address().and_then(|it| nodes.at_address(&it)))
        }
        CallStep::Keys(keys) => {
            let leaders = keys.iter().map(|key| routes.cached_at(key).and_then(|it| it.leader()));
            // With leaders in several places, the step crosses a link from either gateway.
            leaders.map(saving_at).reduce(|all, one| if all == one { all } else { 0 }).unwrap_or(0)
        }
    };
    steps.iter().map(saving).sum::<i32>() > 1
}
