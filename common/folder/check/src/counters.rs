//! Stores the counters of `INCARNATIONS` without replacing that file. All functions block on the disk.
//!
//! Replacing a file takes two syncs, and each commits the journal of the file system. Overwriting takes one, and writes one
//! block. So the counters go to the two slots of a second file in turn.
//!
//! Invariants:
//! * The newest durable counters are in `INCARNATIONS` or in the slot that is not being written. So a torn write loses only
//!   an own counter that no peer has seen.
//! * The checksum of a slot covers the incarnations that it counts for, and their counters only grow. So the greatest valid
//!   counter is the newest, and the slots need no order.

use crate::file::IncarnationFile;
use crate::seen::FOLDERS_MAX;
use rangedb_service::atomic_file;
use rangedb_types::planted;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

pub(crate) const FILE: &str = "INCARNATIONS.counters";
const FORMAT: u8 = 1;
const BLOCK_BYTES: usize = 4 << 10;
/// Whole blocks, so that the slots share none.
const SLOT_BYTES: usize = 3 * BLOCK_BYTES;
const _: () = assert!(4 + 8 * (1 + FOLDERS_MAX) <= SLOT_BYTES);

/// The only writer of both files of a folder.
#[derive(Default)]
pub(crate) struct CounterWriter {
    /// The incarnations in `INCARNATIONS`. `None` before the first write, and after one that has failed.
    stored: Option<Vec<u8>>,
    next_slot: usize,
}

impl CounterWriter {
    /// Makes the content durable.
    pub fn store(&mut self, folder: &Path, content: &IncarnationFile) -> io::Result<()> {
        let (path, incarnations) = (folder.join(FILE), incarnations(content));
        if self.stored.take().is_some_and(|stored| stored == incarnations) {
            let counters: Vec<u8> = content.counters().flat_map(u64::to_be_bytes).collect();
            let slot = [checksum(&incarnations, &counters).as_slice(), &counters].concat();
            let file = OpenOptions::new().write(true).open(path)?;
            file.write_all_at(&slot, (self.next_slot * SLOT_BYTES) as u64)?;
            file.sync_data()?;
            self.next_slot = 1 - self.next_slot;
        } else {
            content.store(folder)?;
            if !path.exists() {
                create(&path)?;
            }
        }
        self.stored = Some(incarnations);
        Ok(())
    }
}

/// Writes block by block. Linux would cache a larger write as one unit, all of which each later write makes dirty.
fn create(path: &Path) -> io::Result<()> {
    let next = path.with_added_extension("next");
    let file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&next)?;
    for offset in (0..2 * SLOT_BYTES).step_by(BLOCK_BYTES) {
        file.write_all_at(&[0; BLOCK_BYTES], offset as u64)?;
    }
    atomic_file::replace_through(file, &next, path, &[])
}

/// Raises the counters of the content of `INCARNATIONS` to the newest stored ones.
pub(crate) fn raise(folder: &Path, content: &mut IncarnationFile) -> io::Result<()> {
    let slots = match fs::read(folder.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read?,
    };
    let (incarnations, length) = (incarnations(content), 4 + 8 * content.counters().count());
    for slot in slots.chunks(SLOT_BYTES).filter_map(|slot| slot.get(..length)) {
        let (sum, counters) = slot.split_at(4);
        if sum == checksum(&incarnations, counters) && !planted!("folder-forgets-counters") {
            for (known, stored) in content.counters_mut().zip(counters.as_chunks::<8>().0) {
                *known = u64::from_be_bytes(*stored).max(*known);
            }
        }
    }
    Ok(())
}

/// Identifies all of the content but its counters: the rest changes only with the id of an incarnation.
fn incarnations(content: &IncarnationFile) -> Vec<u8> {
    let mut bytes = vec![FORMAT];
    bytes.extend(content.lineage.last().map_or(0, |own| own.id).to_be_bytes());
    for seen in &content.seen {
        bytes.extend(seen.folder.as_bytes());
        bytes.push(0);
        bytes.extend(seen.incarnation.id.to_be_bytes());
    }
    bytes
}

fn checksum(incarnations: &[u8], counters: &[u8]) -> [u8; 4] {
    crc32fast::hash(&[incarnations, counters].concat()).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incarnation::{Incarnation, Lineage, SeenIncarnation};

    fn content(peer_id: u64, counter: u64) -> IncarnationFile {
        let incarnation = Incarnation { number: 1, id: peer_id, counter: 10 * counter };
        let peer =
            SeenIncarnation { folder: "placement/1".into(), incarnation, address: "b:1".into() };
        let lineage = (0..counter).fold(Lineage::default().followed_by(7), |it, _| it.advanced());
        IncarnationFile::new("a:1".into(), lineage, vec![peer])
    }

    fn load(folder: &Path) -> Vec<u64> {
        let mut content = IncarnationFile::load(folder).unwrap();
        raise(folder, &mut content).unwrap();
        content.counters().collect()
    }

    #[test]
    fn a_torn_write_leaves_the_previous_counters() {
        let (folder, mut writer) = (tempfile::tempdir().unwrap(), CounterWriter::default());
        let (folder, path) = (folder.path(), folder.path().join(FILE));
        writer.store(folder, &content(8, 0)).unwrap();
        for counter in 1..5 {
            let before = fs::read(&path).unwrap();
            writer.store(folder, &content(8, counter)).unwrap();
            let after = fs::read(&path).unwrap();
            let last = before.iter().zip(&after).rposition(|(old, new)| old != new).unwrap();
            fs::write(&path, [&after[..last], &before[last..]].concat()).unwrap();
            assert_eq!(load(folder), [counter - 1, 10 * (counter - 1)]);
            fs::write(&path, after).unwrap();
            assert_eq!(load(folder), [counter, 10 * counter]);
        }
    }

    #[test]
    fn the_counters_of_other_incarnations_are_ignored() {
        let (folder, mut writer) = (tempfile::tempdir().unwrap(), CounterWriter::default());
        for (peer_id, counter) in [(8, 3), (8, 4), (8, 5), (9, 1), (9, 2)] {
            writer.store(folder.path(), &content(peer_id, counter)).unwrap();
            assert_eq!(load(folder.path()), [counter, 10 * counter]);
        }
    }
}
