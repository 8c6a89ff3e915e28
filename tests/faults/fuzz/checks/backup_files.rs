//! The readers of backups. The input replaces one file of a small archive: its first byte selects the file and whether
//! the rest is the content, which then gets a valid envelope, or the whole file.

use super::{ERROR_BYTES_MAX, Subject, block_on};
use futures::TryStreamExt as _;
use prost::Message;
use rangedb_backup::{
    Archive, Catalog, ChangeSet, DataFile, Entry, EntryKind, Error, Manifest, Store, Verifier,
    read_state,
};
use rangedb_types::Span;
use rangedb_types::key::next_key;
use ring::digest::{SHA256, digest};
use std::path::Path;

pub const SUBJECT: Subject = Subject {
    check,
    seeds,
    words: &[b"base/10/data/0/a", b"base/10/data/1/b", b"base/20/data/0/c", b"../", b"RDBK\x01\0"],
};

const CLUSTER: &str = "0123456789abcdef0123456789abcdef";
const WHOLE_FILE: u8 = 0x80;

fn put(key: &'static str, version: u64) -> Entry {
    Entry { key: key.into(), value: "v".into(), version, ..Entry::default() }
}

/// A message whose first field is this list.
fn list(items: &[impl Message]) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::message::encode_repeated(1, items, &mut bytes);
    bytes
}

/// Names and contents of a full backup, an incremental one and a change log, as `docs/internals/backup-format.md`
/// describes them.
fn files() -> Vec<(String, Vec<u8>)> {
    let mut files = vec![("CLUSTER".to_owned(), Vec::new())];
    let parts = [
        (10, 0, "a", vec![put("a", 1), put("b", 2)]),
        (10, 1, "b", vec![put("m", 3), put("z", 4)]),
        (20, 0, "c", vec![Entry::delete("a".into()), put("n", 15)]),
    ];
    for (version, part, name, entries) in parts {
        let name = format!("base/{version}/data/{part}/{name}");
        let (start, end) = (entries[0].key.to_vec(), next_key(&entries[1].key));
        let file = DataFile { name: name.clone(), start, end, entries: 2, ..DataFile::default() };
        files.push((format!("base/{version}/index/{part}"), list(&[file])));
        files.push((name, list(&entries)));
    }
    for (version, parent, bounds) in [(10, 0, vec![b"m".to_vec()]), (20, 10, Vec::new())] {
        let manifest = Manifest { version, parent, bounds, ..Manifest::default() };
        files.push((format!("base/{version}/MANIFEST"), manifest.encode_to_vec()));
        let metadata = |form| (format!("base/{version}/metadata/{form}"), Vec::new());
        files.extend(["complete", "portable"].map(metadata));
    }
    let deletion = Entry { kind: EntryKind::DeleteRange.into(), ..put("b", 26) };
    files.push(("log/5/0/5-30".to_owned(), list(&[put("c", 25), deletion])));
    files.push(("log/5/CHECKPOINT".to_owned(), vec![0x08, 30, 0x10, 40]));
    files
}

fn seeds() -> Vec<Vec<u8>> {
    let contents = (0_u8..).zip(files()).map(|(at, (_, content))| [&[at], &content[..]].concat());
    let whole = [&[WHOLE_FILE], &envelope("CLUSTER", &[])[..]].concat();
    let listed_twice = [&[1], &files()[1].1.repeat(2)[..]].concat();
    let outside_of_its_part = [&[2], &list(&[put("a", 1), put("x", 2)])[..]].concat();
    contents.chain([whole, listed_twice, outside_of_its_part]).collect()
}

fn envelope(name: &str, content: &[u8]) -> Vec<u8> {
    let compressed = zstd::bulk::compress(content, 1).expect("any bytes can be compressed");
    let file = [&b"RDBK\x01\0"[..], &[0; 16], &compressed].concat();
    let checksum = digest(&SHA256, &[format!("{CLUSTER}/{name}").as_bytes(), &file].concat());
    [&file, checksum.as_ref()].concat()
}

fn write(folder: &Path, name: &str, file: &[u8]) {
    let path = folder.join(CLUSTER).join(name);
    std::fs::create_dir_all(path.parent().expect("a folder")).expect("the folder is created");
    std::fs::write(path, file).expect("the file is written");
}

fn check(input: &[u8]) {
    thread_local! {
        static FOLDER: tempfile::TempDir = {
            let folder = tempfile::tempdir().expect("a temporary folder");
            for (name, content) in files() {
                write(folder.path(), &name, &envelope(&name, &content));
            }
            folder
        };
    }
    let Some((choice, rest)) = input.split_first() else { return };
    let (folder, files) = (FOLDER.with(|folder| folder.path().to_owned()), files());
    let (name, content) = &files[usize::from(choice & !WHOLE_FILE) % files.len()];
    let (is_whole, original) = (choice & WHOLE_FILE != 0, envelope(name, content));
    let file = if is_whole { rest.to_vec() } else { envelope(name, rest) };
    write(&folder, name, &file);
    let verified = block_on(verify_and_read(&folder));
    write(&folder, name, &original);
    match verified {
        Ok(()) => assert!(!is_whole || file == original, "a changed {name} was accepted"),
        Err(error) => {
            assert!(file != original, "the unchanged archive was refused: {error}");
            assert!(error.to_string().lines().all(|line| line.len() < ERROR_BYTES_MAX), "{error}");
        }
    }
}

/// Every state is ordered or refused, and an archive that passes the verification can be restored.
async fn verify_and_read(folder: &Path) -> Result<(), Error> {
    let archive = Archive::open(Store::open(&folder.display().to_string())?, CLUSTER, None).await?;
    let catalog = Catalog::read(&archive).await?;
    let mut verifier = Verifier::new(&archive, &check_changes);
    let verified = verifier.check_all(&catalog).await.and_then(|()| verifier.finish());
    for version in catalog.usable() {
        let chain = catalog.chain(version).expect("it is usable");
        let read =
            async |span: &Span| read_state(&archive, &chain, span).try_collect::<Vec<_>>().await;
        let mut all = match read(&Span::all()).await {
            Ok(all) => all,
            Err(error) => return Err(verified.expect_err(&format!("verified, but {error}"))),
        };
        assert!(all.is_sorted_by(|a, b| a.key < b.key), "{all:?}");
        let span = Span { start: b"b".to_vec(), end: b"n".to_vec() };
        all.retain(|entry| span.contains(&entry.key));
        assert_eq!(read(&span).await.expect("the whole was read"), all);
    }
    verified
}

/// Any entries combine to disjoint deleted spans.
fn check_changes(entries: &[Entry]) {
    let mut changes = ChangeSet::default();
    entries.iter().for_each(|entry| changes.add(entry.clone(), &Span::all()));
    let spans = changes.deleted_spans();
    assert!(spans.is_sorted_by(|a, b| !a.end.is_empty() && a.end < b.start), "{spans:?}");
}
