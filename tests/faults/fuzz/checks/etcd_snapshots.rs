//! The snapshot files of etcd. A file is refused when it is opened, or all its keys can be read, written and read again.
//!
//! An input is a database with small pages. It is also tried with correct checksums, so that changes reach the trees.

use super::Subject;
use rangedb_etcd_snapshot::{Error, HASH_BYTES, KeyValue, Lease, Snapshot, Writer};
use ring::digest::{SHA256, digest};
use std::io::Cursor;

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[
        b"key",
        b"lease",
        b"meta",
        b"finishedCompactRev",
        b"_",
        b"t",
        b"\x12\0\0\0",
        b"\xff\xff\xff\xff",
    ],
};

const PAGE_BYTES: usize = 128;

/// From an empty file to one with two levels of branches and with overwritten keys, and one with a deletion.
fn seeds() -> Vec<Vec<u8>> {
    let seed = |count: i64| {
        let key = |number: i64| KeyValue {
            key: vec![b'a' + number as u8 % 5].into(),
            create_revision: 2,
            mod_revision: 2 + number / 2,
            version: 1 + number / 5,
            value: vec![b'v'; number as usize * 55].into(),
            lease: number % 3,
        };
        let leases = (1..count).map(|id| Lease { id, ttl_seconds: 60 }).collect();
        let mut file = write(9, leases, (0..count).map(key).collect());
        file.truncate(file.len() - HASH_BYTES);
        file
    };
    // The only record of page 3 becomes the deletion of its key: the sizes in its element, and the end of its revision.
    let mut deletion = seed(1);
    let leaf = &mut deletion[3 * PAGE_BYTES..];
    (leaf[24], leaf[28]) = (18, 3);
    leaf[49..53].copy_from_slice(b"t\x0a\x01a");
    let seeds = vec![seed(0), seed(1), seed(3), seed(8), deletion];
    let counts = seeds.iter().map(|it| read(&with_checksums(it)).expect("seeds are valid").2.len());
    assert!(counts.eq([0, 1, 3, 5, 0]));
    seeds
}

fn check(input: &[u8]) {
    for file in [input, &with_checksums(input)] {
        let Some((revision, leases, keys)) = read(file) else { continue };
        assert!(keys.is_sorted_by(|a, b| a.key < b.key));
        for key in &keys {
            assert!([1, key.create_revision, key.mod_revision, revision].is_sorted());
        }
        let written = write(revision, leases.clone(), keys.clone());
        assert_eq!(read(&written), Some((revision, leases, keys)));
    }
}

fn read(file: &[u8]) -> Option<(i64, Vec<Lease>, Vec<KeyValue>)> {
    let opened = Snapshot::open(Cursor::new(file));
    assert!(!matches!(opened, Err(Error::Io(_))), "a read has passed the end of the file");
    let snapshot = opened.ok()?;
    let (revision, leases) = (snapshot.revision(), snapshot.leases().to_vec());
    Some((revision, leases, snapshot.map(|key| key.expect("the file was checked")).collect()))
}

fn write(revision: i64, leases: Vec<Lease>, mut keys: Vec<KeyValue>) -> Vec<u8> {
    keys.sort_by_key(|key| key.mod_revision);
    let mut writer =
        Writer::new(PAGE_BYTES, revision, None, leases, keys.iter().map(KeyValue::record_bytes));
    keys.iter().for_each(|key| writer.push(key));
    writer.finish()
}

fn with_checksums(database: &[u8]) -> Vec<u8> {
    let mut file = database.to_vec();
    let fnv = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    for meta in file.as_chunks_mut::<PAGE_BYTES>().0.iter_mut().take(2) {
        let checksum = meta[16..72].iter().fold(0xcbf2_9ce4_8422_2325, fnv);
        meta[72..80].copy_from_slice(&checksum.to_le_bytes());
    }
    [&file[..], digest(&SHA256, &file).as_ref()].concat()
}
