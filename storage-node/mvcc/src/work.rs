//! Bounds a page by what it reads from the engine, whatever it returns.
//!
//! Short values are part of their write records, so a page that counts keys, or passes invisible ones, reads them too.

/// Some tens of milliseconds, far below the timeout of an attempt. Smaller pages would cost distant callers more round
/// trips.
pub const PAGE_WORK_BYTES_MAX: usize = 16 << 20;
/// Moving to a record costs about as much as reading so many bytes.
const RECORD_BYTES: usize = 64;

/// The work that one page has done.
#[derive(Debug, Default)]
pub struct PageWork {
    bytes: usize,
}

impl PageWork {
    /// Counts a record whose key and value have this size.
    pub const fn add_record(&mut self, bytes: usize) {
        self.bytes += RECORD_BYTES + bytes;
    }

    /// Counts the work of a part of the page.
    pub(crate) const fn add(&mut self, part: &Self) {
        self.bytes += part.bytes;
    }

    /// True if the page must end at the next key.
    pub const fn is_spent(&self) -> bool {
        self.bytes >= PAGE_WORK_BYTES_MAX
    }
}
