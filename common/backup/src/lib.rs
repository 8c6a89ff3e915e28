//! Backups as files in a folder or in object storage (`docs/internals/backup-format.md`).
//!
//! Invariants: no content is returned before its checksum was checked; every file states a fact that stays true, so two
//! writers of the same backup or change log cannot damage it; an error names its file.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests use the real machine"))]

mod archive;
mod catalog;
mod changes;
mod envelope;
mod error;
mod folder;
mod layout;
mod log;
mod merge;
mod part;
mod reader;
mod records;
mod s3;
mod s3_keys;
mod sliced;
mod store;
mod verify;
mod writer;

pub use archive::Archive;
pub use catalog::{Catalog, INCREMENTALS_MAX};
pub use changes::{ChangeSet, IsSame, difference};
pub use envelope::EncryptionKey;
pub use error::{Error, Result};
pub use layout::MetadataFile;
pub use log::{ChangeLog, ChangeLogReader, LogFile};
pub use merge::{LogMerger, MergeReport};
pub use part::{FILE_BYTES, PartWriter};
pub use reader::{data_files, read_data, read_metadata, read_state};
pub use records::{
    Checkpoint, DataFile, Entry, EntryKind, LogChanges, Manifest, MetadataChange, Rewrite,
};
pub use sliced::SlicedEntries;
pub use store::Store;
pub use verify::Verifier;
pub use writer::BackupWriter;
