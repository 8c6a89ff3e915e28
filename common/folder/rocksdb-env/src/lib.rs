//! Makes RocksDB encrypt its files (`docs/operate/encryption.md`), start a log on a full disk
//! (`docs/internals/disk-states.md`), and report the progress of flushes and compactions.
//!
//! Invariant: every file names its key in its own header, so there is no registry of files, and renaming, linking and
//! ingesting need nothing.

mod ffi;
mod torn_files;

pub use ffi::plain_env;
pub use torn_files::{empty_logs_without_header, trim_torn_files};

use rangedb_encryption::{FileCipher, HEADER_BYTES, Keyring};
use rocksdb::{Env, InfoLogger, LogLevel, Options};
use std::io::{self, ErrorKind};
use std::sync::OnceLock;

static OBSERVER: OnceLock<fn(u64)> = OnceLock::new();

/// Sets a function for the flushes and compactions of all databases. Their threads call it with the offset of each piece of
/// a table file before they write it, but only for the first piece while other work waits for them. Only the first call
/// of this function counts.
pub fn observe_table_pieces(observer: fn(u64)) {
    OBSERVER.get_or_init(|| observer);
}

/// The environment of an encrypted database. Clones share it.
#[derive(Clone)]
pub struct EncryptedEnv {
    env: Env,
    keyring: Keyring,
}

impl EncryptedEnv {
    pub fn new(keyring: &Keyring) -> Self {
        Self { env: ffi::encrypted_env(keyring.clone()), keyring: keyring.clone() }
    }

    /// Must be applied to all options with which a database is opened or a table file is written.
    pub fn apply(&self, options: &mut Options) {
        options.set_env(&self.env);
        // RocksDB's file `LOG` would bypass the cipher, and its messages may quote keys.
        options.set_info_logger(InfoLogger::new_callback_logger(LogLevel::Warn, |_, line| {
            tracing::trace!(line, "message of RocksDB");
        }));
    }

    /// The content of a whole file.
    pub fn decrypt(&self, mut file: Vec<u8>) -> io::Result<Vec<u8>> {
        let cipher = FileCipher::from_header(&self.keyring, &file)
            .map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        let mut content = file.split_off(HEADER_BYTES);
        cipher.apply(HEADER_BYTES as u64, &mut content);
        Ok(content)
    }

    /// A whole file with this content, under a new salt.
    pub fn encrypt(&self, content: &[u8]) -> Vec<u8> {
        let mut file = [&FileCipher::new_header(&self.keyring)[..], content].concat();
        let cipher = FileCipher::from_header(&self.keyring, &file).expect("the header is new");
        cipher.apply(HEADER_BYTES as u64, &mut file[HEADER_BYTES..]);
        file
    }
}

#[cfg(test)]
mod tests;
