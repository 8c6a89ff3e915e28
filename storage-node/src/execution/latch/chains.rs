//! What the chained puts of a key share while they hold their latches. `write/chain.rs` has the invariants.

use bytes::Bytes;
use foldhash::HashMap;
use rangedb_multiraft::store::{Leadership, Sequence};
use rangedb_types::Timestamp;
use rangedb_types::etcd::KeyHeader;
use std::sync::Arc;

/// Empty until the first put is proposed. The mutex is the queue of the puts, so a put holds it across its wait for a
/// timestamp.
pub type Chain = Arc<tokio::sync::Mutex<Option<ChainEnd>>>;

/// The newest put of a chain that was proposed.
pub struct ChainEnd {
    pub header: KeyHeader,
    pub version: Timestamp,
    pub leadership: Leadership,
    pub sequence: Sequence,
}

/// The chains that have members, with the number of those. Each member holds a latch.
#[derive(Default)]
pub(super) struct Chains(HashMap<Bytes, (Chain, usize)>);

impl Chains {
    pub(super) fn join(&mut self, key: &Bytes) -> Chain {
        let (chain, members) = self.0.entry(key.clone()).or_default();
        *members += 1;
        Arc::clone(chain)
    }

    pub(super) fn leave(&mut self, key: &Bytes) {
        let (_, members) = self.0.get_mut(key).expect("a chain exists while it has members");
        *members -= 1;
        if *members == 0 {
            self.0.remove(key);
        }
    }

    pub(super) fn shrink(&mut self) {
        self.0.shrink_to_fit();
    }
}
