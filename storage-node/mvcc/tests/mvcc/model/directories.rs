//! Scans with a delimiter: what they cost, and which directories they list.

use super::replica::TestReplica;
use rangedb_engine::EngineKind;
use rangedb_mvcc::{DEAD_RUN_KEYS_MIN, ReadContext, ScanOptions, delete, delete_range, put, scan};
use rangedb_types::delimiter::Delimiter;
use rangedb_types::{RequestId, Span};

const ID: RequestId = RequestId(1);

fn file(directory: u32, number: u32) -> Vec<u8> {
    format!("fs/{directory}/{number:06}").into_bytes()
}

fn fill(replica: &mut TestReplica, directory: u32, files: u32, ttl_ms: u64) {
    replica.apply(|now| {
        (0..files).flat_map(|number| put(&file(directory, number), b"v", ttl_ms, now, ID)).collect()
    });
}

/// The keys of the only page, in ascending order.
fn list(replica: &TestReplica, reverse: bool) -> Vec<String> {
    let (view, read) = (replica.view(), ReadContext::at(replica.now()));
    let options =
        ScanOptions { reverse, delimiter: Delimiter::new(b"/", 3), ..ScanOptions::default() };
    let page = scan(&*view.snapshot, &view.tombstones, &Span::of_prefix(b"fs/"), read, &options);
    let page = page.expect("readable");
    assert_eq!(page.resume, None);
    let keys = page.entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned());
    if reverse { keys.rev().collect() } else { keys.collect() }
}

#[test]
fn listing_ten_directories_costs_the_same_however_many_keys_they_hold() {
    let moves = |files| {
        let mut replica = TestReplica::new(EngineKind::RocksDb, DEAD_RUN_KEYS_MIN);
        (0..10).for_each(|directory| fill(&mut replica, directory, files, 0));
        let expected: Vec<String> = (0..10).map(|directory| format!("fs/{directory}/")).collect();
        [false, true].map(|reverse| {
            let before = replica.engine.stats().iterator_moves;
            assert_eq!(list(&replica, reverse), expected);
            replica.engine.stats().iterator_moves - before
        })
    };
    let many = if std::env::var_os("RANGEDB_TEST_ROUNDS").is_some() { 100_000 } else { 5_000 };
    let of_few = moves(10);
    assert!(of_few.iter().all(|count| (10..100).contains(count)), "{of_few:?}");
    assert_eq!(moves(many), of_few);
}

#[test]
fn a_directory_is_listed_as_long_as_one_of_its_keys_is_alive() {
    let mut replica = TestReplica::new(EngineKind::RocksDb, DEAD_RUN_KEYS_MIN);
    fill(&mut replica, 0, 3, 1);
    (1..5).for_each(|directory| fill(&mut replica, directory, 3, 0));
    let deleted = [(1, 0), (1, 1), (1, 2), (2, 0), (2, 2)];
    replica.apply(|now| {
        deleted.iter().flat_map(|(at, number)| delete(&file(*at, *number), now, ID)).collect()
    });
    replica.apply(|now| delete_range(&Span::of_prefix(b"fs/3/"), now, ID));
    for reverse in [false, true] {
        assert_eq!(list(&replica, reverse), ["fs/2/", "fs/4/"]);
    }
}
