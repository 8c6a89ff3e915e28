//! Puts the placement member that `admin recover server` has created into a server's data folder.
//!
//! The file `recovered.json` records the exchange. Invariant: the server is unchanged until that file exists. From then
//! on, the next process that locks the folder completes the exchange.

use super::folder::{FORMER_PLACEMENT_DIR, NODE_DIR, PLACEMENT_DIR, ServerFolder, has_cluster};
use super::role::{Members, Membership};
use crate::error::ServerError;
use rangedb_service::atomic_file::replace_json;
use rangedb_service::data_dir::{DataDir, IDENTITY_FILE};
use rangedb_storage_node::control::recovery::generation;
use rangedb_types::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const EXCHANGE_FILE: &str = "recovered.json";
const NEW_MEMBER_DIR: &str = "placement-recovered";

#[derive(Serialize, Deserialize)]
struct Exchange {
    generation: u64,
    membership: Membership,
}

/// The locked data folder of a server that is not running.
pub struct StoppedServer {
    folder: ServerFolder,
    membership: Membership,
}

impl StoppedServer {
    /// Refuses a folder that is not a server's, belongs to another user, or is in use.
    pub fn open(path: &Path) -> Result<Self, ServerError> {
        let shown = path.display();
        let no_server = || {
            ServerError::NotMet(format!(
                "{shown} is not the data folder of a `server` that belongs to a cluster; name the folder that has server.json"
            ))
        };
        if !has_cluster(path) {
            return Err(no_server());
        }
        // The server could not open the files of another user.
        let owner = fs::metadata(path.join(NODE_DIR))?.uid();
        if owner != nix::unistd::geteuid().as_raw() {
            return Err(ServerError::NotMet(format!(
                "{shown} belongs to the user {owner}; run this command as that user"
            )));
        }
        let folder = ServerFolder::open(path.to_owned())?;
        let membership = folder.membership()?.ok_or_else(no_server)?;
        Ok(Self { folder, membership })
    }

    pub const fn cluster_id(&self) -> ClusterId {
        self.membership.cluster_id
    }

    /// The id, the address and the folder of its placement member, if it has one.
    pub fn member(&self) -> Option<(u64, &str, PathBuf)> {
        let id = self.membership.member_id.filter(|_| self.folder.has_member_data())?;
        Some((id, self.membership.members.get(&id)?, self.folder.path.join(PLACEMENT_DIR)))
    }

    /// The folders of members that it has had before, the newest first.
    pub fn former_member_folders(&self) -> Vec<PathBuf> {
        let unseated = self.member().is_none().then_some(PLACEMENT_DIR);
        let names = unseated.into_iter().chain([FORMER_PLACEMENT_DIR]);
        let folders = names.map(|name| self.folder.path.join(name));
        folders.filter(|folder| folder.join(IDENTITY_FILE).exists()).collect()
    }

    /// The addresses of placement's members besides its own, as last known.
    pub fn other_members(&self) -> impl Iterator<Item = &String> {
        let Membership { member_id, members, .. } = &self.membership;
        members.iter().filter(move |(id, _)| Some(**id) != *member_id).map(|(_, address)| address)
    }

    /// The greatest id of a member that it has had or heard of.
    pub fn member_id_max(&self) -> u64 {
        self.membership.members.keys().copied().chain(self.folder.member_id()).max().unwrap_or(0)
    }

    /// The newest generation of placement with which its storage node has registered.
    pub fn generation(&self) -> u64 {
        self.folder.placement_generation()
    }

    /// The id of its storage node, and the name of that node's engine.
    pub fn node(&self) -> Result<(Option<NodeId>, String), ServerError> {
        let path = self.folder.path.join(NODE_DIR);
        if !path.join(IDENTITY_FILE).exists() {
            return Err(ServerError::NotMet(format!("{} has no storage node", path.display())));
        }
        let node = DataDir::open(path, "storage-node")
            .map_err(|error| ServerError::NotMet(error.to_string()))?;
        Ok((node.node_id(), node.storage().engine))
    }

    /// The path for the new member, without what an interrupted command has left there.
    pub fn new_member_folder(&self) -> Result<PathBuf, ServerError> {
        let path = self.folder.path.join(NEW_MEMBER_DIR);
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        Ok(path)
    }

    /// Makes the member in [`Self::new_member_folder`] that of the server, and the only one of its cluster.
    pub fn replace_member(
        &self,
        id: u64,
        address: &str,
        generation: u64,
    ) -> Result<(), ServerError> {
        let mut members = Members::new();
        members.insert(id, address.to_owned());
        let membership = Membership { cluster_id: self.cluster_id(), member_id: Some(id), members };
        replace_json(&self.folder.path, EXCHANGE_FILE, &Exchange { generation, membership })?;
        complete(&self.folder)
    }
}

/// Completes the exchange of the member, if one has begun.
pub(super) fn complete(folder: &ServerFolder) -> Result<(), ServerError> {
    let file = folder.path.join(EXCHANGE_FILE);
    let failed = |error: io::Error| {
        ServerError::Other(format!("cannot complete the recovery in {}: {error}", file.display()))
    };
    let Exchange { generation, membership } = match fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(failed)?,
    };
    exchange_folders(&folder.path, generation).map_err(failed)?;
    folder.mark_member_caught_up().map_err(failed)?;
    folder.store(&membership)?;
    fs::remove_file(&file).and_then(|()| File::open(&folder.path)?.sync_all()).map_err(failed)
}

fn exchange_folders(path: &Path, generation: u64) -> io::Result<()> {
    let (new, member) = (path.join(NEW_MEMBER_DIR), path.join(PLACEMENT_DIR));
    if new.exists() {
        if member.exists() {
            fs::rename(&member, path.join(format!("placement-before-{generation}")))?;
        }
        fs::rename(new, member)?;
    }
    // From its first start on, the node ignores the lost members.
    generation::raise(&path.join(NODE_DIR), generation)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(id: u64) -> Membership {
        let members = [(id, "a:1".to_owned())].into();
        Membership { cluster_id: ClusterId(7), member_id: Some(id), members }
    }

    #[test]
    fn the_next_start_completes_an_exchange_that_was_interrupted_after_any_step() {
        for steps in 0..=4 {
            let temporary = tempfile::tempdir().unwrap();
            let path = temporary.path();
            let folder = ServerFolder::open(path.to_owned()).unwrap();
            folder.store(&membership(1)).unwrap();
            for name in [NODE_DIR, PLACEMENT_DIR, NEW_MEMBER_DIR] {
                fs::create_dir(path.join(name)).unwrap();
                fs::write(path.join(name).join("origin"), name).unwrap();
            }
            let rename = |from, to| fs::rename(path.join(from), path.join(to)).unwrap();
            let exchange = Exchange { generation: 9, membership: membership(4) };
            for step in 0..steps {
                match step {
                    0 => replace_json(path, EXCHANGE_FILE, &exchange).unwrap(),
                    1 => rename(PLACEMENT_DIR, "placement-before-9"),
                    2 => rename(NEW_MEMBER_DIR, PLACEMENT_DIR),
                    _ => folder.store(&membership(4)).unwrap(),
                }
            }
            drop(folder);
            let server = StoppedServer::open(path).unwrap();
            let origin = |name| fs::read_to_string(path.join(name).join("origin")).unwrap();
            let found = (server.membership.member_id, server.generation(), origin(PLACEMENT_DIR));
            if steps == 0 {
                assert_eq!(found, (Some(1), 0, PLACEMENT_DIR.to_owned()));
            } else {
                assert_eq!(found, (Some(4), 9, NEW_MEMBER_DIR.to_owned()));
                assert_eq!(origin("placement-before-9"), PLACEMENT_DIR);
            }
            assert!(!path.join(EXCHANGE_FILE).exists());
        }
    }
}
