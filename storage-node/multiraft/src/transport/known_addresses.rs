//! The last known addresses of the other nodes and of placement's members, on disk. A node that starts while placement
//! is unavailable finds its peers with them, and a node with an outdated `--placement` setting finds placement.
//!
//! Invariant: nothing depends on the file; an unreadable file is treated as missing, and is replaced when placement
//! sends the addresses again.

use rangedb_host::blocking;
use rangedb_placement_client::Members;
use rangedb_service::atomic_file::replace_json;
use rangedb_types::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const FILE: &str = "ADDRESSES";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct AddressFile {
    format: u32,
    nodes: BTreeMap<u64, String>,
    #[serde(default)]
    placement: Vec<String>,
}

/// The addresses that this node last received.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownAddresses {
    pub nodes: HashMap<NodeId, String>,
    pub placement: Vec<String>,
}

/// Reads the addresses from the data folder; empty if the file is missing or unreadable.
pub fn load(folder: &Path) -> KnownAddresses {
    match read(folder) {
        Ok(known) => known,
        Err(error) => {
            tracing::warn!(folder = %folder.display(), %error, "the known addresses of other nodes cannot be read; placement will send them");
            KnownAddresses::default()
        }
    }
}

/// Writes every change to the data folder, until `stop` is cancelled. A write that has begun is finished.
pub async fn persist_changes(
    mut nodes: watch::Receiver<HashMap<NodeId, String>>,
    mut members: Members,
    folder: PathBuf,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            changed = nodes.changed() => if changed.is_err() { return },
            changed = members.changed() => if changed.is_err() { return },
        }
        let known = KnownAddresses {
            nodes: nodes.borrow_and_update().clone(),
            placement: members.borrow_and_update().clone(),
        };
        let folder = folder.clone();
        let written = blocking(move || write(&folder, known)).catch_panic().await;
        if let Err(error) = written.unwrap_or_else(|panic| Err(io::Error::other(panic))) {
            tracing::warn!(%error, "the addresses of other nodes cannot be kept on disk");
        }
    }
}

fn read(folder: &Path) -> io::Result<KnownAddresses> {
    let bytes = match std::fs::read(folder.join(FILE)) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(KnownAddresses::default()),
        Err(error) => return Err(error),
    };
    let AddressFile { format, nodes, placement } = serde_json::from_slice(&bytes)?;
    if format != FORMAT {
        return Err(io::Error::other(format!("format {format} is not known")));
    }
    let nodes = nodes.into_iter().map(|(id, address)| (NodeId(id), address)).collect();
    Ok(KnownAddresses { nodes, placement })
}

fn write(folder: &Path, known: KnownAddresses) -> io::Result<()> {
    let mut nodes = BTreeMap::<u64, String>::new();
    nodes.extend(known.nodes.into_iter().map(|(id, address)| (id.get(), address)));
    let stored = AddressFile { format: FORMAT, nodes, placement: known.placement };
    replace_json(folder, FILE, &stored)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_addresses_are_read_and_a_damaged_file_is_ignored() {
        let folder = tempfile::tempdir().expect("a folder");
        assert_eq!(load(folder.path()), KnownAddresses::default());
        let nodes = HashMap::from([(NodeId(2), "h:1".to_owned()), (NodeId(3), "h:2".to_owned())]);
        let known = KnownAddresses { nodes, placement: vec!["p:1".to_owned()] };
        write(folder.path(), known.clone()).expect("writes");
        assert_eq!(load(folder.path()), known);
        std::fs::write(folder.path().join(FILE), "{\"format\": 2, \"nodes\": {}}").expect("writes");
        assert_eq!(load(folder.path()), KnownAddresses::default());
        std::fs::write(folder.path().join(FILE), "{").expect("writes");
        assert_eq!(load(folder.path()), KnownAddresses::default());
    }
}
