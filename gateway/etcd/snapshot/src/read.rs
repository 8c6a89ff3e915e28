//! Checks a whole file, and then reads the newest state of each key.
//!
//! A correct hash does not prove that the pages are valid: etcd computes it from whatever is on its disk. Invariant: the
//! walks of all trees together read no more pages than the file has, so references in a circle end with an error.

use crate::error::{Error, require};
use crate::page::{
    BUCKET_BYTES, Element, HEADER_BYTES, Header, META_BYTES, META_PAGES, Meta, Payload,
    decode_bucket, decode_node,
};
use crate::records::{
    AUTH, AUTH_ENABLED, COMPACTIONS, HASH_BYTES, KEYS, KeyValue, LEASES, Lease, META,
    REQUIRES_LOGIN, TRUE, decode_revision,
};
use bytes::Bytes;
use prost::Message;
use ring::digest::{Context, SHA256};
use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};

/// A node has few large values.
const NODE_BYTES_MAX: u64 = 256 << 20;
/// The memory for the keys without their values, and for the leases. Each counts with `ENTRY_BYTES` more.
const INDEX_BYTES_MAX: u64 = 4 << 30;
const ENTRY_BYTES: u64 = 100;
/// The hash is computed from parts of this size.
const PART_BYTES: u64 = 1 << 20;
/// A database without a hash is a multiple of this size.
const SECTOR_BYTES: u64 = 512;

/// A file without errors. As an iterator it gives the keys that exist at its revision, in ascending order.
pub struct Snapshot<R> {
    file: R,
    hash: [u8; HASH_BYTES],
    index: Index,
}

impl<R: Read + Seek> Snapshot<R> {
    /// Reads the whole file twice: for its hash, and for its records.
    pub fn open(mut file: R) -> Result<Self, Error> {
        let file_bytes = file.seek(SeekFrom::End(0))?;
        let first = Meta::decode(&read_at(&mut file, 0, file_bytes.min(META_BYTES as u64))?)?;
        let database_bytes = file_bytes - HASH_BYTES as u64;
        let hash = check_hash(&mut file, database_bytes)?;
        let pages = database_bytes / first.page_bytes;
        require(pages > META_PAGES, "pages are missing")?;
        let second = Meta::decode(&read_at(&mut file, first.page_bytes, META_BYTES as u64)?)?;
        require(second.page_bytes == first.page_bytes, "the meta pages differ")?;
        let meta = if second.transaction > first.transaction { second } else { first };
        require(meta.pages <= pages, "pages are missing")?;
        let index = Database { file: &mut file, meta, pages_unread: meta.pages }.read_index()?;
        Ok(Self { file, hash, index })
    }

    /// Identifies the file.
    pub const fn hash(&self) -> [u8; HASH_BYTES] {
        self.hash
    }

    /// At least 1, and no key has a higher one.
    pub const fn revision(&self) -> i64 {
        self.index.revision
    }

    /// True if the etcd or the store required a login when the file was saved, or the file does not tell. No file of
    /// 0.2.0 does, and those of open stores of 0.3.0 and 0.4.0 look the same.
    pub const fn requires_login(&self) -> bool {
        self.index.requires_login || !self.index.has_auth_records
    }

    /// As in etcd, a key may name a lease that is not among them.
    pub fn leases(&self) -> &[Lease] {
        &self.index.leases
    }

    /// The keys that the iterator has not given yet, with the sizes of their values.
    pub fn value_sizes(&self) -> impl ExactSizeIterator<Item = (&[u8], usize)> {
        self.index.keys.iter().map(|(key, place)| (&key[..], place.value_bytes))
    }

    fn read_key(&mut self, key: &[u8], place: &RecordLocation) -> Result<KeyValue, Error> {
        let read: KeyValue =
            decode(Bytes::from(read_at(&mut self.file, place.offset, place.bytes)?))?;
        require(read.key == key, "it has changed while it was read")?;
        Ok(read)
    }
}

impl<R: Read + Seek> Iterator for Snapshot<R> {
    type Item = Result<KeyValue, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let (key, place) = self.index.keys.pop_first()?;
        Some(self.read_key(&key, &place))
    }
}

/// Where the file has the newest record of a key.
struct RecordLocation {
    offset: u64,
    bytes: u64,
    value_bytes: usize,
}

/// Everything of a file but its values.
#[derive(Default)]
struct Index {
    revision: i64,
    requires_login: bool,
    has_auth_records: bool,
    keys: BTreeMap<Box<[u8]>, RecordLocation>,
    leases: Vec<Lease>,
    memory_bytes: u64,
}

impl Index {
    /// The records of a bucket come in ascending order.
    fn add(&mut self, bucket: &[u8], element: &Element, offset: u64) -> Result<(), Error> {
        let Element { key, payload: Payload::Value(value) } = *element else {
            return Err(Error::Damaged("a bucket is nested"));
        };
        self.has_auth_records |= bucket == AUTH;
        if bucket == KEYS {
            self.add_change(key, value, offset)?;
        } else if bucket == LEASES {
            let lease: Lease = decode(value)?;
            require(lease.id != 0 && key == lease.id.to_be_bytes(), "a lease has a wrong id")?;
            self.leases.push(lease);
            self.memory_bytes += ENTRY_BYTES;
        } else if [(AUTH, AUTH_ENABLED), (META, REQUIRES_LOGIN)].contains(&(bucket, key)) {
            self.requires_login |= value == TRUE;
        } else if bucket == META && COMPACTIONS.contains(&key) {
            // A compaction may have removed the last changes, if they were deletions.
            self.revision = self.revision.max(decode_revision(value)?.0);
        }
        if self.memory_bytes > INDEX_BYTES_MAX {
            return Err(Error::TooManyKeys { gibibytes: INDEX_BYTES_MAX >> 30 });
        }
        Ok(())
    }

    fn add_change(&mut self, revision: &[u8], record: &[u8], offset: u64) -> Result<(), Error> {
        let (revision, is_deletion) = decode_revision(revision)?;
        let KeyValue { key, create_revision, mod_revision, version, value, .. } = decode(record)?;
        self.revision = self.revision.max(revision);
        let memory_bytes = key.len() as u64 + ENTRY_BYTES;
        if self.keys.remove(&key[..]).is_some() {
            self.memory_bytes -= memory_bytes;
        }
        // `etcdutl snapshot restore --bump-revision` adds an empty record.
        if is_deletion || record.is_empty() {
            return Ok(());
        }
        let is_valid = mod_revision == revision && (1..=revision).contains(&create_revision);
        require(
            is_valid && (1..i64::MAX).contains(&version) && !key.is_empty(),
            "a key is invalid",
        )?;
        let place = RecordLocation { offset, bytes: record.len() as u64, value_bytes: value.len() };
        self.keys.insert(key[..].into(), place);
        self.memory_bytes += memory_bytes;
        Ok(())
    }
}

/// Where a node lies.
#[derive(Clone, Copy)]
enum Node {
    Page(u64),
    Inline { offset: u64, bytes: u64 },
}

struct Database<'a, R> {
    file: &'a mut R,
    meta: Meta,
    pages_unread: u64,
}

impl<R: Read + Seek> Database<'_, R> {
    fn read_index(mut self) -> Result<Index, Error> {
        let (names, mut buckets) = ([AUTH, KEYS, LEASES, META], Vec::new());
        self.walk(Node::Page(self.meta.root), |element, offset| {
            if let Some(name) = names.into_iter().find(|name| *name == element.key)
                && let Payload::Bucket(value) = element.payload
            {
                let root = decode_bucket(value)?;
                let bytes = (value.len() - BUCKET_BYTES) as u64;
                let inline = Node::Inline { offset: offset + BUCKET_BYTES as u64, bytes };
                buckets.push((name, root.map_or(inline, Node::Page)));
            }
            Ok(())
        })?;
        require(buckets.len() == names.len(), "a bucket is missing")?;
        let mut index = Index { revision: 1, ..Index::default() };
        for (name, root) in buckets {
            self.walk(root, |element, offset| index.add(name, element, offset))?;
        }
        Ok(index)
    }

    /// Visits the elements of a tree's leaves in ascending order, with the offsets of their values in the file.
    fn walk(
        &mut self,
        root: Node,
        mut visit: impl FnMut(&Element, u64) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let (mut pending, mut last_key) = (vec![root], Vec::new());
        while let Some(node) = pending.pop() {
            let (start, bytes) = match node {
                Node::Page(id) => self.locate(id)?,
                Node::Inline { offset, bytes } => (offset, bytes),
            };
            let (node, first_child) = (read_at(self.file, start, bytes)?, pending.len());
            for (element, offset) in decode_node(&node)? {
                if let Payload::Child(id) = element.payload {
                    pending.push(Node::Page(id));
                    continue;
                }
                require(*element.key > *last_key, "records are out of order")?;
                element.key.clone_into(&mut last_key);
                visit(&element, start + offset)?;
            }
            require(pending.len() as u64 <= self.pages_unread, "a page is used twice")?;
            pending[first_child..].reverse();
        }
        Ok(())
    }

    /// The offset and the size of the node that begins with a page.
    fn locate(&mut self, id: u64) -> Result<(u64, u64), Error> {
        let Meta { page_bytes, pages, .. } = self.meta;
        require((META_PAGES..pages).contains(&id), "a page lies outside the file")?;
        let header = Header::decode(&read_at(self.file, id * page_bytes, HEADER_BYTES as u64)?)?;
        let pages_max = (pages - id).min(NODE_BYTES_MAX / page_bytes);
        require(header.id == id && header.pages <= pages_max, "a page has an invalid header")?;
        require(header.pages <= self.pages_unread, "a page is used twice")?;
        self.pages_unread -= header.pages;
        Ok((id * page_bytes, header.pages * page_bytes))
    }
}

fn check_hash(
    file: &mut (impl Read + Seek),
    database_bytes: u64,
) -> Result<[u8; HASH_BYTES], Error> {
    let (mut computed, mut stored) = (Context::new(&SHA256), [0; HASH_BYTES]);
    for offset in (0..database_bytes).step_by(PART_BYTES as usize) {
        computed.update(&read_at(file, offset, PART_BYTES.min(database_bytes - offset))?);
    }
    file.read_exact(&mut stored)?;
    if computed.finish().as_ref() == stored {
        Ok(stored)
    } else if (database_bytes + HASH_BYTES as u64).is_multiple_of(SECTOR_BYTES) {
        Err(Error::NoChecksum)
    } else {
        Err(Error::Damaged("its checksum is wrong"))
    }
}

fn read_at(file: &mut (impl Read + Seek), offset: u64, bytes: u64) -> Result<Vec<u8>, Error> {
    let mut read = vec![0; bytes as usize];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut read)?;
    Ok(read)
}

fn decode<T: Message + Default>(record: impl bytes::Buf) -> Result<T, Error> {
    T::decode(record).map_err(|_| Error::Damaged("a record cannot be decoded"))
}
