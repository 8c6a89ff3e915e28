//! How much of the file and of the memory the data needs.
//!
//! redb counts its free pages only while it reads all trees, so they are estimated from the size of the entries.

use rangedb_page_file::PAGE_BYTES;
use redb::{ReadableTable as _, Table};

/// The offsets of an entry in its leaf.
const ENTRY_OVERHEAD_BYTES: usize = 8;
/// redb merges leaves that are less than a third full.
const PAGE_BYTES_PER_BYTE_MAX: u64 = 3;
/// A cached page has a header, with which it takes the allocator's next size class, and an entry in a map.
const MEMORY_PERCENT_OF_PAGE: u64 = 128;

/// The keys in the table of the engine's state.
const BYTES_KEY: &str = "footprint";
const PEAK_KEY: &str = "footprint-peak";

/// The size of all entries if their pages were full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Footprint {
    pub bytes: u64,
    /// The largest `bytes` so far, for which the file has grown to its size.
    peak_bytes: u64,
}

impl Footprint {
    pub(super) fn load(state: &Table<'_, &'static str, u64>) -> Result<Self, redb::Error> {
        let bytes = state.get(BYTES_KEY)?.map_or(0, |it| it.value());
        let peak_bytes = state.get(PEAK_KEY)?.map_or(0, |it| it.value());
        Ok(Self { bytes, peak_bytes })
    }

    pub(super) fn store(self, state: &mut Table<'_, &'static str, u64>) -> Result<(), redb::Error> {
        state.insert(BYTES_KEY, self.bytes)?;
        state.insert(PEAK_KEY, self.peak_bytes)?;
        Ok(())
    }

    /// Counts that key and value of an entry have changed their size; `None`: it does not exist.
    pub(super) fn replace(&mut self, old_bytes: Option<usize>, new_bytes: Option<usize>) {
        self.bytes = self.bytes.saturating_sub(old_bytes.map_or(0, entry_bytes));
        self.bytes += new_bytes.map_or(0, entry_bytes);
        self.peak_bytes = self.peak_bytes.max(self.bytes);
    }

    /// The estimated free pages of a file. A file that has only grown has none, and one that has lost half of its data
    /// is half free.
    pub(super) fn reusable_bytes(self, file_bytes: u64) -> u64 {
        let part = self.bytes as f64 / self.peak_bytes.max(1) as f64;
        let used_bytes = ((file_bytes as f64 * part) as u64).max(self.bytes);
        file_bytes.saturating_sub(used_bytes.min(self.bytes * PAGE_BYTES_PER_BYTE_MAX))
    }
}

/// An entry that does not fit into a page gets a block of its own, of a power of two pages.
fn entry_bytes(key_and_value_bytes: usize) -> u64 {
    let bytes = key_and_value_bytes + ENTRY_OVERHEAD_BYTES;
    (if bytes > PAGE_BYTES / 2 { bytes.next_power_of_two() } else { bytes }) as u64
}

/// The memory that pages need in the cache.
pub(super) const fn memory_of_pages(page_bytes: u64) -> u64 {
    page_bytes * MEMORY_PERCENT_OF_PAGE / 100
}

/// The pages that fit into a cache.
pub(super) const fn pages_in_memory(memory_bytes: u64) -> u64 {
    memory_bytes / MEMORY_PERCENT_OF_PAGE * 100
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_entries_and_pages_that_only_snapshots_have_needed_are_reusable() {
        let reusable =
            |bytes, peak_bytes, file| Footprint { bytes, peak_bytes }.reusable_bytes(file);
        assert_eq!(reusable(100, 100, 200), 0, "the file has only grown");
        assert_eq!(reusable(50, 100, 200), 100);
        assert_eq!(reusable(0, 100, 200), 200);
        assert_eq!(reusable(100, 100, 1_000), 700, "a snapshot has made it grow");
        assert_eq!(reusable(100, 10_000, 150), 50, "it has shrunk");
        assert_eq!(reusable(100, 100, 20), 0, "the pages are not written yet");
    }
}
