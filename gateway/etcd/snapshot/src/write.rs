//! Produces a file from its start to its end: the meta pages, the trees of leases and of keys, the root, and the hash.
//!
//! The meta pages name the root and the number of pages, so the sizes of all records must be known in advance.

use crate::page::{
    Element, META_PAGES, Meta, Payload, encode_bucket, encode_inline_bucket, node_bytes,
};
use crate::records::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, COMPACTIONS, HASH_BYTES, KEYS, KeyValue, LEASE_ID_BYTES,
    LEASES, Lease, Logins, META, REVISION_BYTES, ROLES, USERS, encode_revision,
};
use crate::tree::{Pages, Tree};
use prost::Message as _;
use ring::digest::{Context, SHA256};

/// The page size of etcd's files on most machines. Tests get deep trees from sizes down to 128.
pub const PAGE_BYTES: usize = 4096;

/// All buckets of an etcd, in ascending order.
const BUCKETS: [&[u8]; 10] =
    [b"alarm", AUTH, ROLES, USERS, b"cluster", KEYS, LEASES, b"members", b"members_removed", META];

/// Writes the keys and leases of one revision, up to which the history is marked as compacted.
pub struct Writer {
    inline: InlineBuckets,
    pages: Pages,
    /// The number of pages that the meta pages name.
    pages_planned: u64,
    keys: Tree,
    leases_root: u64,
    /// The revision of the last key, and its number within that revision.
    last_change: (i64, u64),
    hash: Context,
}

impl Writer {
    /// `key_sizes` has [`KeyValue::record_bytes`] of all keys, in the order in which they will be pushed. With
    /// `logins`, an etcd that is restored from the file requires a login.
    pub fn new(
        page_bytes: usize,
        revision: i64,
        logins: Option<&Logins>,
        mut leases: Vec<Lease>,
        key_sizes: impl Iterator<Item = usize>,
    ) -> Self {
        leases.sort_unstable_by_key(|lease| lease.id.to_be_bytes());
        let [keys, mut tree] = [REVISION_BYTES, LEASE_ID_BYTES].map(|it| Tree::new(page_bytes, it));
        let lease_sizes = leases.iter().map(Lease::encoded_len);
        let root = META_PAGES + tree.count_pages(lease_sizes) + keys.count_pages(key_sizes);
        let inline = InlineBuckets::new(revision, logins);
        let root_bytes = node_bytes(&root_elements(&inline.with_trees(root, root)));
        let pages_planned = root + root_bytes.div_ceil(page_bytes) as u64;
        let meta = |id| {
            Meta { page_bytes: page_bytes as u64, root, pages: pages_planned, transaction: id }
                .encode(id)
        };
        let output = (0..META_PAGES).flat_map(meta).collect();
        let mut pages = Pages { page_bytes, next_id: META_PAGES, output };
        for lease in leases {
            tree.push(&mut pages, lease.id.to_be_bytes().to_vec(), lease.encode_to_vec());
        }
        let (leases_root, hash) = (tree.finish(&mut pages), Context::new(&SHA256));
        Self { inline, pages, pages_planned, keys, leases_root, last_change: (i64::MIN, 0), hash }
    }

    /// The size of the whole file, with its hash.
    pub const fn file_bytes(&self) -> u64 {
        self.pages_planned * self.pages.page_bytes as u64 + HASH_BYTES as u64
    }

    /// # Panics
    /// Unless the keys come in the order of their `mod_revision`.
    pub fn push(&mut self, key: &KeyValue) {
        let (revision, (last, change)) = (key.mod_revision, self.last_change);
        assert!(revision >= last, "keys are ordered by revision");
        let change = if revision == last { change + 1 } else { 0 };
        self.last_change = (revision, change);
        self.keys.push(&mut self.pages, encode_revision(revision, change), key.encode_to_vec());
    }

    /// The next bytes of the file. There may be none.
    pub fn take_output(&mut self) -> Vec<u8> {
        self.hash.update(&self.pages.output);
        std::mem::take(&mut self.pages.output)
    }

    /// The rest of the file.
    ///
    /// # Panics
    /// If the keys did not have the announced sizes.
    pub fn finish(mut self) -> Vec<u8> {
        let keys_root = self.keys.finish(&mut self.pages);
        self.pages.append(&root_elements(&self.inline.with_trees(keys_root, self.leases_root)));
        assert_eq!(self.pages.next_id, self.pages_planned, "the file has the planned size");
        let mut rest = self.take_output();
        rest.extend_from_slice(self.hash.finish().as_ref());
        rest
    }
}

/// The values of the small buckets, which lie inside the root.
struct InlineBuckets {
    auth: Vec<u8>,
    roles: Vec<u8>,
    users: Vec<u8>,
    meta: Vec<u8>,
}

impl InlineBuckets {
    /// etcd continues at the compacted revision, since no key has a higher one.
    fn new(revision: i64, logins: Option<&Logins>) -> Self {
        let (mut roles, mut users) = (Vec::new(), Vec::new());
        if let Some(logins) = logins {
            for role in &logins.roles {
                roles.push((role.name.as_bytes(), role.encode_to_vec()));
            }
            for user in &logins.users {
                users.push((user.name.as_bytes(), user.encode_to_vec()));
            }
        }
        Self {
            auth: inline_bucket(&[
                (AUTH_ENABLED, vec![u8::from(logins.is_some())]),
                (AUTH_REVISION, 1_u64.to_be_bytes().to_vec()),
            ]),
            roles: inline_bucket(&roles),
            users: inline_bucket(&users),
            meta: inline_bucket(&COMPACTIONS.map(|key| (key, encode_revision(revision, 0)))),
        }
    }

    /// The values of [`BUCKETS`].
    fn with_trees(&self, keys_root: u64, leases_root: u64) -> [Vec<u8>; BUCKETS.len()] {
        BUCKETS.map(|name| match name {
            AUTH => self.auth.clone(),
            ROLES => self.roles.clone(),
            USERS => self.users.clone(),
            KEYS => encode_bucket(keys_root),
            LEASES => encode_bucket(leases_root),
            META => self.meta.clone(),
            _ => encode_inline_bucket(&[]),
        })
    }
}

/// The records are ordered by their keys.
fn inline_bucket(records: &[(&[u8], Vec<u8>)]) -> Vec<u8> {
    let elements =
        records.iter().map(|(key, value)| Element { key, payload: Payload::Value(value) });
    encode_inline_bucket(&elements.collect::<Vec<_>>())
}

fn root_elements(buckets: &[Vec<u8>]) -> Vec<Element<'_>> {
    let named = BUCKETS.into_iter().zip(buckets);
    named.map(|(key, bucket)| Element { key, payload: Payload::Bucket(bucket) }).collect()
}
