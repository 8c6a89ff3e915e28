//! Keeps the metadata in line with the quorum: cluster id, first feature level, token secret, and members. Runs on the
//! leader.

use super::core::Core;
use super::error::ProposeError;
use super::first_level;
use super::propose::propose;
use crate::state::Command;
use rangedb_host::SystemRandom;
use rangedb_types::Random as _;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The commands that the metadata lacks.
fn missing_commands(core: &Core) -> Vec<Command> {
    let membership = core.membership();
    let cluster_id = core.own.cluster_id();
    core.shared.read(|state| {
        let mut commands = Vec::new();
        if let (None, Some(cluster_id)) = (state.cluster_id(), cluster_id) {
            commands.push(Command::InitCluster { cluster_id });
        }
        if state.token_key().is_none() {
            commands.push(Command::SetTokenKey { key: new_token_key() });
        }
        for (id, member) in membership.nodes() {
            let right = state.members().any(|known| {
                known.id == *id
                    && known.store_id == member.store_id
                    && known.address == member.address
            });
            if !right {
                let (store_id, address) = (member.store_id, member.address.clone());
                commands.push(Command::SetPlacementMember { id: *id, store_id, address });
            }
        }
        for known in state.members() {
            if membership.membership().get_node(&known.id).is_none() {
                commands.push(Command::RemovePlacementMember { id: known.id });
            }
        }
        commands
    })
}

/// 256 random bits, as hexadecimal digits.
fn new_token_key() -> String {
    let (high, low) = (SystemRandom.next_id(), SystemRandom.next_id());
    format!("{high:032x}{low:032x}")
}

/// Syncs after every change of the quorum while this member leads.
pub(super) async fn run(core: Arc<Core>) {
    let mut changes = core.raft.server_metrics();
    loop {
        changes.mark_unchanged();
        let done = !core.leadership().is_leader || sync(&core).await.is_ok();
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_PAUSE), if !done => {}
        }
    }
}

async fn sync(core: &Core) -> Result<(), ProposeError> {
    // A new leader must first apply all earlier entries; before that, commands may only seem to be missing.
    let applied =
        async { core.wait_for_first_entry(core.leading_vote_and_membership().await?.0).await };
    if tokio::time::timeout(TIMEOUT, applied).await != Ok(Ok(())) {
        return Err(ProposeError::NotLeader);
    }
    first_level::establish(core, TIMEOUT).await?;
    for command in missing_commands(core) {
        propose(core, command, tokio::time::Instant::now() + TIMEOUT).await?;
    }
    Ok(())
}
