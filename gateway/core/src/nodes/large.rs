//! A connection for the large requests to a node, and one for its large answers, so that small ones wait behind
//! neither. Each is opened when it is first needed.

use super::connection::Connection;
use super::pending::LargeTransfer;
use std::sync::{Arc, OnceLock};

pub(super) struct LargeConnections {
    start: Box<dyn Fn() -> Arc<Connection> + Send + Sync>,
    by_transfer: [OnceLock<Arc<Connection>>; 2],
}

impl LargeConnections {
    pub(super) fn new(start: impl Fn() -> Arc<Connection> + Send + Sync + 'static) -> Self {
        Self { start: Box::new(start), by_transfer: Default::default() }
    }

    /// `None` while the connection is broken, because the node's `usual` one may be open again sooner. Also while that
    /// one is broken: it refuses at once, whereas this one would have to notice the failure first.
    pub(super) fn get(
        &self,
        transfer: LargeTransfer,
        usual: &Connection,
    ) -> Option<&Arc<Connection>> {
        if !usual.accepts() {
            return None;
        }
        Some(self.by_transfer[transfer as usize].get_or_init(&self.start)).filter(|it| it.accepts())
    }

    pub(super) fn started(&self) -> impl Iterator<Item = &Arc<Connection>> {
        self.by_transfer.iter().filter_map(OnceLock::get)
    }
}
