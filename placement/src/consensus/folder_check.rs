//! Runs the folder check of this member, which detects an outdated copy of its data folder
//! (`docs/internals/copied-folders.md`).
//!
//! Invariant: until the folder check admits the member, it neither campaigns nor passes a message to openraft.

use super::core::Core;
use super::error::Failure;
use rangedb_folder_check::Peers;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Runs until cancelled, or until the member is refused.
pub(super) async fn run(core: Arc<Core>, cancel: CancellationToken) {
    // Once openraft answers, its metrics contain the stored membership.
    let Some(Ok(_)) = cancel.run_until_cancelled(core.vote_and_membership()).await else { return };
    let folder_check = &core.network.folder_check;
    let report = async {
        if let Some(refusal) = cancel.run_until_cancelled(folder_check.refused()).await {
            core.fail(Failure(refusal.to_string()));
        }
    };
    tokio::join!(Arc::clone(folder_check).run(|| peers(&core), cancel.clone()), report);
}

/// The other members. Storage nodes are peers too, but placement never connects to a node.
fn peers(core: &Core) -> Peers {
    let stored = core.membership();
    let (membership, own) = (stored.membership(), core.own.id);
    let others = membership.nodes().map(|(id, _)| *id).filter(|id| *id != own);
    let addresses = others.filter_map(|id| core.address_of(id));
    let are_needed = membership.voter_ids().any(|id| id != own);
    // All members that the folder knows may have been replaced while this one was down.
    let configured = core.own.peers.iter().filter(|(id, _)| are_needed && **id != own);
    let addresses = addresses.chain(configured.map(|(_, address)| address.clone())).collect();
    Peers { addresses, are_needed, ..Peers::default() }
}
