//! Master keys for clusters, and the switch that runs whole suites encrypted.

use anyhow::{Context as _, Result};
use rangedb_service::encryption::{EncryptionSettings, Keyring, SuppliedKeys};
use std::path::{Path, PathBuf};

/// True if nodes and placement members are encrypted unless a test chooses: `RANGEDB_TEST_ENCRYPTED=1`.
pub fn is_on() -> bool {
    std::env::var_os("RANGEDB_TEST_ENCRYPTED").is_some_and(|value| value == "1")
}

/// A new master key, as a line of a key file.
pub fn new_key() -> String {
    format!("{:032x}{:032x}\n", rand::random::<u128>(), rand::random::<u128>())
}

/// The key file of the cluster in this folder.
pub fn key_file(cluster_folder: &Path) -> PathBuf {
    cluster_folder.join("master.keys")
}

/// Replaces the key file atomically.
pub fn save_keys(cluster_folder: &Path, lines: &str) -> Result<()> {
    let next = cluster_folder.join("master.keys.next");
    std::fs::write(&next, lines)?;
    Ok(std::fs::rename(next, key_file(cluster_folder))?)
}

/// The settings of the servers of a cluster, by the switch. The first call makes the key file.
pub fn settings(cluster_folder: &Path) -> Result<EncryptionSettings> {
    let key_file = is_on().then(|| key_file(cluster_folder));
    if key_file.as_ref().is_some_and(|file| !file.exists()) {
        save_keys(cluster_folder, &new_key())?;
    }
    Ok(EncryptionSettings { key_file, ..EncryptionSettings::default() })
}

/// The same as a line of TOML; empty without the switch.
pub fn settings_line(cluster_folder: &Path) -> Result<String> {
    let key_file = settings(cluster_folder)?.key_file;
    Ok(key_file.map_or_else(String::new, |file| format!("encryption.key_file = {file:?}\n")))
}

/// The data keys of a server whose folder lies in that of its cluster; `None` without the switch.
pub fn keyring(data_dir: &Path) -> Result<Option<Keyring>> {
    let settings = settings(data_dir.parent().context("the folder of the cluster")?)?;
    let Some(keys) = SuppliedKeys::read(&settings, data_dir)? else { return Ok(None) };
    Ok(keys.stored_keyring(data_dir)?)
}
