//! The master keys at the start of a process, and the file with the data keys that they unwrap.

use super::{EncryptionSettings, KeyError, key_check};
use crate::atomic_file::replace_json;
use rangedb_encryption::{Keyring, MasterKeys, UnwrapError, WrappedKeys};
use std::path::Path;

/// Contains the data keys of a folder, wrapped by a master key.
pub const KEYS_FILE: &str = "KEYS";

/// Master keys, and the settings with which they are read again.
#[derive(Clone, Debug)]
pub struct SuppliedKeys {
    pub(super) settings: EncryptionSettings,
    pub(super) master_keys: MasterKeys,
}

impl SuppliedKeys {
    /// Reads the master keys for a data folder, and tries them if it has data keys. Changes nothing. `None` if
    /// encryption is off. Blocks on the disk, or on the key command.
    pub fn read(settings: &EncryptionSettings, folder: &Path) -> Result<Option<Self>, KeyError> {
        if !settings.is_on() {
            return Ok(None);
        }
        settings.check()?;
        let key_file = settings.key_file.as_ref().and_then(|path| path.canonicalize().ok());
        if key_file.zip(folder.canonicalize().ok()).is_some_and(|(it, top)| it.starts_with(top)) {
            let (source_name, folder) = (settings.source_name(), folder.to_owned());
            return Err(KeyError::InsideFolder { source_name, folder });
        }
        let keys = Self { settings: settings.clone(), master_keys: settings.read_master_keys()? };
        keys.stored_keyring(folder)?;
        Ok(Some(keys))
    }

    /// The data keys of a folder; `None` if it has no file with them. Changes nothing. Blocks on the disk. Fails if no
    /// master key fits, or if the file is damaged, outdated or from another folder.
    pub fn stored_keyring(&self, folder: &Path) -> Result<Option<Keyring>, KeyError> {
        let path = folder.join(KEYS_FILE);
        let unusable = |why: String| KeyError::KeysUnusable { path: path.clone(), why };
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            // The folder may also be inaccessible: opening it names that cause.
            Err(_) if !path.exists() => return Ok(None),
            Err(error) => return Err(unusable(error.to_string())),
        };
        let wrapped: WrappedKeys =
            serde_json::from_slice(&bytes).map_err(|_| unusable("it is damaged".to_owned()))?;
        match Keyring::from_wrapped(&wrapped, &self.master_keys) {
            Ok(keyring) => key_check::verify(folder, &keyring).map(|()| Some(keyring)),
            Err(UnwrapError::WrongKey { needed }) => Err(self.lacks(needed, folder)),
            Err(error) => Err(unusable(error.to_string())),
        }
    }

    pub(super) fn lacks(&self, needed: String, folder: &Path) -> KeyError {
        KeyError::WrongKey {
            source_name: self.settings.source_name(),
            folder: folder.to_owned(),
            needed,
            offered: self.master_keys.fingerprints(),
        }
    }
}

/// Only the holder of the folder's lock may call it.
pub(super) fn store(folder: &Path, keys: &WrappedKeys) -> Result<(), KeyError> {
    replace_json(folder, KEYS_FILE, keys)
        .map_err(|source| KeyError::KeysNotWritten { path: folder.join(KEYS_FILE), source })
}
