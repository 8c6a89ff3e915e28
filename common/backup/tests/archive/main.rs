//! Backups and change logs in a folder, compared with a map.

mod merging;
mod slices;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use proptest::prelude::*;
use rangedb_backup::*;
use rangedb_types::{Span, Timestamp};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const CLUSTER: &str = "0123456789abcdef0123456789abcdef";

type State = BTreeMap<Bytes, Entry>;

fn put(key: u8, version: u64) -> Entry {
    let (key, value) = (vec![key].into(), version.to_string().into());
    Entry { key, value, version, ..Entry::default() }
}

fn state(keys: &[(u8, u64)]) -> State {
    keys.iter().map(|(key, version)| put(*key, *version)).map(|it| (it.key.clone(), it)).collect()
}

async fn archive(folder: &Path) -> Result<Archive> {
    let store = Store::open(&folder.display().to_string())?;
    Archive::create(store, CLUSTER, EncryptionKey::from_bytes(&[7; 32])?).await
}

/// Writes a part as one slice.
async fn write_part(
    writer: &BackupWriter,
    part: usize,
    entries: BoxStream<'_, Result<Entry>>,
) -> Result<()> {
    let (part, span) = writer.parts().swap_remove(part);
    let mut entries = SlicedEntries::new(entries, u64::MAX);
    writer.open_part(part, span).await?.write_slice(&mut entries).await
}

async fn back_up(archive: &Archive, version: u64, parent: u64, state: &State) -> Result<Manifest> {
    let chain = Catalog::read(archive).await?.chain(Timestamp(parent))?;
    let bounds = vec![vec![(version % 7) as u8 + 1]];
    let writer =
        BackupWriter::begin(archive, Timestamp(version), Timestamp(parent), bounds).await?;
    for (part, span) in writer.parts() {
        let entries: Vec<_> = state.values().filter(|it| span.contains(&it.key)).cloned().collect();
        let (old, new) =
            (read_state(archive, &chain, &span), stream::iter(entries).map(Ok).boxed());
        let changes = difference(old, new, |old, new| old == Some(new));
        write_part(&writer, part, changes).await?;
    }
    for file in MetadataFile::ALL {
        writer.write_metadata(file, b"metadata".to_vec()).await?;
    }
    writer.finish().await
}

fn changes(version: u64) -> LogChanges {
    LogChanges { entries: vec![put(1, version)], metadata: Vec::new() }
}

/// A log above version 5 that is complete up to 60, with one change in each file.
async fn write_log(archive: &Archive, files: &[(u64, u64)]) -> Result<ChangeLog> {
    let log = ChangeLog::new(archive, Timestamp(5));
    for &(after, until) in files {
        let file = LogFile { after: Timestamp(after), until: Timestamp(until) };
        log.append(file, changes(until)).await?;
        log.set_checkpoint(Checkpoint { files_until: until, until: 60, metadata_after: 0 }).await?;
    }
    Ok(log)
}

async fn verify(archive: &Archive) -> Result<()> {
    archive.check().await?;
    let mut verifier = Verifier::new(archive, &|_| {});
    verifier.check_all(&Catalog::read(archive).await?).await?;
    verifier.finish()
}

fn files(path: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().flat_map(|entry| files(&entry.path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

#[tokio::test]
async fn every_missing_or_damaged_file_is_named() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    back_up(&archive, 10, 0, &state(&[(1, 1), (9, 2)])).await?;
    back_up(&archive, 20, 10, &state(&[(1, 1), (2, 15)])).await?;
    write_log(&archive, &[(5, 15), (15, 30), (30, 40)]).await?;
    let mut files = files(folder.path());
    // Only an unfinished backup needs its plan.
    files.retain(|file| !file.ends_with("PLAN"));
    assert_eq!(files.len(), 19);
    for file in files {
        verify(&archive).await?;
        let (name, mut bytes) = (file.display().to_string(), std::fs::read(&file).unwrap());
        std::fs::remove_file(&file).unwrap();
        let error = verify(&archive).await.unwrap_err().to_string();
        assert!(error.contains(&name) && error.contains("missing"), "{name}: {error}");
        bytes[30] ^= 1;
        std::fs::write(&file, &bytes).unwrap();
        let error = verify(&archive).await.unwrap_err().to_string();
        assert!(error.contains(&format!("{name} is damaged")), "{name}: {error}");
        bytes[30] ^= 1;
        std::fs::write(&file, &bytes).unwrap();
    }
    Ok(())
}

#[tokio::test]
async fn incremental_backups_store_only_differences() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    let steps: [(&[(u8, u64)], u64); 5] = [
        (&[(1, 1), (4, 2), (9, 3)], 3),
        (&[(1, 1), (5, 12), (9, 13)], 3),
        (&[(1, 1), (5, 12), (9, 13)], 0),
        (&[(1, 1), (4, 32)], 3),
        (&[], 2),
    ];
    for (version, (keys, stored)) in (10..).step_by(10).zip(steps) {
        assert_eq!(back_up(&archive, version, version - 10, &state(keys)).await?.entries, stored);
        let chain = Catalog::read(&archive).await?.chain(Timestamp(version))?;
        let read: Vec<_> = read_state(&archive, &chain, &Span::all()).try_collect().await?;
        assert_eq!(read, state(keys).into_values().collect::<Vec<_>>());
    }
    Ok(())
}

#[tokio::test]
async fn an_interrupted_backup_is_passed_over_only_with_a_change_log() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    let choose = async |to: Option<u64>| {
        let (backup, to) = Catalog::read(&archive).await?.choose(to.map(Timestamp))?;
        Ok::<_, Error>((backup.0, to.0))
    };
    back_up(&archive, 10, 0, &state(&[(1, 1)])).await?;
    BackupWriter::begin(&archive, Timestamp(20), Timestamp::ZERO, Vec::new()).await?;
    assert!(matches!(choose(None).await, Err(Error::Incomplete { .. })));
    assert_eq!(choose(Some(10)).await?, (10, 10));
    assert!(choose(Some(9)).await.is_err() && choose(Some(11)).await.is_err());
    // The second file is that of a gateway that had lost the job.
    let log = write_log(&archive, &[(5, 15), (15, 25), (15, 30), (30, 40)]).await?;
    assert_eq!(choose(None).await?, (10, 60));
    assert_eq!(log.files(Timestamp(26), Timestamp(60)).await?.len(), 2);
    assert!(matches!(log.files(Timestamp(10), Timestamp(61)).await, Err(Error::Refused(_))));
    Ok(())
}

#[tokio::test]
async fn parts_of_two_plans_make_no_backup() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    let begin = async |bound: u8| {
        BackupWriter::begin(&archive, Timestamp(10), Timestamp::ZERO, vec![vec![bound]]).await
    };
    let only = |key: u8| stream::iter([Ok::<_, Error>(put(key, 1))]).boxed();
    write_part(&begin(2).await?, 0, only(1)).await?;
    // A store without conditional writes lets a late writer replace the plan. No part has the key 2.
    std::fs::remove_file(folder.path().join(format!("{CLUSTER}/base/10/PLAN"))).unwrap();
    let writer = begin(3).await?;
    write_part(&writer, 1, only(3)).await?;
    assert!(matches!(writer.finish().await, Err(Error::Damaged { .. })));
    Ok(())
}

#[tokio::test]
async fn only_a_backup_that_lacks_data_is_discarded() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    for (version, lost) in [(10, "MANIFEST"), (20, "metadata/complete")] {
        back_up(&archive, version, 0, &state(&[(1, 1)])).await?;
        std::fs::remove_file(folder.path().join(format!("{CLUSTER}/base/{version}/{lost}")))
            .unwrap();
    }
    let kept = files(folder.path()).len();
    BackupWriter::begin(&archive, Timestamp(30), Timestamp::ZERO, Vec::new()).await?;
    for version in [10, 20, 30] {
        assert_eq!(BackupWriter::discard(&archive, Timestamp(version)).await?, version == 30);
    }
    assert_eq!(files(folder.path()).len(), kept);
    Ok(())
}

#[tokio::test]
async fn deleting_keeps_all_that_the_remaining_moments_need() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    for (version, parent) in [(10, 0), (20, 10), (30, 0), (40, 30)] {
        back_up(&archive, version, parent, &state(&[(1, version)])).await?;
    }
    let log = write_log(&archive, &[(5, 15), (15, 35), (35, 50)]).await?;
    let mut catalog = Catalog::read(&archive).await?;
    assert!(catalog.delete(Timestamp(10)).await.is_err(), "another one builds on it");
    assert_eq!(catalog.obsolete(Timestamp(29)), []);
    assert_eq!(catalog.obsolete(Timestamp(45)), [Timestamp(20), Timestamp(10)]);
    for version in [20, 10] {
        catalog.delete(Timestamp(version)).await?;
        verify(&archive).await?;
    }
    assert_eq!(log.files(Timestamp(30), Timestamp(60)).await?.len(), 2);
    assert!(log.files(Timestamp(10), Timestamp(60)).await.is_err());
    catalog.delete(Timestamp(40)).await?;
    catalog.delete(Timestamp(30)).await?;
    assert_eq!(files(folder.path()), [folder.path().join(CLUSTER).join("CLUSTER")]);
    Ok(())
}

#[tokio::test]
async fn a_manual_backup_keeps_its_parent_but_not_the_change_log() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    for (version, parent) in [(10, 0), (20, 10), (30, 0), (40, 0), (44, 0)] {
        back_up(&archive, version, parent, &state(&[(1, version)])).await?;
    }
    let log = write_log(&archive, &[(5, 15), (15, 35), (35, 50)]).await?;
    let mut catalog = Catalog::read(&archive).await?;
    for manifest in catalog.backups.values_mut().flatten() {
        manifest.is_manual = [20, 44].contains(&manifest.version);
    }
    assert_eq!(catalog.first_needed(Timestamp(45)), Some(Timestamp(40)));
    assert_eq!(catalog.obsolete(Timestamp(45)), [Timestamp(30)]);
    catalog.delete(Timestamp(30)).await?;
    catalog.trim_logs(Timestamp(40)).await?;
    verify(&archive).await?;
    assert!(log.files(Timestamp(20), Timestamp(60)).await.is_err());
    let catalog = Catalog::read(&archive).await?;
    assert_eq!(catalog.restorable_until(Timestamp(20))?, Timestamp(20));
    assert_eq!(catalog.restorable_until(Timestamp(40))?, Timestamp(60));
    Ok(())
}

#[tokio::test]
async fn a_moment_needs_only_the_list_of_its_own_hours() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    let minute = |minute: u64| Timestamp::new(minute * 60_000, 0);
    let file = |(after, until)| LogFile { after: minute(after), until: minute(until) };
    let log = ChangeLog::new(&archive, minute(1));
    // The files from 130 on are those of two writers, and one of them ends hours after its beginning.
    for ends in [(1, 30), (30, 70), (70, 130), (130, 135), (140, 150), (130, 400), (400, 500)] {
        log.append(file(ends), changes(minute(ends.1).0)).await?;
    }
    log.set_checkpoint(Checkpoint {
        files_until: minute(500).0,
        until: minute(500).0,
        metadata_after: 0,
    })
    .await?;
    let hours = folder.path().join(format!("{CLUSTER}/log/{}", minute(1)));
    // A folder with a loop cannot be listed.
    let set_loop = |hour| std::os::unix::fs::symlink(".", hours.join(hour).join("loop")).unwrap();
    set_loop("0");
    set_loop("8");
    let needed = [(70, 130), (130, 135), (130, 400)].map(file);
    assert_eq!(log.files(minute(125), minute(145)).await?, needed);
    assert!(log.files(minute(125), minute(401)).await.unwrap_err().is_retryable());

    std::fs::remove_file(hours.join("8/loop")).unwrap();
    let missing = hours.join(format!("2/{}-{}", minute(70), minute(130)));
    std::fs::remove_file(&missing).unwrap();
    let error = log.files(minute(125), minute(145)).await.unwrap_err();
    assert_eq!(error, Error::Missing { file: missing.display().to_string() });
    Ok(())
}

#[tokio::test]
async fn only_files_with_metadata_have_the_second_format() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    back_up(&archive, 10, 0, &state(&[(1, 1)])).await?;
    let log = write_log(&archive, &[(5, 15)]).await?;
    let has_second = |file: &&PathBuf| std::fs::read(file).unwrap()[4] == 2;
    assert_eq!(files(folder.path()).iter().filter(has_second).count(), 0);
    let file = LogFile { after: Timestamp(15), until: Timestamp(20) };
    let metadata = vec![MetadataChange { after: 16, until: 17, snapshot: "rules".into() }];
    log.append(file, LogChanges { entries: Vec::new(), metadata: metadata.clone() }).await?;
    log.set_checkpoint(Checkpoint { files_until: 20, until: 20, metadata_after: 15 }).await?;
    assert_eq!(files(folder.path()).iter().filter(has_second).count(), 2);
    assert_eq!(log.read(file).await?.metadata, metadata);
    verify(&archive).await
}

fn apply(state: &mut State, change: &Entry) {
    match change.kind() {
        EntryKind::Put => drop(state.insert(change.key.clone(), change.clone())),
        EntryKind::Delete => drop(state.remove(&change.key)),
        EntryKind::DeleteRange => {
            state.retain(|key, _| !(change.key <= key && key < &change.value))
        }
    }
}

proptest! {
    #[test]
    fn a_change_set_has_the_effect_of_its_changes(
        changes in prop::collection::vec((0..3, 0..10_u8, 1..6_u8), 0..20),
    ) {
        let within = Span { start: vec![2], end: vec![8] };
        let mut actual = state(&[(2, 0), (3, 0), (5, 0), (7, 0)]);
        let (mut expected, mut set) = (actual.clone(), ChangeSet::default());
        for (version, (kind, key, length)) in (1..).zip(changes) {
            let change = Entry { kind, value: vec![key + length].into(), ..put(key, version) };
            apply(&mut expected, &change);
            set.add(change, &within);
        }
        expected.retain(|key, _| within.contains(key));
        let deleted = set.deleted_spans();
        prop_assert!(deleted.windows(2).all(|pair| pair[0].end < pair[1].start), "keys are deleted twice");
        actual.retain(|key, _| !deleted.iter().any(|span| span.contains(key)));
        set.keys.values().for_each(|change| apply(&mut actual, change));
        prop_assert_eq!(actual, expected);
    }
}
