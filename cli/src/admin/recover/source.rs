//! Chooses the state of placement with which `admin recover server` goes on.
//!
//! Invariant: a server whose member has no state yet, or no seat any more, is recovered from the state that it had
//! before, once all other members that it knows are lost.

use super::survivors::recovered_elsewhere;
use crate::support::exit::Failure;
use rangedb_cli_server::server::StoppedServer;
use rangedb_placement::Engine;
use rangedb_placement::process::recovery::{RecoveryError, SurvivingState, accepts_connections};
use rangedb_service::encryption::EncryptionArgs;
use std::path::Path;

/// Placement's state, and the peer address of the server. `file` is `--placement-from`.
pub fn read(
    server: &StoppedServer,
    lost: &[String],
    file: Option<&Path>,
    keys: &EncryptionArgs,
) -> Result<(SurvivingState, String), Failure> {
    let left: Vec<_> = server.other_members().filter(|it| !lost.contains(it)).cloned().collect();
    let own = match server.member() {
        Some((_, address, folder)) => member_state(&folder, keys)?.map(|it| (it, address)),
        None => None,
    };
    let (mut source, address) = match (own, file) {
        (Some(_), Some(_)) => {
            return Err(Failure::not_met(
                "this server has placement's state; omit --placement-from",
            ));
        }
        (Some((source, address)), None) => {
            // Members that run are asked later whether they are the recovered one.
            if server.generation() > source.state.generation().number
                && let Some(silent) = left.iter().find(|it| !accepts_connections(it))
            {
                return Err(recovered_elsewhere(&format!(
                    "this server has registered with it, and {silent} neither runs nor is in --lost"
                )));
            }
            (source, address.to_owned())
        }
        (None, Some(file)) => with_own_node(
            server,
            SurvivingState::open(file, keys.into()).map_err(Failure::not_met)?,
        )?,
        (None, None) if left.is_empty() => with_own_node(server, former_state(server, keys)?)?,
        (None, None) => return Err(other_members_first(server, &left)),
    };
    source.newest_generation = source.newest_generation.max(server.generation());
    Ok((source, address))
}

/// The lost servers without those members that have joined after the state was written.
pub fn known_addresses(
    source: &SurvivingState,
    server: &StoppedServer,
    lost: &[String],
) -> Vec<String> {
    let is_newer = |address: &String| {
        server.other_members().any(|it| it == address)
            && source.state.nodes().all(|it| it.address != *address)
            && source.state.members().all(|it| it.address != *address)
    };
    lost.iter().filter(|it| !is_newer(it)).cloned().collect()
}

/// `None` if the member has received no state.
fn member_state(folder: &Path, keys: &EncryptionArgs) -> Result<Option<SurvivingState>, Failure> {
    match SurvivingState::open(folder, keys.into()) {
        Err(RecoveryError::NoState(_)) => Ok(None),
        opened => opened.map(Some).map_err(Failure::not_met),
    }
}

fn former_state(server: &StoppedServer, keys: &EncryptionArgs) -> Result<SurvivingState, Failure> {
    for folder in server.former_member_folders() {
        if let Some(source) = member_state(&folder, keys)? {
            return Ok(source);
        }
    }
    Err(Failure::not_met(
        "no placement member survives; write the metadata of a backup to a file with `admin backup metadata URL FILE`, and add --placement-from FILE",
    ))
}

fn other_members_first(server: &StoppedServer, left: &[String]) -> Failure {
    let former = server.former_member_folders().pop().map(|folder| {
        format!(" (if that has no state either, add --placement-from {})", folder.display())
    });
    Failure::not_met(format!(
        "this server is no placement member; run the command on {}{}, unless that is done, and start this server with its usual command line",
        left.join(" or "),
        former.unwrap_or_default()
    ))
}

/// Takes the address and the engine from the server's storage node.
fn with_own_node(
    server: &StoppedServer,
    mut source: SurvivingState,
) -> Result<(SurvivingState, String), Failure> {
    let (node_id, engine) = server.node()?;
    let node = node_id.and_then(|id| source.state.node(id));
    let Some(node) = node.filter(|_| source.cluster_id == server.cluster_id()) else {
        return Err(Failure::not_met(
            "the backup is of another cluster, or older than this server",
        ));
    };
    let address = node.address.clone();
    source.engine = if engine == "rocksdb" { Engine::RocksDb } else { Engine::BTree };
    Ok((source, address))
}
