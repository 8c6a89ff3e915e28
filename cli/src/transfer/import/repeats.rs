//! Counts the keys that occur more than once in a file, by their hashes.

use indicatif::HumanCount;
use serde::Serialize;
use std::fmt;
use twox_hash::XxHash64;

/// Later records are not counted. Each takes eight bytes.
const COUNTED_RECORDS_MAX: usize = 4_000_000;

#[derive(Default)]
pub struct KeyHashes(Vec<u64>);

impl KeyHashes {
    pub fn add(&mut self, key: &[u8]) {
        if self.0.len() < COUNTED_RECORDS_MAX {
            self.0.push(XxHash64::oneshot(0, key));
        }
    }

    pub fn count(mut self) -> Repeats {
        self.0.sort_unstable();
        let mut repeats = Repeats { counted_records: self.0.len(), ..Repeats::default() };
        for same in self.0.chunk_by(u64::eq).filter(|same| same.len() > 1) {
            repeats.repeated_keys += 1;
            repeats.replaced_records += same.len() - 1;
        }
        repeats
    }
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Repeats {
    repeated_keys: usize,
    /// Records that a later one with the same key replaces.
    replaced_records: usize,
    /// Both numbers are those of so many records at the start of the file.
    counted_records: usize,
}

impl fmt::Display for Repeats {
    /// The end of a summary. It is empty if all keys of the file differ.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { repeated_keys, replaced_records, counted_records } = *self;
        let scope = match counted_records {
            COUNTED_RECORDS_MAX => {
                format!(" in the first {} records", HumanCount(counted_records as u64))
            }
            _ if repeated_keys == 0 => return Ok(()),
            _ => String::new(),
        };
        let keys = match repeated_keys {
            0 => return write!(formatter, "; no key occurs twice{scope}"),
            1 => "1 key occurs".to_owned(),
            several => format!("{several} keys occur"),
        };
        write!(
            formatter,
            "; {keys} more than once{scope}, which leaves {} of {counted_records} records, because the last one \
             of a key wins. To keep all rows of a table, use --key-row-number or a further --key-column",
            counted_records - replaced_records
        )
    }
}
