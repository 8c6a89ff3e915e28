//! Closing, bulk loads and sizes: of every engine (`open_as`), and of RocksDB (`open_at`).

use crate::{count_entries, delete_span};
use rangedb_engine::{
    BatchOp, Durability, Engine, EngineError, EngineKind, EngineSettings, Family, WriteBatch, open,
};
use std::path::Path;
use std::sync::Arc;

fn open_at(path: &Path) -> Arc<dyn Engine> {
    open_as(EngineKind::RocksDb, path)
}

fn open_as(kind: EngineKind, path: &Path) -> Arc<dyn Engine> {
    open(kind, path, &EngineSettings::default()).expect("open")
}

fn put(engine: &dyn Engine, family: Family, key: &[u8], value: &[u8]) {
    let mut batch = WriteBatch::new();
    batch.put(family, key, value);
    engine.write(&batch, Durability::Buffered).expect("write");
}

#[test]
fn a_closed_engine_refuses_writes_and_still_serves_snapshots() {
    for kind in EngineKind::ALL {
        let dir = tempfile::tempdir().expect("a folder");
        let engine = open_as(kind, dir.path());
        put(&*engine, Family::Meta, b"k", b"v");
        let snapshot = engine.snapshot();
        engine.close().expect("close");
        engine.close().expect("closing is idempotent");
        let mut batch = WriteBatch::new();
        batch.put(Family::Meta, b"k", b"w");
        assert_eq!(engine.write(&batch, Durability::Buffered), Err(EngineError::Closed));
        drop(engine);
        assert_eq!(snapshot.get(Family::Meta, b"k").expect("get").as_deref(), Some(&b"v"[..]));
        drop(snapshot);
        let again = open_as(kind, dir.path());
        assert_eq!(again.get(Family::Meta, b"k").expect("get").as_deref(), Some(&b"v"[..]));
    }
}

#[test]
fn statistics_reflect_writes_flushes_and_reads() {
    let dir = tempfile::tempdir().expect("a folder");
    let engine = open_at(dir.path());
    let before = engine.stats();
    for number in 0..100_u8 {
        put(&*engine, Family::Meta, &[number; 9], &[number; 4096]);
    }
    let written = engine.stats();
    assert!(written.memtable_bytes >= before.memtable_bytes + 100 * 4096, "{written:?}");
    assert!(written.memtables >= Family::ALL.len() as u64);
    engine.flush().expect("flush");
    for _ in 0..2 {
        assert!(engine.get(Family::Meta, &[7; 9]).expect("get").is_some());
    }
    let read = engine.stats();
    assert!(read.level0_files >= 1 && read.memtable_bytes < written.memtable_bytes, "{read:?}");
    assert!(read.block_cache_hits > before.block_cache_hits, "{read:?}");
    assert!(read.block_cache_misses > before.block_cache_misses, "{read:?}");
    assert!(read.block_cache_bytes > 0 && !read.is_stalling, "{read:?}");
}

#[test]
fn a_flush_removes_older_log_files() {
    let dir = tempfile::tempdir().expect("a folder");
    let engine = open_at(dir.path());
    for number in 0..5_u8 {
        put(&*engine, Family::Write, &[number; 9], b"v");
        put(&*engine, Family::Meta, &[number], b"v");
        engine.flush().expect("flush");
    }
    // The background thread removes the log file shortly after the flush has returned. Dropping the engine waits
    // for it.
    drop(engine);
    let files = std::fs::read_dir(dir.path()).expect("the folder");
    let names = files.map(|file| file.expect("a file").file_name().into_string().expect("a name"));
    let logs: Vec<_> = names.filter(|name| name.ends_with(".log")).collect();
    assert_eq!(logs.len(), 1, "{logs:?}");
}

#[test]
fn loaded_keys_must_ascend_and_are_invisible_until_ingestion() {
    for kind in EngineKind::ALL {
        let dir = tempfile::tempdir().expect("a folder");
        let engine = open_as(kind, &dir.path().join("engine"));
        put(&*engine, Family::Lock, b"b", b"old");
        let staging = dir.path().join("staging");
        std::fs::create_dir(&staging).expect("a folder");
        let mut loader = engine.bulk_loader(&staging).expect("loader");
        loader.add(Family::Lock, b"a", b"1").expect("add");
        loader.add(Family::Meta, b"a", b"other family").expect("families are independent");
        loader.add(Family::Lock, b"b", b"new").expect("add");
        let error = loader.add(Family::Lock, b"b", b"again").expect_err("does not ascend");
        assert!(matches!(error, EngineError::Invalid { .. }));
        assert_eq!(engine.get(Family::Lock, b"a").expect("get"), None);
        let before = engine.snapshot();
        loader.ingest().expect("ingest");
        assert_eq!(engine.get(Family::Lock, b"b").expect("get").as_deref(), Some(&b"new"[..]));
        assert_eq!(before.get(Family::Lock, b"b").expect("get").as_deref(), Some(&b"old"[..]));
        assert_eq!(count_entries(&*engine).expect("readable"), 3);
    }
}

#[test]
fn a_deleted_span_does_not_include_its_end() {
    for kind in EngineKind::ALL {
        for end in [&b"m"[..], b"m\0", b"a\0"] {
            let dir = tempfile::tempdir().expect("a folder");
            let engine = open_as(kind, dir.path());
            put(&*engine, Family::Lock, b"a", b"inside");
            put(&*engine, Family::Lock, end, b"outside");
            // One file that ends with the end of the span.
            engine.flush().expect("flush");
            engine.compact(b"a", b"z").expect("compact");
            delete_span(&*engine, Family::Lock, b"a", end);
            assert_eq!(engine.get(Family::Lock, b"a").expect("get"), None);
            assert_eq!(
                engine.get(Family::Lock, end).expect("get").as_deref(),
                Some(&b"outside"[..])
            );
        }
    }
}

#[test]
fn a_deleted_span_frees_its_space_unless_a_snapshot_exists() {
    for kind in EngineKind::ALL {
        let dir = tempfile::tempdir().expect("a folder");
        let engine = open_as(kind, dir.path());
        let key = |n: u32| format!("k{n:08}v0000000").into_bytes();
        for n in 0..4_000u32 {
            let noise: Vec<u8> = (0..200u32)
                .map(|i| (i.wrapping_mul(n).wrapping_mul(2_654_435_761) >> 13) as u8)
                .collect();
            put(&*engine, Family::Write, &key(n), &noise);
        }
        engine.flush().expect("flush");
        let (all, half) =
            (engine.approximate_size(b"k", b"l"), engine.approximate_size(b"k", &key(2_000)));
        assert!(all > 100_000 && half > all / 4 && half < all * 3 / 4, "{half} of {all}");
        // The estimate of a B+tree rests on about a dozen samples here.
        let stored_min = if kind == EngineKind::RocksDb { all } else { all / 2 };
        assert!(engine.disk_usage().file_bytes >= stored_min);

        let snapshot = engine.snapshot();
        delete_span(&*engine, Family::Write, b"k", b"l");
        assert_eq!(engine.get(Family::Write, &key(7)).expect("get"), None);
        assert!(
            snapshot.get(Family::Write, &key(7)).expect("get").is_some(),
            "a snapshot does not change"
        );
        drop(snapshot);
        engine.compact(b"k", b"l").expect("compact");
        assert!(engine.approximate_size(b"k", b"l") < all / 10);
    }
}

#[test]
fn the_compression_ratio_restores_the_uncompressed_size() {
    let dir = tempfile::tempdir().expect("a folder");
    let engine = open_at(dir.path());
    assert_eq!(engine.compression_ratio().to_bits(), 1f64.to_bits(), "there are no files");
    let mut written = 0;
    for n in 0..4_000u32 {
        let key = format!("k{n:08}v0000000").into_bytes();
        let value = vec![n as u8; 500];
        put(&*engine, Family::Write, &key, &value);
        written += key.len() + value.len();
    }
    engine.flush().expect("flush");
    let stored = engine.approximate_size(b"k", b"l");
    assert!(stored < written as u64 / 3, "{stored} of {written}: it is compressed");
    let restored = stored as f64 * engine.compression_ratio() / written as f64;
    assert!((0.8..1.25).contains(&restored), "{restored} of the written size");
}

/// Without the limit, RocksDB compacts so little data all at once, and needs twice its size.
#[test]
fn limited_compactions_need_little_more_space_than_the_data() {
    const MIB: u64 = 1 << 20;
    let dir = tempfile::tempdir().expect("a folder");
    let engine = open_at(dir.path());
    engine.limit_compactions(16 * MIB).expect("a limit");
    let (mut random, mut value) = (1_u64, vec![0; 64 << 10]);
    for round in 0..32_u16 {
        for number in 0..64_u16 {
            // Random, because the engine compresses.
            for bytes in value.chunks_mut(4) {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                bytes.copy_from_slice(&random.to_be_bytes()[..4]);
            }
            let key = [&number.to_be_bytes()[..], &round.to_be_bytes(), &[0; 8]].concat();
            put(&*engine, Family::Data, &key, &value);
        }
        engine.flush().expect("flush");
        if round % 4 == 3 && round < 31 {
            engine.compact(&[], &[0xff]).expect("compact");
        }
    }
    let folder_bytes = || {
        let files = std::fs::read_dir(dir.path()).expect("the folder").flatten();
        files.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>()
    };
    let (expected, mut largest) = (engine.compaction_bytes(), 0);
    std::thread::scope(|scope| {
        let compaction = scope.spawn(|| engine.compact(&[], &[0xff]).expect("compact"));
        while !compaction.is_finished() {
            largest = largest.max(folder_bytes());
        }
    });
    assert!((16 * MIB..=40 * MIB).contains(&expected), "{expected}");
    assert!((128 * MIB..=168 * MIB).contains(&largest), "{largest}");
}

/// A batch with 3 MiB of long values in key order, each with a record in the write family.
fn long_run(fill: u8) -> (WriteBatch, Vec<Vec<u8>>) {
    let keys: Vec<_> =
        (0..48).map(|number| format!("key{number:02}-version").into_bytes()).collect();
    let mut batch = WriteBatch::new();
    for key in &keys {
        batch.put(Family::Data, key, &vec![fill; 64 << 10]);
        batch.put(Family::Write, key, &[fill]);
    }
    (batch, keys)
}

#[test]
fn a_sorted_run_of_long_values_bypasses_the_log_and_can_be_repeated() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut engine = open_at(dir.path());
    // The second batch meets the keys of the first, like one that is repeated after a crash.
    for (fill, is_logged) in [(1, false), (2, true)] {
        let (batch, keys) = long_run(fill);
        engine.write(&batch, Durability::Synced).expect("write");
        assert_eq!(engine.disk_usage().log_bytes > 1 << 20, is_logged);
        engine.close().expect("close");
        drop(engine);
        engine = open_at(dir.path());
        for key in keys {
            let get = |family| engine.get(family, &key).expect("get").expect("it was written");
            assert!(get(Family::Data) == vec![fill; 64 << 10] && get(Family::Write) == vec![fill]);
        }
    }
}

#[test]
fn a_sorted_run_keeps_its_place_among_the_changes_of_its_batch() {
    let (run, keys) = long_run(1);
    for earlier in [None, Some(b"earlier")] {
        let dir = tempfile::tempdir().expect("a folder");
        let engine = open_at(dir.path());
        let mut batch = WriteBatch::new();
        match earlier {
            Some(value) => batch.put(Family::Data, &keys[7], value),
            None => batch.delete(Family::Data, &keys[7]),
        }
        for op in run.iter() {
            let BatchOp::Put { family, key, value } = op else { unreachable!("a run has puts") };
            batch.put(family, key, value);
        }
        engine.write(&batch, Durability::Buffered).expect("write");
        let stored = engine.get(Family::Data, &keys[7]).expect("get");
        assert_eq!(stored.map(|value| value.len()), Some(64 << 10));
    }
}
