//! States that the folders in `tests/interface/released` do not have, because a kill hardly ever meets them.

use super::engine::PROGRESS_KEY;
use super::staged::{Totals, length_of};
use super::*;
use crate::conversion::Database;
use rangedb_engine::{Engine, EngineKind, EngineSettings, Family, OLD_FAMILIES, has_old_format};
use rangedb_mvcc::key::encode_key;
use rangedb_mvcc::record::LockRecord;
use rangedb_mvcc::state::{PendingInstall, RangeRecord as _};
use rangedb_types::{Epoch, RangeDescriptor, RangeId, ReplicaId, Span, Timestamp};
use rocksdb::{DB, Options};
use std::sync::Arc;

/// The example "lock: all fields" of the old release's description of its format.
const OLD_INTENT: &[u8] =
    b"\x01\x01\x07\x01\x02\x03\x04\x05\x06\x07\x08\x01\x02\x03\x04\x05\x06\x07\x09\
    \0\0\0\0\0\0\x0b\xb8\0\0\0\x01\0\0\0\x01k\0\0\0\x01v\0\0\0\x01\0\0\0\x01l";

fn old_engine(folder: &Path) -> DB {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let db = DB::open_cf(&options, folder.join(ENGINE_DIR), OLD_FAMILIES).unwrap();
    db.put("rangedb-engine-format", 1_u32.to_be_bytes()).unwrap();
    db
}

fn put(db: &DB, family: Family, key: &[u8], value: &[u8]) {
    db.put_cf(db.cf_handle(family.name()).unwrap(), key, value).unwrap();
}

fn convert_twice_and_open(folder: &Path) -> Arc<dyn Engine> {
    for pass in [Pass::Check, Pass::Write, Pass::Check, Pass::Write] {
        convert(folder, pass).unwrap();
    }
    let path = folder.join(ENGINE_DIR);
    assert_eq!(Database::open(&path, Pass::Check).unwrap().db.get(PROGRESS_KEY).unwrap(), None);
    rangedb_engine::open(EngineKind::RocksDb, &path, &EngineSettings::default()).unwrap()
}

fn assert_is_the_example(engine: &dyn Engine, key: &[u8]) {
    let record = engine.get(Family::Lock, &encode_key(key)).unwrap().unwrap();
    let lock = LockRecord::decode(&record).unwrap();
    assert_eq!((lock.start_ts, lock.writes_digest), (Timestamp(0x0102_0304_0506_0708), 0));
    assert_eq!((lock.min_commit_ts, lock.lifetime_ms), (Timestamp(0x0102_0304_0506_0709), 3000));
    assert_eq!((lock.primary, lock.short_value), (b"k".to_vec(), Some(b"v".to_vec())));
    assert_eq!(lock.secondaries, Some(vec![b"l".to_vec()]));
}

#[test]
fn intents_are_converted_once_after_an_interruption_between_batches() {
    let folder = tempfile::tempdir().unwrap();
    let db = old_engine(folder.path());
    put(&db, Family::Lock, &encode_key(b"a"), &intent::convert(OLD_INTENT).unwrap());
    db.put(PROGRESS_KEY, encode_key(b"a")).unwrap();
    // More than one batch.
    let keys: Vec<Vec<u8>> = (0..1500).map(|it| format!("b{it:01000}").into_bytes()).collect();
    keys.iter().for_each(|key| put(&db, Family::Lock, &encode_key(key), OLD_INTENT));
    drop(db);
    let engine = convert_twice_and_open(folder.path());
    assert_is_the_example(&*engine, b"a");
    keys.iter().for_each(|key| assert_is_the_example(&*engine, key));
}

#[test]
fn an_interrupted_installation_of_a_snapshot_ends_with_converted_intents() {
    let folder = tempfile::tempdir().unwrap();
    let snapshots = folder.path().join(SNAPSHOT_DIR);
    let (key, mut totals) = (encode_key(b"a"), Totals::default());
    let entries = [&length_of(&key)[..], &key, &length_of(OLD_INTENT), OLD_INTENT].concat();
    let head = totals.add(Family::Lock.number(), &entries);
    std::fs::create_dir_all(snapshots.join("22")).unwrap();
    std::fs::write(snapshots.join("22/chunks"), [head, entries].concat()).unwrap();
    std::fs::write(snapshots.join("22/complete"), totals.encode()).unwrap();
    let descriptor = RangeDescriptor {
        range_id: RangeId(7),
        span: Span::new(b"a".to_vec(), b"m".to_vec()).unwrap(),
        epoch: Epoch { version: 1, conf_version: 1 },
        replicas: Vec::new(),
    };
    let staged = "22".to_owned();
    let pending =
        PendingInstall { replica_id: ReplicaId(22), descriptor, index: 11, term: 2, staged };
    let db = old_engine(folder.path());
    put(&db, Family::Meta, &PendingInstall::key(RangeId(7)), &pending.encode());
    drop(db);

    let engine = convert_twice_and_open(folder.path());
    let installed = rangedb_multiraft::snapshot::recover(&*engine, &snapshots).unwrap();
    assert_eq!(installed[&RangeId(7)].index, 11);
    assert_is_the_example(&*engine, b"a");
}

#[test]
fn an_unreadable_intent_is_found_before_anything_is_converted() {
    let folder = tempfile::tempdir().unwrap();
    let identity = r#"{"kind":"storage-node","format_version":1}"#;
    std::fs::write(folder.path().join("RANGEDB"), identity).unwrap();
    let db = old_engine(folder.path());
    put(&db, Family::Lock, &encode_key(b"a"), OLD_INTENT);
    put(&db, Family::Lock, &encode_key(b"b"), &OLD_INTENT[..20]);
    drop(db);
    let error = crate::migrate(folder.path()).unwrap_err().to_string();
    assert!(error.contains("an intent cannot be read"), "{error}");
    assert_eq!(std::fs::read_to_string(folder.path().join("RANGEDB")).unwrap(), identity);
    let db = old_engine(folder.path());
    let stored = db.get_cf(db.cf_handle("lock").unwrap(), encode_key(b"a")).unwrap();
    assert_eq!(stored.as_deref(), Some(OLD_INTENT));
}

#[test]
fn an_engine_whose_creation_was_interrupted_is_not_an_old_one() {
    let folder = tempfile::tempdir().unwrap();
    drop(old_engine(folder.path()));
    assert!(has_old_format(&folder.path().join(ENGINE_DIR)));
    old_engine(folder.path()).delete("rangedb-engine-format").unwrap();
    assert!(!has_old_format(&folder.path().join(ENGINE_DIR)));
}

#[test]
fn writes_after_a_torn_log_are_left_to_the_raft_log() {
    let (folder, later) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let log_of = |folder: &Path| {
        let files = std::fs::read_dir(folder.join(ENGINE_DIR)).unwrap();
        let paths = files.map(|file| file.unwrap().path());
        paths.filter(|path| path.extension().is_some_and(|it| it == "log")).max().unwrap()
    };
    for folder in [folder.path(), later.path()] {
        let db = old_engine(folder);
        put(&db, Family::Data, b"whole", b"1");
        put(&db, Family::Data, b"torn", &[2; 1000]);
    }
    // Each opening begins a new log.
    put(&old_engine(later.path()), Family::Data, b"after", b"3");
    let (torn, next) = (log_of(folder.path()), log_of(later.path()));
    std::fs::copy(&next, torn.with_file_name(next.file_name().unwrap())).unwrap();
    let torn = std::fs::File::options().write(true).open(torn).unwrap();
    torn.set_len(torn.metadata().unwrap().len() - 500).unwrap();

    let engine = convert_twice_and_open(folder.path());
    let has = |key: &str| engine.get(Family::Data, key.as_bytes()).unwrap().is_some();
    assert_eq!(["whole", "torn", "after"].map(has), [true, false, false]);
}
