//! Keeps a node whose data folder is an outdated copy away from the cluster (`docs/internals/copied-folders.md`).
//!
//! Invariant: until the folder check admits the node, it knows no address of another node, answers none, and does
//! not report to placement. So its replicas run, but cannot reach anything.

use super::Context;
use super::connections::PeerConnections;
use super::open::Opened;
use crate::control::heartbeat::{Heartbeat, SessionError};
use crate::settings::Settings;
use rangedb_folder_check::{FolderCheck, FolderCheckOptions, Peers};
use rangedb_host::Tasks;
use rangedb_multiraft::transport::{AddressBook, Attachment, RaftSender as _, known_addresses};
use rangedb_placement_client::OtherServers;
use rangedb_proto::internal::v1::FolderProcess;
use rangedb_service::data_dir::DataDirError;
use rangedb_service::grpc::{ProcessKind, Security};
use rangedb_types::MonotonicClock as _;
use std::net::SocketAddr;
use std::sync::Arc;

pub(super) async fn open(
    opened: &Opened,
    settings: &Settings,
    security: &Security,
    address: &str,
    listen: SocketAddr,
) -> Result<Arc<FolderCheck>, DataDirError> {
    let options = FolderCheckOptions {
        kind: ProcessKind::StorageNode,
        address: address.to_owned(),
        listen: listen.to_string(),
        security: security.clone(),
        is_enabled: !settings.is_dev,
    };
    FolderCheck::open(&opened.data_dir, options).await
}

/// Starts the folder check. The returned task connects the node to the cluster once it is admitted.
pub(super) fn start(
    context: &Context,
    opened: &Opened,
    connections: &PeerConnections,
    heartbeat: Heartbeat,
    background: &Tasks,
) -> impl Future<Output = Result<(), SessionError>> + Send + use<> {
    let (book, streams) = (&connections.addresses, connections.clone());
    background.spawn(|stop| {
        let (peers, stream) = (peers(context, opened, book), move |own| present(&streams, &own));
        let check = Arc::clone(&context.folder_check);
        let running = Arc::clone(&check).run_with_streams(peers, stream, stop);
        let others = OtherServers(Arc::new(move || check.running_peers()));
        let offer = context.placement.direct_calls().share(&context.info.address, others);
        async move {
            let _offer = offer;
            running.await;
        }
    });
    let (folder_check, placement) =
        (Arc::clone(&context.folder_check), Arc::clone(&context.placement));
    let (book, background) = (Arc::clone(book), background.clone());
    let (stored, folder) = (opened.addresses.nodes.clone(), opened.data_dir.path().to_owned());
    async move {
        if heartbeat.cancel.run_until_cancelled(folder_check.admitted()).await.is_none() {
            return Ok(());
        }
        book.set(stored);
        background.spawn(|stop| {
            known_addresses::persist_changes(book.subscribe(), placement.members(), folder, stop)
        });
        heartbeat.run().await
    }
}

/// Sends `own`, the folder check's description of this process, over the Raft streams to the nodes whose support for
/// this node is still valid.
fn present(connections: &PeerConnections, own: &FolderProcess) {
    let PeerConnections { support, clock, outbox, .. } = connections;
    let mut nodes = support.nodes();
    nodes.retain(|node_id| outbox.gets_rounds(*node_id));
    nodes.retain(|node_id| support.support_of(*node_id).is_some_and(|it| it.is_valid(clock.now())));
    outbox.attach(nodes.iter().map(|to| (*to, Attachment::Presentation(own.clone()))).collect());
}

/// The other nodes and the members of placement: the stored ones, until placement has sent the present ones.
fn peers(
    context: &Context,
    opened: &Opened,
    book: &Arc<AddressBook>,
) -> impl Fn() -> Peers + Send + Sync + use<> {
    let (placement, book) = (Arc::clone(&context.placement), Arc::clone(book));
    let (stored, own) = (opened.addresses.clone(), opened.data_dir.node_id());
    // An outdated copy of a member that has moved is likely to run at its configured address.
    let configured = context.settings.placement.clone();
    move || {
        let is_current = !placement.members().borrow().is_empty();
        let mut nodes = if is_current { book.all() } else { stored.nodes.clone() };
        nodes.retain(|node_id, _| Some(*node_id) != own);
        let mut peers = Peers { are_needed: !nodes.is_empty(), ..Peers::default() };
        peers.addresses.extend(nodes.into_values());
        peers.members.extend(placement.known_members());
        peers.members.extend(configured.clone());
        if !is_current {
            peers.members.extend(stored.placement.clone());
        }
        peers
    }
}
