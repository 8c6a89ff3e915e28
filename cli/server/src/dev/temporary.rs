//! The folder and the ports of `dev --temporary`.

use super::data_folder::{self, Addresses};
use crate::error::ServerError;
use rangedb_host::SystemRandom;
use rangedb_service::grpc::ProcessKind;
use rangedb_service::server::Ports;
use rangedb_types::Random as _;
use std::io::Write as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

pub const ANY_PORT: &str = "127.0.0.1:0";

/// A folder that is deleted with this value. Invariant: this process has created it; no setting can name it.
pub struct TemporaryFolder(PathBuf);

impl TemporaryFolder {
    pub fn create() -> Result<Self, ServerError> {
        let path =
            std::env::temp_dir().join(format!("rangedb-dev-{:016x}", SystemRandom.next_u64()));
        std::fs::DirBuilder::new().mode(0o700).create(&path).map_err(|error| {
            let path = path.display();
            ServerError::Other(format!(
                "cannot create {path}: {error}; set TMPDIR to another folder"
            ))
        })?;
        Ok(Self(path))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TemporaryFolder {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            // The log has ended, and stderr may be closed.
            let _ = writeln!(std::io::stderr(), "cannot delete {}: {error}", self.0.display());
        }
    }
}

/// Opens the ports of placement, and then those of each node. A port that was only found free could be taken by the
/// database of another test before its part starts.
pub fn open_ports(nodes: u32) -> Result<(Addresses, Vec<Ports>), ServerError> {
    let mut opened = Vec::new();
    let mut open = |kind| {
        let ports = Ports::bind(kind, (ANY_PORT, ANY_PORT), None, false)
            .map_err(|error| ServerError::Other(error.to_string()))?;
        let (grpc, http) = (ports.grpc_address.port(), ports.http_address.port());
        opened.push(ports);
        Ok::<_, ServerError>(data_folder::Ports { grpc, http })
    };
    let placement = open(ProcessKind::Placement)?;
    let mut addresses = Addresses { placement, nodes: Vec::new() };
    for _ in 0..nodes {
        addresses.nodes.push(open(ProcessKind::StorageNode)?);
    }
    Ok((addresses, opened))
}
