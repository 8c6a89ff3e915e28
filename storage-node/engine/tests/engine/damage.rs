//! Crashes, damaged and missing files, and concurrent use of one folder.

use crate::{count_entries, delete_span};
use rangedb_engine::{
    Durability, Engine, EngineError, EngineKind, EngineSettings, Family, Result, WriteBatch, open,
    remove_damaged_files,
};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

fn try_open(path: &Path) -> Result<Arc<dyn Engine>> {
    open(EngineKind::RocksDb, path, &EngineSettings::default())
}

fn refused(path: &Path) -> EngineError {
    let error = try_open(path).err().expect("the engine must not open");
    assert_eq!(error.to_string().lines().count(), 1, "one line: {error}");
    error
}

fn put(engine: &dyn Engine, key: &str, value: &[u8], durability: Durability) {
    let mut batch = WriteBatch::new();
    batch.put(Family::Lock, key.as_bytes(), value);
    engine.write(&batch, durability).expect("write");
}

/// The newest non-empty file with this extension.
fn newest(path: &Path, extension: &str) -> PathBuf {
    fs::read_dir(path)
        .expect("the folder")
        .map(|entry| entry.expect("an entry").path())
        .filter(|file| file.extension().is_some_and(|e| e == extension))
        .filter(|file| fs::metadata(file).expect("metadata").len() > 0)
        .max()
        .expect("there is such a file")
}

fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).expect("read");
    bytes[at] ^= 0x40;
    fs::write(file, bytes).expect("write");
}

/// Copies the folder of a running engine: the state after a crash of the process.
fn crash(from: &Path, to: &Path) {
    fs::create_dir(to).expect("a folder");
    for entry in fs::read_dir(from).expect("the folder") {
        let file = entry.expect("an entry").path();
        fs::copy(&file, to.join(file.file_name().expect("a name"))).expect("copy");
    }
}

#[test]
fn a_torn_log_tail_loses_only_the_torn_write() {
    let dir = tempfile::tempdir().expect("a folder");
    let (path, left) = (dir.path().join("engine"), dir.path().join("left"));
    let engine = try_open(&path).expect("open");
    for n in 0..10 {
        put(&*engine, &format!("k{n}"), &[7; 500], Durability::Buffered);
    }
    crash(&path, &left);
    let log = newest(&left, "log");
    let bytes = fs::read(&log).expect("read");
    fs::write(&log, &bytes[..bytes.len() - 100]).expect("write");

    let engine = try_open(&left).expect("a torn tail is not damage");
    for n in 0..9 {
        let value = engine.get(Family::Lock, format!("k{n}").as_bytes()).expect("get");
        assert!(value.is_some(), "k{n} was written before the tear");
    }
    assert_eq!(engine.get(Family::Lock, b"k9").expect("get"), None);
}

/// A folder with two logs.
struct TwoLogs {
    left: PathBuf,
    older: PathBuf,
    /// The log's length after each of its writes.
    ends: Vec<u64>,
    writes: u64,
}

/// Every write of [`two_logs`] puts its number into three families, like a range's applied index with the applied data.
const COUNTED: [Family; 3] = [Family::Lock, Family::Data, Family::Meta];

fn numbered(family: Family, number: u64) -> Vec<u8> {
    match family {
        Family::Meta => b"applied".to_vec(),
        _ => format!("number-{number:04}").into_bytes(),
    }
}

fn logs(path: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(path).expect("the folder").map(|file| file.expect("a file").path());
    let mut logs: Vec<_> =
        files.filter(|file| file.extension().is_some_and(|it| it == "log")).collect();
    logs.sort();
    logs
}

/// The state after a power failure shortly after the engine has switched to a new log file: nothing was synced, and no
/// flush has finished.
fn two_logs(dir: &Path) -> TwoLogs {
    let (path, left) = (dir.join("engine"), dir.join("left"));
    let settings = EngineSettings { write_buffer_bytes: 1 << 20, ..EngineSettings::default() };
    let engine = open(EngineKind::RocksDb, &path, &settings).expect("open");
    while logs(&path).len() > 1 {
        // A background thread removes the log file that was used for the creation of the engine.
        std::thread::yield_now();
    }
    crash(&path, &left);
    let older = logs(&path).pop().expect("a log");
    let (mut ends, mut writes, mut after) = (Vec::new(), 0_u64, 0);
    while after < 3 {
        writes += 1;
        let mut batch = WriteBatch::new();
        for family in COUNTED {
            let value = match family {
                Family::Data => vec![writes as u8; 100 << 10],
                _ => writes.to_be_bytes().to_vec(),
            };
            batch.put(family, &numbered(family, writes), &value);
        }
        engine.write(&batch, Durability::Buffered).expect("write");
        if logs(&path).last() == Some(&older) {
            ends.push(fs::metadata(&older).expect("the log").len());
        } else {
            after += 1;
        }
    }
    for log in logs(&path) {
        fs::copy(&log, left.join(log.file_name().expect("a name"))).expect("copy");
    }
    let older = left.join(older.file_name().expect("a name"));
    assert_eq!(logs(&left).len(), 2, "the other families still need the older one");
    TwoLogs { left, older, ends, writes }
}

/// Returns the number of the last recovered write, after checking that exactly the writes up to it were recovered.
fn last_recovered_write(engine: &dyn Engine, writes: u64) -> u64 {
    let applied = engine.get(Family::Meta, b"applied").expect("get");
    let last =
        applied.map_or(0, |number| u64::from_be_bytes(number[..].try_into().expect("8 bytes")));
    for number in 1..=writes {
        for family in [Family::Lock, Family::Data] {
            let found = engine.get(family, &numbered(family, number)).expect("get").is_some();
            assert_eq!(found, number <= last, "write {number} in {family}, {last} is applied");
        }
    }
    last
}

/// Regression test: the newer log file was recovered after the gap, so the applied index was present and some of
/// the applied data was not.
#[test]
fn a_power_failure_that_tears_an_older_log_leaves_no_gap() {
    for whole_writes_lost in [0, 1, 3] {
        for torn_bytes in [0, 70] {
            let dir = tempfile::tempdir().expect("a folder");
            let TwoLogs { left, older, ends, writes } = two_logs(dir.path());
            let kept = ends.len() - whole_writes_lost;
            let log = fs::OpenOptions::new().write(true).open(&older).expect("the log");
            log.set_len(ends[kept - 1] - torn_bytes).expect("cut");
            let expected = match (whole_writes_lost, torn_bytes) {
                (0, 0) => writes,
                (_, 0) => kept as u64,
                _ => kept as u64 - 1,
            };
            let engine = try_open(&left).expect("a power failure is not damage");
            assert_eq!(last_recovered_write(&*engine, writes), expected);
            // The engine accepts writes again, and keeps them over another restart.
            put(&*engine, "later", b"v", Durability::Synced);
            drop(engine);
            let engine = try_open(&left).expect("opens again");
            assert_eq!(last_recovered_write(&*engine, writes), expected);
            assert!(engine.get(Family::Lock, b"later").expect("get").is_some());
        }
    }
}

/// Bulk loads take sequence numbers that are in no log, and a flush removes writes from the logs.
#[test]
fn every_kind_of_synced_write_is_recovered() {
    let dir = tempfile::tempdir().expect("a folder");
    let (path, staging) = (dir.path().join("engine"), dir.path().join("staging"));
    fs::create_dir(&staging).expect("a folder");
    let load = |engine: &dyn Engine| {
        let mut loader = engine.bulk_loader(&staging).expect("loader");
        loader.add(Family::Lock, b"k", b"w").expect("add");
        loader.ingest().expect("ingest");
    };
    let delete = |engine: &dyn Engine| {
        let mut batch = WriteBatch::new();
        batch.delete(Family::Data, b"was-never-there");
        batch.delete_span(Family::Meta, b"a", b"b");
        engine.write(&batch, Durability::Synced).expect("write");
    };
    type Step<'a> = &'a dyn Fn(&dyn Engine);
    let steps: [Step<'_>; 5] = [
        &|engine| put(engine, "k", b"v", Durability::Buffered),
        &load,
        &|engine| delete_span(engine, Family::Lock, b"a", b"z"),
        &delete,
        &|_| {},
    ];
    for flushes in [false, true] {
        for (number, step) in steps.iter().enumerate() {
            let engine = try_open(&path).unwrap_or_else(|error| panic!("before {number}: {error}"));
            step(&*engine);
            if flushes {
                engine.flush().expect("flush");
            }
            engine.sync_wal().expect("sync");
        }
    }
    try_open(&path).expect("nothing is lost");
}

#[test]
fn damage_in_the_middle_of_the_log_is_refused() {
    let dir = tempfile::tempdir().expect("a folder");
    let (path, left) = (dir.path().join("engine"), dir.path().join("left"));
    let engine = try_open(&path).expect("open");
    for n in 0..10 {
        put(&*engine, &format!("k{n}"), &[7; 500], Durability::Synced);
    }
    crash(&path, &left);
    let log = newest(&left, "log");
    let length = fs::metadata(&log).expect("metadata").len() as usize;
    flip(&log, length / 2);
    assert!(refused(&left).is_corruption());
    assert!(refused(&left).is_corruption(), "also when it is opened again");
}

#[test]
fn a_damaged_file_is_an_error_and_not_an_absence() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("engine");
    let engine = try_open(&path).expect("open");
    for n in 0..2_000 {
        let noise: Vec<u8> = (0..64u32).map(|i| (i * 7919 + n * 104_729) as u8).collect();
        put(&*engine, &format!("k{n:04}"), &noise, Durability::Buffered);
    }
    engine.flush().expect("flush");
    engine.close().expect("close");
    drop(engine);
    flip(&newest(&path, "sst"), 20_000);

    // The damage may be detected when the engine is opened, or only when the block is read.
    let engine = match try_open(&path) {
        Ok(engine) => engine,
        Err(error) => return assert!(error.is_corruption(), "{error}"),
    };
    let snapshot = engine.snapshot();
    let mut errors = 0;
    for n in 0..2_000 {
        match snapshot.get(Family::Lock, format!("k{n:04}").as_bytes()) {
            Ok(value) => assert!(value.is_some(), "k{n:04} is silently gone"),
            Err(error) => {
                assert!(error.is_corruption(), "{error}");
                errors += 1;
            }
        }
    }
    assert!(errors > 0, "the flipped bit is in some block");

    let mut iter = snapshot.iterator(Family::Lock, b"", b"").expect("iterator");
    let mut moved = iter.seek_to_first();
    let mut visited = 0;
    while let Ok(true) = moved {
        visited += 1;
        moved = iter.next();
    }
    assert!(visited < 2_000 && moved.is_err(), "the iterator must not end without an error");
    assert!(!iter.valid());
    assert!(count_entries(&*engine).expect_err("a full read finds it").is_corruption());
}

/// Writes a table file of level 0 with keys from `a` to `z`, and one key of its own.
fn write_table(engine: &dyn Engine, family: Family, name: &str) -> Result<()> {
    let mut batch = WriteBatch::new();
    for key in ["a", name, "z"] {
        batch.put(family, format!("{key}-version-").as_bytes(), name.as_bytes());
    }
    engine.write(&batch, Durability::Synced)?;
    engine.flush()
}

#[test]
fn a_damaged_table_file_is_kept_from_compactions_and_removed_alone() {
    for family in Family::ALL {
        let dir = tempfile::tempdir().expect("a folder");
        let engine = try_open(dir.path()).expect("open");
        write_table(&*engine, family, "older").expect("written");
        write_table(&*engine, family, "damaged").expect("written");
        drop(engine);
        let table = newest(dir.path(), "sst");
        flip(&table, 10);

        let engine = try_open(dir.path()).expect("open");
        // A compaction finds the damage where the family is compacted by this call, a read otherwise.
        let found = engine.compact(b"a", b"zz").and_then(|()| count_entries(&*engine));
        assert!(found.expect_err("damaged").is_corruption());
        let damage = engine.damage();
        assert!(damage.has_new_file && damage.errors == 1, "{damage:?}");
        let [file] = &damage.files[..] else { panic!("{damage:?}") };
        assert_eq!((dir.path().join(file.name()), file.family), (table.clone(), family));
        assert_eq!((&*file.start, &*file.end), (&b"a-version-"[..], &b"z-version-\0"[..]));
        drop(engine);

        let engine = try_open(dir.path()).expect("open");
        assert_eq!(engine.damage().files, damage.files);
        for _ in 0..6 {
            write_table(&*engine, family, "newer").expect("no compaction stops the writes");
            engine.compact(b"a", b"zz").expect("the family is left out");
        }
        drop(engine);
        for _ in 0..2 {
            let settings = EngineSettings::default();
            remove_damaged_files(EngineKind::RocksDb, dir.path(), &settings, &[file.number])
                .expect("removed");
        }
        let engine = try_open(dir.path()).expect("open");
        engine.compact(b"a", b"zz").expect("compacted");
        assert_eq!(count_entries(&*engine).expect("intact"), 4, "a, newer, older, z");
        assert!(engine.damage().files.is_empty() && !table.exists());
    }
}

#[test]
fn two_engines_cannot_share_a_folder() {
    let dir = tempfile::tempdir().expect("a folder");
    let engine = try_open(dir.path()).expect("open");
    assert_eq!(refused(dir.path()), EngineError::Locked { path: dir.path().to_owned() });
    drop(engine);
    try_open(dir.path()).expect("the first one is closed");
}

#[test]
fn a_missing_current_file_is_damage_and_not_an_empty_engine() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("engine");
    let engine = try_open(&path).expect("open");
    put(&*engine, "k", b"v", Durability::Synced);
    engine.flush().expect("flush");
    drop(engine);
    fs::remove_file(path.join("CURRENT")).expect("remove");
    assert!(refused(&path).is_corruption());
}

#[test]
fn a_missing_table_file_is_damage() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("engine");
    let engine = try_open(&path).expect("open");
    put(&*engine, "k", b"v", Durability::Synced);
    engine.flush().expect("flush");
    drop(engine);
    fs::remove_file(newest(&path, "sst")).expect("remove");
    assert!(refused(&path).is_corruption());
}

#[test]
fn missing_and_unknown_families_are_refused() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("engine");
    drop(try_open(&path).expect("open"));
    let names = ["default", "data", "lock", "write", "range_tombstone", "meta", "expiry"];
    let mut raw = rocksdb::DB::open_cf(&rocksdb::Options::default(), &path, names).expect("open");
    raw.drop_cf("lock").expect("drop");
    drop(raw);
    let missing = EngineError::MissingFamily { path: path.clone(), family: Family::Lock };
    assert_eq!(refused(&path), missing);

    let newer = dir.path().join("newer");
    drop(try_open(&newer).expect("open"));
    let mut raw = rocksdb::DB::open_cf(&rocksdb::Options::default(), &newer, names).expect("open");
    raw.create_cf("history", &rocksdb::Options::default()).expect("create");
    drop(raw);
    assert!(matches!(refused(&newer), EngineError::NewerFormat { .. }));
}

#[test]
fn a_newer_format_is_refused() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("engine");
    drop(try_open(&path).expect("open"));
    let names = ["default", "data", "lock", "write", "range_tombstone", "meta", "expiry"];
    let raw = rocksdb::DB::open_cf(&rocksdb::Options::default(), &path, names).expect("open");
    raw.put(b"rangedb-engine-format", 2u32.to_be_bytes()).expect("put");
    drop(raw);
    let expected = EngineError::NewerFormat { path: path.clone(), found: 2, supported: 1 };
    assert_eq!(refused(&path), expected);
}

#[test]
fn an_interrupted_creation_is_finished() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("engine");
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    drop(rocksdb::DB::open_cf(&options, &path, ["default", "data"]).expect("open"));
    let engine = try_open(&path).expect("nothing was ever stored here");
    put(&*engine, "k", b"v", Durability::Synced);

    let path = dir.path().join("without-a-log");
    drop(rocksdb::DB::open_cf(&options, &path, ["default", "data"]).expect("open"));
    for log in logs(&path) {
        fs::remove_file(log).expect("remove");
    }
    let engine = try_open(&path).expect("the creation was interrupted before there was a log");
    put(&*engine, "k", b"v", Durability::Synced);
    drop(engine);
    for log in logs(&path) {
        fs::remove_file(log).expect("remove");
    }
    assert!(refused(&path).is_corruption(), "the log existed this time");
}

#[test]
fn a_path_that_is_a_file_is_refused() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("engine");
    fs::write(&path, b"not a folder").expect("write");
    assert!(matches!(refused(&path), EngineError::Io { .. }));
}
