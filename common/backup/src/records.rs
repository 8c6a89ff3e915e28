//! The contents of the files, as protobuf messages.

use bytes::Bytes;
use prost::{Enumeration, Message};
use rangedb_types::{Span, Timestamp};

/// A key of a backup, or a change.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    #[prost(enumeration = "EntryKind", tag = "1")]
    pub kind: i32,
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// Of a `DeleteRange`: its exclusive end; empty if it is unbounded.
    #[prost(bytes = "bytes", tag = "3")]
    pub value: Bytes,
    /// 0 for a delete whose time is not known.
    #[prost(uint64, tag = "4")]
    pub version: u64,
    /// The value is gone at this version. 0: it does not expire.
    #[prost(uint64, tag = "5")]
    pub expiry_version: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum EntryKind {
    Put = 0,
    Delete = 1,
    /// Only in change logs.
    DeleteRange = 2,
}

impl Entry {
    pub fn delete(key: Bytes) -> Self {
        Self { kind: EntryKind::Delete.into(), key, ..Self::default() }
    }

    /// The size of key and value.
    pub fn size_bytes(&self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }

    /// The memory that the entry uses.
    pub fn memory_bytes(&self) -> u64 {
        self.size_bytes() + size_of::<Self>() as u64
    }
}

/// The content of a file.
pub(crate) trait Record: Message + 'static {
    /// The format that a reader must know, so that it ignores no field.
    fn format(&self) -> u8 {
        1
    }
}

impl Record for () {}
impl Record for u64 {}
impl Record for Vec<u8> {}
impl Record for Entries {}
impl Record for Index {}
impl Record for Manifest {}
impl Record for Rewrites {}

impl Record for LogChanges {
    fn format(&self) -> u8 {
        if self.metadata.is_empty() { 1 } else { 2 }
    }
}

impl Record for Checkpoint {
    fn format(&self) -> u8 {
        if self.metadata_after == 0 { 1 } else { 2 }
    }
}

/// A file of a change log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LogChanges {
    /// Ordered by version.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
    /// The changes that may have been made between the versions of the file.
    #[prost(message, repeated, tag = "2")]
    pub metadata: Vec<MetadataChange>,
}

/// A change of the settings, key spaces, roles, users or API keys, at a version above `after` up to `until`.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct MetadataChange {
    #[prost(uint64, tag = "1")]
    pub after: u64,
    #[prost(uint64, tag = "2")]
    pub until: u64,
    /// The portable metadata at `until`. It may contain secrets.
    #[prost(bytes = "bytes", tag = "3")]
    pub snapshot: Bytes,
}

impl std::fmt::Debug for MetadataChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MetadataChange({}-{})", self.after, self.until)
    }
}

/// A data file, ordered by key.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Entries {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
}

/// Describes a backup. Its plan is the same record without the totals.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Manifest {
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The backup on which this one builds; 0 for a full backup.
    #[prost(uint64, tag = "2")]
    pub parent: u64,
    /// The keys at which the second and all further parts begin, in order.
    #[prost(bytes = "vec", repeated, tag = "3")]
    pub bounds: Vec<Vec<u8>>,
    #[prost(uint64, tag = "4")]
    pub entries: u64,
    /// Of keys and values.
    #[prost(uint64, tag = "5")]
    pub size_bytes: u64,
    /// Of the data files.
    #[prost(uint64, tag = "6")]
    pub stored_bytes: u64,
    /// An administrator has made it, so no schedule deletes it.
    #[prost(bool, tag = "7")]
    pub is_manual: bool,
    /// Those that were unfinished at its version.
    #[prost(message, repeated, tag = "8")]
    pub rewrites: Vec<Rewrite>,
}

/// A time in which a restore, a rewind or the copy of a link had replaced only a part of the keys with a prefix.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Rewrite {
    #[prost(bytes = "vec", tag = "1")]
    pub prefix: Vec<u8>,
    /// The keys are whole up to this version,
    #[prost(uint64, tag = "2")]
    pub after: u64,
    /// and from this one on. `u64::MAX`: the end is not known yet.
    #[prost(uint64, tag = "3")]
    pub until: u64,
}

impl Rewrite {
    pub const fn contains(&self, version: Timestamp) -> bool {
        self.after < version.0 && version.0 < self.until
    }
}

/// Those that overlap a change log, oldest first.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Rewrites {
    #[prost(message, repeated, tag = "1")]
    pub all: Vec<Rewrite>,
}

impl Manifest {
    /// The numbers and spans of the parts. Together they cover all keys.
    pub fn parts(&self) -> Vec<(usize, Span)> {
        let starts = [Vec::new()].into_iter().chain(self.bounds.iter().cloned());
        let ends = self.bounds.iter().cloned().chain([Vec::new()]);
        starts.zip(ends).map(|(start, end)| Span { start, end }).enumerate().collect()
    }
}

/// The data files of one part, or of a slice of it, in key order.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Index {
    #[prost(message, repeated, tag = "1")]
    pub files: Vec<DataFile>,
    /// The span of the slice, or of the part in the plan of its writer. Releases before 0.5.0 wrote neither.
    #[prost(bytes = "vec", optional, tag = "2")]
    pub start: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub end: Option<Vec<u8>>,
}

/// A data file in an index.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct DataFile {
    #[prost(string, tag = "1")]
    pub name: String,
    /// The span of its keys.
    #[prost(bytes = "vec", tag = "2")]
    pub start: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub end: Vec<u8>,
    /// These three as in the manifest.
    #[prost(uint64, tag = "4")]
    pub entries: u64,
    #[prost(uint64, tag = "5")]
    pub size_bytes: u64,
    #[prost(uint64, tag = "6")]
    pub stored_bytes: u64,
}

/// How far a change log reaches at least.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Checkpoint {
    /// Its files have all changes up to this version.
    #[prost(uint64, tag = "1")]
    pub files_until: u64,
    /// Nothing has changed from `files_until` to this version.
    #[prost(uint64, tag = "2")]
    pub until: u64,
    /// Above this version the files also have all changes of the metadata. 0: they have none.
    #[prost(uint64, tag = "3")]
    pub metadata_after: u64,
}
