use super::*;
use redb::{ReadableDatabase as _, ReadableTable as _, TableDefinition};
use std::cell::Cell;
use std::io;

const TABLE: TableDefinition<u64, &[u8]> = TableDefinition::new("table");
const KEYS: u64 = 200;

fn value(key: u64) -> Vec<u8> {
    format!("value {key:04} ").repeat(10).into_bytes()
}

fn reopen(path: &Path) -> Result<Opened, PageFileError> {
    open(path, None, 1 << 20)
}

fn put(opened: &Opened, keys: std::ops::Range<u64>) -> Result<(), PageFileError> {
    let write = || -> Result<(), redb::Error> {
        let mut transaction = opened.database.begin_write()?;
        transaction.set_quick_repair(true);
        let mut table = transaction.open_table(TABLE)?;
        for key in keys {
            table.insert(key, value(key).as_slice())?;
        }
        drop(table);
        Ok(transaction.commit()?)
    };
    write().map_err(|error| opened.status.explain(error))
}

fn get(opened: &Opened, key: u64) -> Result<Option<Vec<u8>>, PageFileError> {
    isolate_damage(|| {
        let table = opened.database.begin_read().unwrap().open_table(TABLE).unwrap();
        table.get(key).unwrap().map(|found| found.value().to_vec())
    })
}

/// A closed database with all keys, and the content of its file.
fn filled() -> (tempfile::TempDir, std::path::PathBuf, Vec<u8>) {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("pages");
    put(&reopen(&path).unwrap(), 0..KEYS).unwrap();
    let bytes = std::fs::read(&path).unwrap();
    (folder, path, bytes)
}

#[test]
fn a_damaged_page_fails_only_the_reads_that_need_it() {
    let (_folder, path, mut bytes) = filled();
    let at = bytes.windows(10).position(|it| it == b"value 0007").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let opened = reopen(&path).unwrap();
    for _ in 0..2 {
        let error = get(&opened, 7).unwrap_err();
        assert!(error.to_string().ends_with("has a wrong checksum"), "{error}");
        assert_eq!(get(&opened, KEYS - 1), Ok(Some(value(KEYS - 1))));
    }
    put(&opened, KEYS..KEYS + 1).unwrap();
    // A write that needs the page ends the database, and later calls name the same cause.
    let error = put(&opened, 7..8).unwrap_err();
    assert!(matches!(error, PageFileError::Damaged { .. }), "{error}");
    assert_eq!(put(&opened, KEYS..KEYS + 1), Err(error));
}

#[test]
fn one_copy_of_the_header_is_enough() {
    // This bit selects the current one of the last two commits.
    const PRIMARY: usize = 9;
    let (_folder, path, mut bytes) = filled();
    bytes[PRIMARY] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert_eq!(get(&reopen(&path).unwrap(), 7), Ok(Some(value(7))));
    bytes[PAGE_BYTES + PRIMARY] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    assert!(matches!(reopen(&path), Err(PageFileError::Damaged { .. })));
    assert!(std::fs::read(&path).unwrap() == bytes);
}

#[test]
fn a_truncated_file_is_refused_and_not_changed() {
    let (_folder, path, bytes) = filled();
    for length in [0, 100, 2 * PAGE_BYTES, bytes.len() - 1, bytes.len() - PAGE_BYTES - 4] {
        std::fs::write(&path, &bytes[..length]).unwrap();
        assert!(matches!(reopen(&path), Err(PageFileError::Damaged { .. })), "{length}");
        assert!(std::fs::read(&path).unwrap() == bytes[..length], "{length}");
    }
}

#[test]
fn a_page_in_the_wrong_place_fails_the_check() {
    let (mut page, mut trailer) = ([7; PAGE_BYTES], [0; 4]);
    let checksum = PageSeal(None);
    checksum.seal(3, &mut page, &mut trailer);
    assert!(checksum.unseal(3, &mut page, &trailer) && !checksum.unseal(4, &mut page, &trailer));
}

#[test]
fn an_interrupted_creation_is_repeated_and_an_open_file_is_locked() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("pages");
    std::fs::write(path.with_extension("new"), [0; 9000]).unwrap();
    let opened = reopen(&path).unwrap();
    assert!(matches!(reopen(&path), Err(PageFileError::Locked)));
    drop(opened);
    reopen(&path).unwrap();
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
}

#[test]
fn a_write_waits_for_disk_space_until_the_database_closes() {
    let (status, attempts) = (FileStatus::default(), Cell::new(0));
    let write = || match attempts.replace(attempts.get() + 1) {
        2 => Ok(()),
        _ => Err(io::Error::from(io::ErrorKind::StorageFull)),
    };
    status.wait_when_full(true);
    status.retry_while_disk_full(write).unwrap();
    status.wait_when_full(false);
    status.retry_while_disk_full(write).unwrap_err();
    assert_eq!(status.full_disk_retries(), 2);
}
