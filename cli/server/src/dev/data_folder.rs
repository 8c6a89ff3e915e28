//! The data folder of `dev`.
//!
//! Invariants: no port is assigned twice; the stored ports are those of the last start.

use crate::error::ServerError;
use crate::server::lock_folder;
use rangedb_host::{SystemRandom, net};
use rangedb_service::atomic_file::replace_json;
use rangedb_types::Random as _;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fs::File;
use std::path::{Path, PathBuf};

/// These ports are below the kernel's range for outgoing connections, so they are most likely still free after a
/// restart.
const PORTS: std::ops::Range<u16> = 20_000..30_000;
const PORT_ATTEMPTS_MAX: u32 = 1000;
const LOCK_FILE: &str = "dev.lock";
const PORTS_FILE: &str = "dev.json";

/// The ports of a component on the loopback interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ports {
    pub grpc: u16,
    pub http: u16,
}

/// The ports of the components that are not used from outside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Addresses {
    pub placement: Ports,
    pub nodes: Vec<Ports>,
}

/// A data folder that this process has locked.
pub struct DataFolder {
    path: PathBuf,
    _lock: File,
}

impl DataFolder {
    /// Creates the folder if necessary, and locks it.
    pub fn open(path: &Path) -> Result<Self, ServerError> {
        Ok(Self { path: path.to_owned(), _lock: lock_folder(path, LOCK_FILE)? })
    }

    /// Selects the ports for this start and stores them. The previous ports are used again if they are free.
    pub fn addresses(&mut self, nodes: Option<u32>) -> Result<Addresses, ServerError> {
        let before = self.load()?;
        let kept = before.as_ref().map_or(0, |before| before.nodes.len());
        let wanted = nodes.map_or(kept.max(1), |nodes| nodes as usize);
        if wanted < kept {
            return Err(ServerError::Usage(format!(
                "the data folder {} has {kept} storage nodes; use --nodes {kept} or omit the option",
                self.path.display()
            )));
        }
        let mut taken = HashSet::new();
        let placement = choose(before.as_ref().map(|before| before.placement), &mut taken)?;
        let (saved, mut nodes) = (before.map_or_else(Vec::new, |before| before.nodes), Vec::new());
        for at in 0..wanted {
            nodes.push(choose(saved.get(at).copied(), &mut taken)?);
        }
        let addresses = Addresses { placement, nodes };
        self.save(&addresses)?;
        Ok(addresses)
    }

    fn load(&self) -> Result<Option<Addresses>, ServerError> {
        let path = self.path.join(PORTS_FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(damaged(&path, &error)),
        };
        serde_json::from_slice(&text).map(Some).map_err(|error| damaged(&path, &error))
    }

    fn save(&self, addresses: &Addresses) -> Result<(), ServerError> {
        let path = self.path.join(PORTS_FILE);
        replace_json(&self.path, PORTS_FILE, addresses).map_err(|error| {
            ServerError::Other(format!("cannot write {}: {error}", path.display()))
        })
    }
}

fn damaged(path: &Path, error: &dyn std::error::Error) -> ServerError {
    let path = path.display();
    ServerError::Other(format!(
        "cannot read {path}: {error}; repair it or choose another folder with --data-dir"
    ))
}

fn choose(saved: Option<Ports>, taken: &mut HashSet<u16>) -> Result<Ports, ServerError> {
    let saved = saved.map_or([None; 2], |ports| [Some(ports.grpc), Some(ports.http)]);
    let [grpc, http] = saved.map(|port| choose_port(port, taken));
    Ok(Ports { grpc: grpc?, http: http? })
}

fn choose_port(saved: Option<u16>, taken: &mut HashSet<u16>) -> Result<u16, ServerError> {
    let random =
        (0..PORT_ATTEMPTS_MAX).map(|_| PORTS.start + SystemRandom.below(PORTS.len() as u64) as u16);
    let port = saved
        .into_iter()
        .chain(random)
        .find(|port| !taken.contains(port) && net::listen(&format!("127.0.0.1:{port}")).is_ok())
        .ok_or_else(|| {
            ServerError::Other("no free port on 127.0.0.1 between 20000 and 30000".to_owned())
        })?;
    taken.insert(port);
    Ok(port)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[tokio::test]
    async fn ports_are_reused_and_nodes_are_added() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("data");
        let first = DataFolder::open(&path).unwrap().addresses(None).unwrap();
        assert_eq!(first.nodes.len(), 1);
        let mut folder = DataFolder::open(&path).unwrap();
        assert_eq!(folder.addresses(None).unwrap(), first);
        let more = folder.addresses(Some(3)).unwrap();
        assert_eq!((more.placement, more.nodes[0]), (first.placement, first.nodes[0]));
        assert_eq!(folder.addresses(None).unwrap().nodes.len(), 3);
        assert!(matches!(folder.addresses(Some(2)), Err(ServerError::Usage(_))));
        let ports = more.nodes.iter().chain([&more.placement]);
        let distinct: HashSet<_> = ports.flat_map(|ports| [ports.grpc, ports.http]).collect();
        assert_eq!(distinct.len(), 8);
    }

    #[tokio::test]
    async fn a_port_that_is_taken_is_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let mut folder = DataFolder::open(parent.path()).unwrap();
        let first = folder.addresses(None).unwrap();
        let _other = TcpListener::bind(("127.0.0.1", first.nodes[0].grpc)).unwrap();
        let second = folder.addresses(None).unwrap();
        assert_ne!(second.nodes[0].grpc, first.nodes[0].grpc);
        assert_eq!(second.placement, first.placement);
    }

    #[test]
    fn a_folder_has_one_owner() {
        let parent = tempfile::tempdir().unwrap();
        let _owner = DataFolder::open(parent.path()).unwrap();
        let Err(refused) = DataFolder::open(parent.path()) else { panic!("it is taken") };
        assert!(refused.to_string().contains("--data-dir"), "{refused}");
        let file = parent.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert!(DataFolder::open(&file).is_err());
    }
}
