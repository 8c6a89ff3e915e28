//! Crashes, damage and space. What all engines have in common is tested in the crate's folder `tests`.

use super::FILE;
use crate::{
    Durability, Engine, EngineError, EngineKind, EngineSettings, Family, Result, WriteBatch, open,
};
use rangedb_encryption::Keyring;
use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const KINDS: [EngineKind; 2] = [EngineKind::BTree, EngineKind::Memory];

fn open_as(kind: EngineKind, path: &Path) -> Result<Arc<dyn Engine>> {
    open(kind, path, &EngineSettings::default())
}

fn key(number: u32) -> Vec<u8> {
    format!("k{number:08}v0000000").into_bytes()
}

/// Every 50th value is longer than a page.
fn value(number: u32) -> Vec<u8> {
    let repeats = if number.is_multiple_of(50) { 500 } else { 10 };
    format!("value {number:08} ").repeat(repeats).into_bytes()
}

fn put(engine: &dyn Engine, numbers: Range<u32>, durability: Durability) -> Result<()> {
    let mut batch = WriteBatch::new();
    for number in numbers {
        batch.put(Family::Write, &key(number), &value(number));
    }
    engine.write(&batch, durability)
}

fn delete(engine: &dyn Engine, numbers: Range<u32>) {
    let mut batch = WriteBatch::new();
    batch.delete_span(Family::Write, &key(numbers.start), &key(numbers.end));
    engine.write(&batch, Durability::Buffered).unwrap();
}

fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(path).unwrap().map(|file| file.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Opens a new folder whose file has this content.
fn open_copy(
    kind: EngineKind,
    settings: &EngineSettings,
    bytes: &[u8],
) -> (Result<Arc<dyn Engine>>, tempfile::TempDir) {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join(FILE), bytes).unwrap();
    (open(kind, folder.path(), settings), folder)
}

/// Reads in every way. Each answer must be that for the keys `0..count`, or damage. Returns the number of errors.
fn count_damaged_reads(engine: &dyn Engine, count: u32) -> usize {
    let snapshot = engine.snapshot();
    let gets = (0..=count).map(|number| -> Result<()> {
        let expected = (number < count).then(|| value(number));
        assert_eq!(snapshot.get(Family::Write, &key(number))?.as_deref(), expected.as_deref());
        let first = snapshot.first_version(Family::Write, &key(number))?;
        assert_eq!(first.map(|entry| entry.value.to_vec()), expected);
        Ok(())
    });
    let scans = [false, true].map(|is_reverse| -> Result<()> {
        let mut iter = snapshot.iterator(Family::Write, &[], &[])?;
        let mut moved = if is_reverse { iter.seek_to_last() } else { iter.seek_to_first() };
        for step in 0..count {
            assert_eq!(iter.valid(), moved.is_ok(), "only an error ends the scan early");
            moved?;
            let number = if is_reverse { count - 1 - step } else { step };
            assert!(iter.key() == key(number) && iter.value() == value(number));
            moved = if is_reverse { iter.prev() } else { iter.next() };
        }
        assert!(!moved?);
        Ok(())
    });
    let errors = gets.chain(scans).filter_map(Result::err);
    errors.inspect(|error| assert!(error.is_corruption(), "{error}")).count()
}

#[test]
fn a_flipped_bit_anywhere_gives_no_wrong_answer_and_no_panic() {
    const KEYS: u32 = 100;
    for (kind, keyring) in
        [(EngineKind::BTree, None), (EngineKind::Memory, Some(Keyring::random()))]
    {
        let settings = EngineSettings { keyring, ..EngineSettings::default() };
        let folder = tempfile::tempdir().unwrap();
        let engine = open(kind, folder.path(), &settings).unwrap();
        // The commit before the last one has other data.
        put(&*engine, 0..KEYS / 2, Durability::Synced).unwrap();
        put(&*engine, KEYS / 2..KEYS, Durability::Synced).unwrap();
        let mut bytes = fs::read(folder.path().join(FILE)).unwrap();
        // The flags of the header, and a place in every page that was written.
        let written = (0..bytes.len())
            .step_by(4001)
            .filter(|at| bytes[at.saturating_sub(4096)..*at].iter().any(|byte| *byte != 0));
        let places: Vec<_> = written.chain([9, 10]).collect();
        let (mut refused, mut isolated) = (0, 0);
        for at in places {
            bytes[at] ^= 1 << (at % 3);
            match open_copy(kind, &settings, &bytes) {
                (Err(error), _) => {
                    assert!(error.is_corruption() && error.to_string().lines().count() == 1);
                    refused += 1;
                }
                (Ok(engine), _folder) => {
                    let errors = count_damaged_reads(&*engine, KEYS);
                    assert!(errors == 0 || engine.damage().unrepairable.is_some(), "byte {at}");
                    isolated += usize::from((1..KEYS as usize).contains(&errors));
                    match put(&*engine, 0..KEYS + 1, Durability::Synced) {
                        Ok(()) => assert_eq!(count_damaged_reads(&*engine, KEYS + 1), 0),
                        Err(error) => assert!(error.is_corruption(), "byte {at}: {error}"),
                    }
                }
            }
            bytes[at] ^= 1 << (at % 3);
        }
        assert!(refused > 0 && isolated > 0, "{kind}: {refused} refused, {isolated} isolated");
    }
}

#[test]
fn a_damaged_page_leaves_the_rest_usable_and_is_remembered() {
    for kind in KINDS {
        let folder = tempfile::tempdir().unwrap();
        put(&*open_as(kind, folder.path()).unwrap(), 0..1_000, Durability::Buffered).unwrap();
        let mut bytes = fs::read(folder.path().join(FILE)).unwrap();
        let at = bytes.windows(14).position(|it| it == b"value 00000007").unwrap();
        bytes[at] ^= 4;
        let (engine, copy) = open_copy(kind, &EngineSettings::default(), &bytes);
        let engine = engine.unwrap();
        assert!(engine.get(Family::Write, &key(7)).unwrap_err().is_corruption());
        let snapshot = engine.snapshot();
        let sought = snapshot.iterator(Family::Write, &[], &[]).and_then(|mut it| it.seek(&key(7)));
        assert!(sought.unwrap_err().is_corruption());
        drop(snapshot);
        put(&*engine, 1_000..1_001, Durability::Synced).unwrap();
        assert_eq!(engine.get(Family::Write, &key(1_000)).unwrap().unwrap(), value(1_000));
        let damage = engine.damage();
        assert!(damage.errors >= 2 && damage.last_error.ends_with("has a wrong checksum"));
        drop(engine);
        let again = open_as(kind, copy.path()).unwrap().damage();
        assert_eq!(again.unrepairable, Some(damage.last_error));
    }
}

/// A power failure during a durable commit leaves any part of its sectors, and a header that is not switched yet.
#[test]
fn a_power_failure_leaves_the_last_synced_write() {
    const HEADERS_BYTES: usize = 8192;
    for kind in KINDS {
        let (folder, settings) = (tempfile::tempdir().unwrap(), EngineSettings::default());
        let engine = open_as(kind, folder.path()).unwrap();
        put(&*engine, 0..150, Durability::Buffered).unwrap();
        put(&*engine, 150..200, Durability::Synced).unwrap();
        let before = fs::read(folder.path().join(FILE)).unwrap();
        delete(&*engine, 0..100);
        put(&*engine, 0..300, Durability::Buffered).unwrap();
        engine.sync_wal().unwrap();
        let after = fs::read(folder.path().join(FILE)).unwrap();
        let check = |bytes: &[u8], count| {
            let (engine, _folder) = open_copy(kind, &settings, bytes);
            let engine = engine.unwrap();
            assert_eq!(count_damaged_reads(&*engine, count), 0);
            put(&*engine, count..count + 1, Durability::Synced).unwrap();
        };
        check(&after, 300);
        for every in [1, 2, 3, 7] {
            let mut torn = before.clone();
            let sectors =
                torn[HEADERS_BYTES..].chunks_mut(512).zip(after[HEADERS_BYTES..].chunks(512));
            for (old, new) in sectors.step_by(every) {
                let length = old.len().min(new.len());
                old[..length].copy_from_slice(&new[..length]);
            }
            check(&torn, 200);
        }
    }
}

#[test]
fn ten_rounds_of_filling_and_deleting_leave_the_file_bounded() {
    const KEYS: u32 = 10_000;
    for kind in KINDS {
        let folder = tempfile::tempdir().unwrap();
        let (mut engine, mut first_bytes) = (open_as(kind, folder.path()).unwrap(), None);
        for round in 0..10 {
            let numbers = round * KEYS..(round + 1) * KEYS;
            for first in numbers.clone().step_by(100) {
                put(&*engine, first..first + 100, Durability::Buffered).unwrap();
            }
            engine.sync_wal().unwrap();
            let full = engine.disk_usage();
            let first_bytes = *first_bytes.get_or_insert(full.file_bytes);
            assert!(full.file_bytes <= first_bytes * 3 / 2, "round {round}: {full:?}");
            assert!(full.reusable_bytes < full.file_bytes / 3, "round {round}: {full:?}");
            delete(&*engine, numbers.clone());
            if round == 5 {
                drop(engine);
                engine = open_as(kind, folder.path()).unwrap();
            }
            engine.flush().unwrap();
            let empty = engine.disk_usage();
            assert_eq!(empty.reusable_bytes, empty.file_bytes, "round {round}");
            assert_eq!(engine.approximate_size(b"k", b"l"), 0);
            assert_eq!(empty.memory.is_some(), kind == EngineKind::Memory);
            if let Some((full, empty)) = full.memory.zip(empty.memory) {
                assert!(empty.used_bytes < full.used_bytes / 10, "{full:?}, {empty:?}");
            }
        }
    }
}

#[test]
fn the_moves_of_an_iterator_are_counted_when_it_ends() {
    for kind in KINDS {
        let folder = tempfile::tempdir().unwrap();
        let engine = open_as(kind, folder.path()).unwrap();
        put(&*engine, 0..100, Durability::Buffered).unwrap();
        let (before, snapshot) = (engine.stats().iterator_moves, engine.snapshot());
        let mut entries = snapshot.iterator(Family::Write, &[], &[]).unwrap();
        assert!(entries.seek_to_first().unwrap() && entries.next().unwrap());
        drop(entries);
        assert_eq!(engine.stats().iterator_moves - before, 2, "{kind}");
    }
}

#[test]
fn the_size_of_a_span_is_estimated_from_samples_and_exact_if_it_is_small() {
    let folder = tempfile::tempdir().unwrap();
    let engine = open_as(EngineKind::BTree, folder.path()).unwrap();
    put(&*engine, 0..40_000, Durability::Buffered).unwrap();
    let exact = |numbers: Range<u32>| {
        numbers.map(|it| (key(it).len() + value(it).len()) as u64).sum::<u64>()
    };
    assert_eq!(engine.approximate_size(&key(10), &key(30)), exact(10..30));
    let pages_read = engine.stats().block_cache_hits;
    let part = engine.approximate_size(&key(5_000), b"l") as f64 / exact(5_000..40_000) as f64;
    assert!((0.75..1.25).contains(&part), "{part}");
    assert!(engine.stats().block_cache_hits < pages_read + 100, "the span is not read");

    let mut batch = WriteBatch::new();
    (0..100).for_each(|number| batch.put(Family::Lock, &key(number), b"small"));
    engine.write(&batch, Durability::Buffered).unwrap();
    let moves = engine.stats().iterator_moves;
    assert!(engine.approximate_size(&key(0), b"l") > exact(0..20_000));
    assert_eq!(engine.stats().iterator_moves, moves, "a small family in a large span is not read");
}

#[test]
fn a_memory_engine_reads_its_file_only_at_the_start() {
    let folder = tempfile::tempdir().unwrap();
    for (kind, reads_file) in [(EngineKind::Memory, false), (EngineKind::BTree, true)] {
        put(&*open_as(kind, folder.path()).unwrap(), 0..2_000, Durability::Buffered).unwrap();
        let engine = open_as(kind, folder.path()).unwrap();
        put(&*engine, 2_000..3_000, Durability::Synced).unwrap();
        put(&*engine, 3_000..4_000, Durability::Buffered).unwrap();
        let before = engine.stats().block_cache_misses;
        assert_eq!(count_damaged_reads(&*engine, 4_000), 0);
        assert_eq!(engine.stats().block_cache_misses > before, reads_file, "{kind}");
    }
}

#[test]
fn an_iterator_changes_its_direction_and_skips_many_versions() {
    for kind in EngineKind::ALL.into_iter().filter(|kind| kind.is_available()) {
        let folder = tempfile::tempdir().unwrap();
        let (engine, mut batch) = (open_as(kind, folder.path()).unwrap(), WriteBatch::new());
        let key = |prefix: u8, version: u64| [&[prefix][..], &version.to_be_bytes()].concat();
        for (prefix, versions) in [(1, 3), (2, 1_000), (3, 1)] {
            for version in (1..versions).chain([u64::MAX]) {
                batch.put(Family::Write, &key(prefix, version), &[]);
            }
        }
        engine.write(&batch, Durability::Buffered).unwrap();
        let snapshot = engine.snapshot();
        let mut iter = snapshot.iterator(Family::Write, &[], &[]).unwrap();
        assert!(iter.seek_to_first().unwrap() && iter.next_prefix().unwrap());
        assert_eq!(iter.key(), key(2, 1));
        assert!(iter.prev().unwrap() && iter.key() == key(1, u64::MAX));
        assert!(iter.next().unwrap() && iter.key() == key(2, 1));
        assert!(iter.next_prefix().unwrap() && iter.key() == key(3, u64::MAX));
        assert!(!iter.next_prefix().unwrap() && iter.next().is_err());
    }
}

#[test]
fn a_folder_in_use_or_of_another_engine_is_refused_and_not_changed() {
    let pairs =
        [(EngineKind::BTree, EngineKind::RocksDb), (EngineKind::RocksDb, EngineKind::Memory)];
    for (first, other) in pairs.into_iter().filter(|(first, _)| first.is_available()) {
        let folder = tempfile::tempdir().unwrap();
        let engine = open_as(first, folder.path()).unwrap();
        assert!(matches!(open_as(first, folder.path()), Err(EngineError::Locked { .. })));
        drop(engine);
        let before = files(folder.path());
        assert!(matches!(open_as(other, folder.path()), Err(EngineError::OtherEngine { .. })));
        assert!(files(folder.path()) == before);
    }
}
