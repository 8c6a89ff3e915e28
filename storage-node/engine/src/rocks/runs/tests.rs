use super::*;
use crate::{EngineSettings, Snapshot};

const KEYS: u32 = 2_100;
const APPLIED: &[u8] = b"applied";

fn open(path: &Path) -> RocksEngine {
    RocksEngine::open(path, &EngineSettings { open_files_max: 64, ..Default::default() }).unwrap()
}

fn key(run: u8, number: u32) -> Vec<u8> {
    [&[b'k', run][..], &number.to_be_bytes(), b"-version"].concat()
}

fn count_entries(engine: &RocksEngine) -> u64 {
    let (snapshot, mut count) = (engine.snapshot(), 0);
    for family in Family::ALL {
        let mut iter = snapshot.iterator(family, &[], &[]).unwrap();
        let mut valid = iter.seek_to_first().unwrap();
        while valid {
            (count, valid) = (count + 1, iter.next().unwrap());
        }
    }
    count
}

/// Write records of 1 KiB, and the number of the run as the applied index.
fn run(run: u8) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for number in 0..KEYS {
        batch.put(Family::Write, &key(run, number), &[run; 1024]);
    }
    batch.put(Family::Meta, APPLIED, &[run]);
    batch.claim_span();
    batch
}

fn put(engine: &RocksEngine, key: &[u8], value: &[u8]) {
    let mut batch = WriteBatch::new();
    batch.put(Family::Write, key, value);
    engine.write(&batch, Durability::Buffered).unwrap();
}

/// Checks that the snapshot has the run of its applied index, and nothing of the next one.
fn applied_run(snapshot: &dyn Snapshot) -> u8 {
    let applied = snapshot.get(Family::Meta, APPLIED).unwrap().unwrap()[0];
    for number in [0, KEYS - 1] {
        let has = |run| snapshot.first_version(Family::Write, &key(run, number)).unwrap().is_some();
        assert!(has(applied) && !has(applied + 1), "at run {applied}");
    }
    applied
}

#[test]
fn write_records_bypass_the_log_only_in_an_empty_span_that_the_batch_owns() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let is_ingested = |batch: &WriteBatch| {
        let before = (engine.stats().ingested_run_bytes, engine.disk_usage().log_bytes);
        engine.write(batch, Durability::Synced).unwrap();
        let is_ingested = engine.stats().ingested_run_bytes > before.0;
        assert_eq!(engine.disk_usage().log_bytes < before.1 + 1024, is_ingested);
        is_ingested
    };
    assert!(is_ingested(&run(1)));
    assert_eq!(engine.file_count(Family::Write, LEVELS - 1..LEVELS), 1);
    assert!(!is_ingested(&run(1)), "the keys exist");
    assert!(!is_ingested(&run(2).without(&[])), "the copy does not own its span");
    let mut deleting = run(3);
    deleting.delete(Family::Write, &key(1, 7));
    assert!(!is_ingested(&deleting));
    engine.record_sync_time(2 * SYNC_TIME_MAX);
    assert!(!is_ingested(&run(4)), "the disk is slow");
    engine.record_sync_time(SYNC_TIME_MAX);
    assert!(is_ingested(&run(5)));
    assert_eq!(applied_run(&*engine.snapshot()), 5);
}

#[test]
fn a_crash_at_any_step_leaves_all_of_a_batch_or_nothing() {
    for steps in 0..4 {
        let dir = tempfile::tempdir().unwrap();
        let engine = open(dir.path());
        engine.write(&run(1), Durability::Buffered).unwrap();
        put(&engine, &key(2, KEYS), b"neighbour");
        let batch = run(2);
        let runs = engine.find_runs(&batch).unwrap();
        let files = engine.build_files(&runs, &dir.path().join(FOLDER).join("0")).unwrap();
        if steps >= 1 {
            engine.sync_undo_record(&runs).unwrap();
        }
        if steps >= 2 {
            let rest = engine.ingest(&batch, &runs, &files).unwrap();
            assert!(engine.get(Family::Write, &key(2, 0)).unwrap().is_some());
            if steps >= 3 {
                engine.write_once(&rest, Durability::Buffered).unwrap();
            }
        }
        drop((files, engine));

        let engine = open(dir.path());
        assert_eq!(applied_run(&*engine.snapshot()), if steps == 3 { 2 } else { 1 });
        engine.write(&batch, Durability::Buffered).unwrap();
        drop(engine);
        assert_eq!(count_entries(&open(dir.path())), u64::from(2 * KEYS + 2));
    }
}

#[test]
fn a_run_that_meets_a_damaged_file_is_written_to_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.write(&run(1), Durability::Buffered).unwrap();
    // RocksDB replaces an ingested file in the background.
    engine.database.db().cancel_all_background_work(true);
    let files = engine.database.db().live_files().unwrap();
    let file = files.iter().find(|it| it.column_family_name == Family::Write.name()).unwrap();
    drop(engine);
    let path = dir.path().join(file.name.trim_start_matches('/'));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[10] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let engine = open(dir.path());
    engine.write(&run(1), Durability::Buffered).unwrap();
    assert_eq!((engine.damage().files.len(), engine.stats().ingested_run_bytes), (1, 0));
}

#[test]
fn a_run_does_not_hide_the_loss_of_synced_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    put(&engine, &key(0, 0), b"synced before the run");
    engine.write(&run(1), Durability::Buffered).unwrap();
    drop(engine);
    for entry in std::fs::read_dir(dir.path()).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "log") {
            std::fs::write(path, b"").unwrap();
        }
    }
    let opened = RocksEngine::open(dir.path(), &EngineSettings::default());
    assert!(opened.is_err_and(|error| error.is_corruption()));
}

#[test]
fn snapshots_show_whole_batches_and_every_write_that_has_returned() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let ingest = |number| engine.write(&run(number), Durability::Buffered).unwrap();
    ingest(0);
    std::thread::scope(|scope| {
        let runs = Arc::new(scope.spawn(|| (1..20).for_each(ingest)));
        let (engine, same_runs) = (&engine, Arc::clone(&runs));
        scope.spawn(move || {
            for number in (0_u64..).take_while(|_| !same_runs.is_finished()) {
                put(engine, b"other-version", &number.to_be_bytes());
                let read = engine.snapshot().get(Family::Write, b"other-version").unwrap();
                assert_eq!(read.unwrap()[..], number.to_be_bytes());
            }
        });
        while !runs.is_finished() {
            let next = applied_run(&*engine.snapshot()) + 1;
            engine.cache_versions(&key(next, 0)[..6], b"l", 100).unwrap();
        }
    });
    assert_eq!(applied_run(&*engine.snapshot()), 19);
}

#[test]
fn the_files_of_runs_are_merged_when_they_cannot_all_be_open() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    for number in 0..70 {
        engine.write(&run(number), Durability::Buffered).unwrap();
        engine.small_files.wait_for_merge();
    }
    assert_eq!(engine.file_count(Family::Write, 0..LEVELS), 70 - 15);
    assert_eq!(count_entries(&engine), u64::from(70 * KEYS + 1));
}

#[test]
fn the_undo_record_has_its_documented_format() {
    let stored = undo::record(b"a", b"m\0");
    let value = b"\x01\0\0\0\x01am\0";
    assert!(stored.iter().eq([BatchOp::Put { family: Family::Meta, key: b"\xfe", value }]));
    assert!(undo::revert(b"\x02\0\0\0\x01am\0").is_err() && undo::revert(&value[..5]).is_err());
}
