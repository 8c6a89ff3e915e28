//! Files with small pages. `tests/ecosystem/etcd/test_snapshots.py` exchanges files with etcd.

use crate::page::{ELEMENT_BYTES, HEADER_BYTES, META_PAGES};
use crate::{Error, HASH_BYTES, KeyValue, Lease, Logins, Snapshot, Writer};
use ring::digest::{SHA256, digest};
use std::io::Cursor;

const PAGE_BYTES: usize = 128;

/// Three keys share a revision, and some values are larger than a leaf.
fn keys(count: i64) -> Vec<KeyValue> {
    let key = |number: i64| KeyValue {
        key: format!("{number:03}").into(),
        create_revision: 2,
        mod_revision: 2 + number / 3,
        version: 1 + number,
        value: vec![7; number as usize * 97 % 600].into(),
        lease: number % 2,
    };
    (0..count).map(key).collect()
}

fn write(keys: &[KeyValue], leases: &[Lease]) -> Vec<u8> {
    let sizes = keys.iter().map(KeyValue::record_bytes);
    let logins = (keys.len() % 2 == 1).then(Logins::default);
    let mut writer = Writer::new(PAGE_BYTES, 1 << 40, logins.as_ref(), leases.to_vec(), sizes);
    let (mut file, bytes) = (Vec::new(), writer.file_bytes());
    for key in keys {
        writer.push(key);
        file.extend(writer.take_output());
    }
    file.extend(writer.finish());
    assert_eq!(file.len() as u64, bytes);
    file
}

fn refusal(file: &[u8]) -> Error {
    Snapshot::open(Cursor::new(file)).err().expect("the file is refused")
}

#[test]
fn trees_of_every_size_come_back() {
    for count in 0..100 {
        let ids = (1..count).chain(-count..0);
        let leases: Vec<_> = ids.map(|id| Lease { id, ttl_seconds: 60 }).collect();
        let snapshot = Snapshot::open(Cursor::new(write(&keys(count), &leases))).unwrap();
        assert_eq!((snapshot.revision(), snapshot.leases()), (1 << 40, &leases[..]));
        assert_eq!(snapshot.requires_login(), count % 2 == 1);
        assert_eq!(snapshot.map(Result::unwrap).collect::<Vec<_>>(), keys(count));
    }
}

#[test]
fn every_cut_and_every_changed_byte_is_refused() {
    let file = write(&keys(4), &[]);
    for position in 0..file.len() {
        let mut changed = file.clone();
        changed[position] ^= 1;
        for error in [refusal(&file[..position]), refusal(&changed)] {
            assert!(!matches!(error, Error::Io(_)), "{position}: {error}");
        }
    }
}

#[test]
fn a_branch_that_is_its_own_child_is_refused_despite_a_correct_hash() {
    let mut file = write(&keys(5), &[]);
    let (database, hash) = file.split_last_chunk_mut::<HASH_BYTES>().unwrap();
    let mut pages = database.chunks_mut(PAGE_BYTES).zip(0_u64..).skip(META_PAGES as usize);
    let (branch, _) =
        pages.find(|(page, id)| page[..8] == id.to_le_bytes() && page[8] == 1).unwrap();
    branch.copy_within(..8, HEADER_BYTES + ELEMENT_BYTES - 8);
    hash.copy_from_slice(digest(&SHA256, database).as_ref());
    assert!(matches!(refusal(&file), Error::Damaged("a page is used twice")));
}
