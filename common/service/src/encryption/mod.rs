//! Encryption at rest for the data folder of a server (`docs/operate/encryption.md`).
//!
//! This module has the settings, reads the master keys, keeps the file `KEYS`, and rotates keys. Invariants: master
//! keys are read and tried before anything in the folder changes; no message contains a key or the text of the key
//! command, which may hold credentials.

mod error;
mod folder_keys;
mod key_check;
mod key_command;
mod settings;
mod supplied_keys;

pub use error::KeyError;
pub use folder_keys::FolderKeys;
pub use rangedb_encryption::{Keyring, TRAILER_BYTES};
pub use rangedb_report::EncryptionStatus;
pub use settings::{EncryptionArgs, EncryptionSettings};
pub use supplied_keys::{KEYS_FILE, SuppliedKeys};

#[cfg(test)]
mod tests;
