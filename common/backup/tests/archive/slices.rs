//! Backups of one part whose writers fail in its middle.

use super::{CLUSTER, archive, files, verify};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rangedb_backup::{
    Archive, BackupWriter, Catalog, Entry, Error, MetadataFile, Result, SlicedEntries, read_state,
};
use rangedb_types::{Span, Timestamp};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const SLICE_KEYS: u64 = 10;

fn entry(key: u64, version: u64) -> Entry {
    let (key, value) = (key.to_be_bytes().to_vec().into(), vec![7; 100].into());
    Entry { key, value, version, ..Entry::default() }
}

/// A backup of one part.
struct Backup<'a> {
    archive: &'a Archive,
    version: u64,
    parent: u64,
    state: Vec<Entry>,
}

impl<'a> Backup<'a> {
    fn full(archive: &'a Archive, keys: u64) -> Self {
        Self { archive, version: 10, parent: 0, state: (0..keys).map(|it| entry(it, 1)).collect() }
    }

    async fn begin(&self) -> Result<BackupWriter> {
        let (version, parent) = (Timestamp(self.version), Timestamp(self.parent));
        BackupWriter::begin(self.archive, version, parent, Vec::new()).await
    }

    /// Continues the part with a scan that fails after `keys_max` keys. Returns the number of keys that were read.
    async fn attempt(&self, slice_keys: u64, keys_max: u64) -> Result<u64> {
        let (writer, read) = (self.begin().await?, AtomicU64::new(0));
        let mut part = writer.open_part(0, Span::all()).await?;
        let Some(rest) = part.rest().cloned() else { return Ok(0) };
        let interrupted = Error::Refused("interrupted".to_owned());
        let unwritten = self.state.iter().filter(|it| rest.contains(&it.key)).cloned();
        let scan = stream::iter(unwritten.collect::<Vec<_>>()).map(|entry| {
            if read.fetch_add(1, Relaxed) < keys_max { Ok(entry) } else { Err(interrupted.clone()) }
        });
        let chain = Catalog::read(self.archive).await?.chain(Timestamp(self.parent))?;
        let slice_bytes = slice_keys.saturating_mul(entry(0, 1).memory_bytes());
        let mut entries = if chain.is_empty() {
            SlicedEntries::new(scan.boxed(), slice_bytes)
        } else {
            let (old, new) = (read_state(self.archive, &chain, &rest), scan.boxed());
            SlicedEntries::of_difference(old, new, |old, new| old == Some(new), slice_bytes)
        };
        while part.rest().is_some() {
            match part.write_slice(&mut entries).await {
                Err(error) if error == interrupted => return Ok(keys_max),
                written => written?,
            }
        }
        Ok(read.load(Relaxed))
    }

    /// Writes the manifest, compares the backup with its state, and returns the number of its entries.
    async fn finish(&self) -> Result<u64> {
        let writer = self.begin().await?;
        for file in MetadataFile::ALL {
            writer.write_metadata(file, Vec::new()).await?;
        }
        let manifest = writer.finish().await?;
        let chain = Catalog::read(self.archive).await?.chain(Timestamp(self.version))?;
        let read: Vec<_> = read_state(self.archive, &chain, &Span::all()).try_collect().await?;
        assert_eq!(read, self.state);
        verify(self.archive).await?;
        Ok(manifest.entries)
    }

    /// Interrupts two attempts, and returns the number of keys that were read twice.
    async fn repeated_keys(&self) -> Result<u64> {
        let (keys, mut read) = (self.state.len() as u64, 0);
        for keys_max in [keys / 3, keys / 3, u64::MAX] {
            read += self.attempt(SLICE_KEYS, keys_max).await?;
        }
        Ok(read - keys)
    }
}

#[tokio::test]
async fn an_interruption_repeats_at_most_a_slice_of_a_part_of_any_size() -> Result<()> {
    for keys in [55, 550] {
        let folder = tempfile::tempdir().unwrap();
        let archive = archive(folder.path()).await?;
        let full = Backup::full(&archive, keys);
        assert!(full.repeated_keys().await? <= 2 * SLICE_KEYS);
        assert_eq!(full.finish().await?, keys);

        // Most of its slices have no difference.
        let mut state = full.state.clone();
        state[0].version = 15;
        state.remove(SLICE_KEYS as usize);
        state.push(entry(keys, 15));
        let incremental = Backup { version: 20, parent: 10, state, ..full };
        assert!(incremental.repeated_keys().await? <= 2 * SLICE_KEYS);
        assert_eq!(incremental.finish().await?, 3);
    }
    Ok(())
}

#[tokio::test]
async fn a_slice_is_written_again_if_its_index_is_damaged_or_begins_elsewhere() -> Result<()> {
    let folder = tempfile::tempdir().unwrap();
    let archive = archive(folder.path()).await?;
    let backup = Backup::full(&archive, 100);
    backup.attempt(SLICE_KEYS, 55).await?;
    std::fs::write(folder.path().join(format!("{CLUSTER}/base/10/index/0-1")), "damaged").unwrap();
    // The second slice then ends at the key 17, and the third still begins at 20.
    backup.attempt(7, 8).await?;
    assert_eq!(backup.attempt(SLICE_KEYS, u64::MAX).await?, 100 - 17);
    assert_eq!(backup.finish().await?, 100);
    Ok(())
}

/// Writers and readers of 0.4.0 do not know these files.
#[tokio::test]
async fn a_backup_is_finished_and_read_without_the_indexes_of_slices() -> Result<()> {
    // The second writer finds the part either finished or, for all it knows, not begun.
    for (first_keys, second_keys, data_files) in [(u64::MAX, 0, 10), (55, 100, 1)] {
        let folder = tempfile::tempdir().unwrap();
        let archive = archive(folder.path()).await?;
        let (backup, base) =
            (Backup::full(&archive, 100), folder.path().join(CLUSTER).join("base"));
        backup.attempt(SLICE_KEYS, first_keys).await?;
        let mut indexes = files(&base.join("10/index"));
        indexes.retain(|file| !file.ends_with("0"));
        assert!(!indexes.is_empty());
        indexes.iter().for_each(|file| std::fs::remove_file(file).unwrap());
        assert_eq!(backup.attempt(u64::MAX, u64::MAX).await?, second_keys);
        assert_eq!(backup.finish().await?, 100);
        assert_eq!(files(&base.join("10/data")).len(), data_files);
    }
    Ok(())
}
