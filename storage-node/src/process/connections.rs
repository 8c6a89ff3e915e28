//! Opens the ways of a node to the other nodes.

use super::open::Opened;
use super::{Context, StartError};
use rangedb_host::{SystemClock, SystemRandom};
use rangedb_multiraft::snapshot::{SnapshotOptions, SnapshotWorker};
use rangedb_multiraft::transport::{AddressBook, NodeIdentity, Outbox, ReachabilityChecker};
use rangedb_replica::support::SupportTable;
use rangedb_types::{MonotonicClock as _, Random as _};
use std::sync::Arc;
use tokio::runtime::Handle;

/// The connections to other nodes.
#[derive(Clone)]
pub(super) struct PeerConnections {
    pub identity: NodeIdentity,
    pub addresses: Arc<AddressBook>,
    pub clock: Arc<SystemClock>,
    pub support: Arc<SupportTable>,
    pub outbox: Arc<Outbox>,
    pub snapshots: Arc<SnapshotWorker>,
    pub reachability: Arc<ReachabilityChecker>,
}

pub(super) fn open(context: &Context, opened: &Opened) -> Result<PeerConnections, StartError> {
    let identity = NodeIdentity {
        cluster_id: opened.data_dir.cluster_id().expect("set before the node's id"),
        node_id: opened.data_dir.node_id().expect("the caller waits for the id"),
    };
    let addresses =
        Arc::new(AddressBook::new(context.security.clone(), context.folder_check.metadata()));
    let runtime = Handle::current();
    let (memory, clock) = (context.settings.memory()?, Arc::new(SystemClock::new()));
    let replicas = context.settings.store_settings(&memory).replica;
    let support = Arc::new(SupportTable::new(SystemRandom.next_u64(), replicas, clock.now()));
    let (book, table) = (Arc::clone(&addresses), Arc::clone(&support));
    let outbox = Outbox::new(identity, memory.outbox, book, table, runtime.clone());
    let options = SnapshotOptions {
        identity,
        engine: Arc::clone(&opened.engine),
        addresses: Arc::clone(&addresses),
        settings: context.settings.snapshots.clone(),
        runtime,
    };
    let snapshots = SnapshotWorker::start(options).map_err(StartError::Thread)?;
    let reachability = Arc::default();
    Ok(PeerConnections { identity, addresses, clock, support, outbox, snapshots, reachability })
}
