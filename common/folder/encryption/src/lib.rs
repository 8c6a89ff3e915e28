//! The keys and ciphers of encryption at rest (`docs/operate/encryption.md`).
//!
//! Master keys come from the operator and only wrap the data keys of a folder. Data keys encrypt nothing themselves:
//! each file of RocksDB and each run of a process derives a key of its own from a data key and a random salt.
//!
//! Invariants: no key and nonce are used twice; no error or `Debug` form contains a key.

mod envelope;
mod file_cipher;
mod keyring;
mod master_keys;
mod secret;

pub use envelope::{DecryptError, TRAILER_BYTES};
pub use file_cipher::{FileCipher, HEADER_BYTES};
pub use keyring::{DataKeys, KeyFit, Keyring, UnwrapError, WrappedKeys};
pub use master_keys::{MasterKeys, ParseError};
