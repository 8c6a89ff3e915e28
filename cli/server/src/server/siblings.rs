//! The default data folder is named after the peer address, so a server with a new address does not find its data. This
//! module looks at the default folders of other addresses before a server begins with an empty one.
//!
//! No such folder is used without `--data-dir`: it may belong to another server that runs in the same directory.

use super::folder::{has_cluster, has_member_data, is_in_use};
use super::settings::{DEFAULT_FOLDER, DEFAULT_PARENT, Settings, default_data_dir};
use crate::error::ServerError;
use std::path::PathBuf;

/// Refuses to found a cluster beside the folder of a stopped server. A server that joins only warns: it serves the data
/// of its cluster, and may be meant to replace the stopped one.
pub fn check(settings: &Settings) -> Result<(), ServerError> {
    let own = settings.data_dir();
    if settings.data_dir.is_some() || has_cluster(&own) || has_member_data(&own) {
        return Ok(());
    }
    let (running, stopped): (Vec<_>, Vec<_>) =
        unlisted_folders(settings).into_iter().partition(|folder| is_in_use(folder));
    let (own, joins) = (own.display(), !settings.is_founder() && !settings.others().is_empty());
    if !joins && !stopped.is_empty() {
        return Err(ServerError::Usage(format!(
            "the data folder {own} is new, but a server with another --peer-address has left data; continue with --data-dir {}, or found an empty cluster with --cluster-init --data-dir {own}",
            list(&stopped, " or ")
        )));
    }
    let others = if joins { stopped } else { running };
    if !others.is_empty() {
        tracing::warn!(
            folder = %own,
            other_folders = list(&others, ", "),
            "starting with an empty data folder; if this server had another --peer-address, name its folder with --data-dir"
        );
    }
    Ok(())
}

/// The default folders that belong to a cluster, except those of the servers in `--peers` and `--join`.
fn unlisted_folders(settings: &Settings) -> Vec<PathBuf> {
    let listed: Vec<_> = settings.others().iter().map(|it| default_data_dir(Some(it))).collect();
    // The parent is absent at the first start.
    let Ok(entries) = std::fs::read_dir(DEFAULT_PARENT) else { return Vec::new() };
    let mut folders = Vec::new();
    for entry in entries.flatten() {
        let (name, folder) = (entry.file_name(), entry.path());
        let is_default = name.to_string_lossy().split('-').next() == Some(DEFAULT_FOLDER);
        if is_default && has_cluster(&folder) && !listed.contains(&folder) {
            folders.push(folder);
        }
    }
    folders.sort();
    folders
}

fn list(folders: &[PathBuf], separator: &str) -> String {
    folders.iter().map(|it| it.display().to_string()).collect::<Vec<_>>().join(separator)
}
