use super::*;
use rocksdb::{DB, DBRecoveryMode, SstFileWriter};
use std::fs;
use std::path::{Path, PathBuf};

const MARKER: &[u8] = b"a marker that no file may show";

fn options(keyring: &Keyring) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    EncryptedEnv::new(keyring).apply(&mut options);
    options
}

fn files(folder: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path())
}

fn has_marker(bytes: &[u8]) -> bool {
    bytes.windows(MARKER.len()).any(|part| part == MARKER)
}

/// Returns the log, which has the only write.
fn database_with_a_write(keyring: &Keyring, folder: &Path) -> PathBuf {
    DB::open(&options(keyring), folder).unwrap().put("key", MARKER).unwrap();
    files(folder).find(|path| path.extension().is_some_and(|it| it == "log")).unwrap()
}

#[test]
fn logs_flushed_and_ingested_files_are_encrypted() {
    let (keyring, folder) = (Keyring::random(), tempfile::tempdir().unwrap());
    let (options, external) = (options(&keyring), folder.path().join("external"));
    let db = DB::open(&options, folder.path()).unwrap();
    db.put(MARKER, MARKER).unwrap();
    db.flush().unwrap();
    let mut writer = SstFileWriter::create(&options);
    writer.open(&external).unwrap();
    writer.put("ingested", MARKER).unwrap();
    writer.finish().unwrap();
    db.ingest_external_file(vec![external]).unwrap();
    db.put("logged", MARKER).unwrap();
    drop(db);

    let env = EncryptedEnv::new(&keyring);
    let stored: Vec<Vec<u8>> = files(folder.path()).map(|it| fs::read(it).unwrap()).collect();
    assert!(!stored.iter().any(|file| has_marker(file)));
    let contents = stored.into_iter().filter_map(|file| env.decrypt(file).ok());
    assert!(contents.filter(|content| has_marker(content)).count() >= 3);
    assert!(!folder.path().join("LOG").exists());
    let db = DB::open(&options, folder.path()).unwrap();
    for key in [MARKER, b"ingested", b"logged"] {
        assert_eq!(db.get(key).unwrap().unwrap(), MARKER);
    }
    assert_eq!(env.decrypt(env.encrypt(MARKER)).unwrap(), MARKER);
}

#[test]
fn zeros_behind_the_last_record_and_torn_headers_lose_nothing() {
    for torn in [vec![], vec![7; 100], vec![0; HEADER_BYTES], vec![0; 3 * HEADER_BYTES]] {
        let (keyring, folder) = (Keyring::random(), tempfile::tempdir().unwrap());
        let log = database_with_a_write(&keyring, folder.path());
        fs::write(&log, [fs::read(&log).unwrap(), vec![0; 100_000]].concat()).unwrap();
        fs::write(folder.path().join("000099.log"), torn).unwrap();
        trim_torn_files(folder.path()).unwrap();
        let db = DB::open(&options(&keyring), folder.path()).unwrap();
        assert_eq!(db.get("key").unwrap().unwrap(), MARKER);
    }
}

#[test]
fn a_log_with_records_but_no_header_is_damage_unless_it_is_emptied() {
    let (keyring, folder) = (Keyring::random(), tempfile::tempdir().unwrap());
    let log = database_with_a_write(&keyring, folder.path());
    let mut bytes = fs::read(&log).unwrap();
    bytes[..HEADER_BYTES].fill(0);
    fs::write(&log, bytes).unwrap();
    trim_torn_files(folder.path()).unwrap();
    let error = DB::open(&options(&keyring), folder.path()).unwrap_err();
    assert_eq!(error.kind(), rocksdb::ErrorKind::Corruption, "{error}");
    empty_logs_without_header(folder.path()).unwrap();
    assert_eq!(DB::open(&options(&keyring), folder.path()).unwrap().get("key").unwrap(), None);
}
