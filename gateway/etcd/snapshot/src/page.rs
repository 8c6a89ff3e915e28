//! The pages of a bbolt database. Numbers are little-endian; their sizes in bytes are in parentheses.
//!
//! | part | fields |
//! |---|---|
//! | header | page id (8), kind (2), number of elements (2), number of further pages (4) |
//! | pages 0 and 1 | header, magic (4), version (4), page size (4), flags (4), root bucket (16), free list (8), number of pages (8), transaction (8), FNV-1a from the magic on (8) |
//! | node | header, elements, and then their keys and values |
//! | element of a branch | distance to the key (4), key size (4), page id of the child (8) |
//! | element of a leaf | flags (4), distance to the key (4), key size (4), value size (4) |
//! | bucket | page id of its root (8), sequence (8); with a root of 0, its only leaf follows inline |

use crate::error::{Error, require};
use bytes::{Buf as _, BufMut as _};

pub const HEADER_BYTES: usize = 16;
pub const ELEMENT_BYTES: usize = 16;
pub const BUCKET_BYTES: usize = 16;
pub const META_BYTES: usize = 80;
pub const META_PAGES: u64 = 2;
const PAGE_BYTES_MIN: u64 = 128;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// bbolt then finds the free pages by walking the trees, as it does for etcd's own files.
const NO_FREE_LIST: u64 = u64::MAX;

pub struct Header {
    pub id: u64,
    kind: u16,
    count: usize,
    pub pages: u64,
}

impl Header {
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let mut bytes = part(bytes, 0, HEADER_BYTES)?;
        Ok(Self {
            id: bytes.get_u64_le(),
            kind: bytes.get_u16_le(),
            count: bytes.get_u16_le().into(),
            pages: u64::from(bytes.get_u32_le()) + 1,
        })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.id);
        out.put_u16_le(self.kind);
        out.put_u16_le(self.count as u16);
        out.put_u32_le(self.pages as u32 - 1);
    }
}

/// Of the two in a file, that with the higher transaction applies.
#[derive(Clone, Copy)]
pub struct Meta {
    pub page_bytes: u64,
    /// The root of the tree of buckets.
    pub root: u64,
    pub pages: u64,
    pub transaction: u64,
}

impl Meta {
    pub fn decode(page: &[u8]) -> Result<Self, Error> {
        let mut fields = page.get(HEADER_BYTES..META_BYTES).ok_or(Error::NoSnapshot)?;
        let checksum = fnv(&fields[..fields.len() - 8]);
        let [magic, version, page_bytes, _flags] = [(); 4].map(|()| fields.get_u32_le());
        let [root, _sequence, _free_list, pages, transaction, stored] =
            [(); 6].map(|()| fields.get_u64_le());
        if (magic, version) != (MAGIC, VERSION) {
            return Err(Error::NoSnapshot);
        }
        let page_bytes = u64::from(page_bytes);
        require(stored == checksum && page_bytes >= PAGE_BYTES_MIN, "a meta page is invalid")?;
        Ok(Self { page_bytes, root, pages, transaction })
    }

    pub fn encode(&self, id: u64) -> Vec<u8> {
        let mut page = Vec::new();
        Header { id, kind: META, count: 0, pages: 1 }.encode(&mut page);
        for number in [MAGIC, VERSION, self.page_bytes as u32, 0] {
            page.put_u32_le(number);
        }
        for number in [self.root, 0, NO_FREE_LIST, self.pages, self.transaction] {
            page.put_u64_le(number);
        }
        page.put_u64_le(fnv(&page[HEADER_BYTES..]));
        page.resize(self.page_bytes as usize, 0);
        page
    }
}

fn fnv(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// What the key of an element leads to.
pub enum Payload<'a> {
    Child(u64),
    Value(&'a [u8]),
    Bucket(&'a [u8]),
}

impl<'a> Payload<'a> {
    const fn bytes(&self) -> &'a [u8] {
        match *self {
            Self::Child(_) => &[],
            Self::Value(bytes) | Self::Bucket(bytes) => bytes,
        }
    }
}

pub struct Element<'a> {
    pub key: &'a [u8],
    pub payload: Payload<'a>,
}

/// The elements of a node, each with the offset of its value. They do not overlap.
pub fn decode_node(node: &[u8]) -> Result<Vec<(Element<'_>, u64)>, Error> {
    let Header { kind, count, .. } = Header::decode(node)?;
    require(kind == LEAF || (kind == BRANCH && count > 0), "a tree has an invalid page")?;
    let mut end = HEADER_BYTES + count * ELEMENT_BYTES;
    let decode = |index| {
        let position = HEADER_BYTES + index * ELEMENT_BYTES;
        let mut fields = part(node, position, ELEMENT_BYTES)?;
        let is_bucket = kind == LEAF && fields.get_u32_le() & 1 == 1;
        let start = position.saturating_add(fields.get_u32_le() as usize);
        require(start >= end, "records overlap")?;
        let key = part(node, start, fields.get_u32_le() as usize)?;
        let offset = start + key.len();
        let payload = if kind == BRANCH {
            Payload::Child(fields.get_u64_le())
        } else {
            let value = part(node, offset, fields.get_u32_le() as usize)?;
            if is_bucket { Payload::Bucket(value) } else { Payload::Value(value) }
        };
        end = offset + payload.bytes().len();
        Ok((Element { key, payload }, offset as u64))
    };
    (0..count).map(decode).collect()
}

pub fn node_bytes(elements: &[Element]) -> usize {
    let size = |it: &Element| ELEMENT_BYTES + it.key.len() + it.payload.bytes().len();
    HEADER_BYTES + elements.iter().map(size).sum::<usize>()
}

/// Appends a node without padding. Either all elements are children, or none.
pub fn encode_node(id: u64, pages: u64, elements: &[Element], out: &mut Vec<u8>) {
    let is_branch = matches!(elements.first(), Some(Element { payload: Payload::Child(_), .. }));
    let kind = if is_branch { BRANCH } else { LEAF };
    Header { id, kind, count: elements.len(), pages }.encode(out);
    let mut distance = elements.len() * ELEMENT_BYTES;
    for Element { key, payload } in elements {
        if !is_branch {
            out.put_u32_le(matches!(payload, Payload::Bucket(_)).into());
        }
        out.put_u32_le(distance as u32);
        out.put_u32_le(key.len() as u32);
        match payload {
            Payload::Child(child) => out.put_u64_le(*child),
            _ => out.put_u32_le(payload.bytes().len() as u32),
        }
        distance = distance - ELEMENT_BYTES + key.len() + payload.bytes().len();
    }
    for Element { key, payload } in elements {
        out.put_slice(key);
        out.put_slice(payload.bytes());
    }
}

/// The page of a bucket's root; `None` if its leaf is inline.
pub fn decode_bucket(value: &[u8]) -> Result<Option<u64>, Error> {
    Ok(Some(part(value, 0, BUCKET_BYTES)?.get_u64_le()).filter(|root| *root != 0))
}

pub fn encode_bucket(root: u64) -> Vec<u8> {
    [root.to_le_bytes(), [0; 8]].concat()
}

pub fn encode_inline_bucket(elements: &[Element]) -> Vec<u8> {
    let mut value = encode_bucket(0);
    encode_node(0, 1, elements, &mut value);
    value
}

fn part(bytes: &[u8], start: usize, length: usize) -> Result<&[u8], Error> {
    let part = bytes.get(start..).and_then(|rest| rest.get(..length));
    part.ok_or(Error::Damaged("a record lies outside its page"))
}
