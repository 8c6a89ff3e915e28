//! Pages that have met a full disk, and wait in memory for the next sync.
//!
//! redb writes a page while it holds a lock that readers need, and syncs without one. Waiting for disk space in the sync
//! therefore lets reads go on. Invariant: a parked slot is newer than the file's, and leaves only when it is written.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Beyond this number of slots the write itself waits.
const SLOTS_MAX: usize = 4096;

#[derive(Default)]
pub(crate) struct ParkedSlots {
    /// By their offsets in the file.
    slots: Mutex<BTreeMap<u64, Vec<u8>>>,
    /// True if there are slots. It spares reads and writes the lock.
    is_used: AtomicBool,
}

impl ParkedSlots {
    /// While this is true, every write must be parked, so that no older slot overwrites it later.
    pub(crate) fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Acquire)
    }

    /// Keeps consecutive slots. Returns false if there are too many now.
    pub(crate) fn park(&self, offset: u64, stored: &[u8], slot_bytes: usize) -> bool {
        let mut slots = self.lock();
        let offsets = (offset..).step_by(slot_bytes);
        slots.extend(offsets.zip(stored.chunks(slot_bytes).map(<[u8]>::to_vec)));
        self.is_used.store(true, Ordering::Release);
        slots.len() <= SLOTS_MAX
    }

    /// Fills `stored` with whole slots: by `read_file`, and with those that are parked.
    pub(crate) fn read(
        &self,
        offset: u64,
        stored: &mut [u8],
        read_file: impl FnOnce(&mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        if !self.is_used() {
            return read_file(stored);
        }
        let slots = self.lock();
        read_file(stored)?;
        for (at, slot) in slots.range(offset..offset + stored.len() as u64) {
            stored[(at - offset) as usize..][..slot.len()].copy_from_slice(slot);
        }
        Ok(())
    }

    /// Writes all slots to the file. After an error the others stay parked.
    pub(crate) fn drain(&self, write: impl Fn(u64, &[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut slots = self.lock();
        while let Some(first) = slots.first_entry() {
            write(*first.key(), first.get())?;
            first.remove();
        }
        self.is_used.store(false, Ordering::Release);
        Ok(())
    }

    /// Drops the slots beyond the new end of the file.
    pub(crate) fn truncate(&self, file_bytes: u64) {
        self.lock().retain(|offset, _| *offset < file_bytes);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<u8>>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[test]
    fn reads_see_the_newest_parked_slots_until_all_are_written() {
        let (parked, file) = (ParkedSlots::default(), RefCell::new(*b"aabbccdd"));
        let read = || {
            let mut stored = [0; 8];
            let read_file = |stored: &mut [u8]| {
                stored.copy_from_slice(&*file.borrow());
                Ok(())
            };
            parked.read(0, &mut stored, read_file).unwrap();
            stored
        };
        let drain = |space_bytes| {
            parked.drain(|offset, slot| {
                if offset >= space_bytes {
                    return Err(io::ErrorKind::StorageFull.into());
                }
                file.borrow_mut()[offset as usize..][..2].copy_from_slice(slot);
                Ok(())
            })
        };
        assert!(parked.park(2, b"1122", 2) && parked.park(4, b"3344", 2));
        parked.truncate(6);
        assert!(drain(4).is_err() && parked.is_used());
        assert_eq!((&read(), &*file.borrow()), (b"aa1133dd", b"aa11ccdd"));
        assert!(drain(8).is_ok() && !parked.is_used());
        assert_eq!(&read(), b"aa1133dd");
        assert!(!parked.park(0, &[0; SLOTS_MAX + 1], 1));
    }
}
