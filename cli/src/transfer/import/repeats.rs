//! Finds the keys that occur more than once in a file: exactly for a refusal, and by their hashes for the summary.

use super::sort_file::SortFile;
use crate::support::exit::Failure;
use crate::support::temporary;
use bytes::Bytes;
use indicatif::{HumanCount, ProgressBar};
use rangedb_cli_formats::Record;
use serde::Serialize;
use std::fmt;
use twox_hash::XxHash64;

/// Later records are not counted. Each takes eight bytes.
const COUNTED_RECORDS_MAX: usize = 4_000_000;

/// Looks for a repeated key in bounded memory, by sorting the keys.
pub struct RepeatSearch {
    /// The keys that are not in the file, without values.
    keys: Vec<Record>,
    bytes: usize,
    bytes_max: usize,
    file: Option<SortFile>,
}

impl RepeatSearch {
    /// Keys that take more memory than `bytes_max` go into a temporary file.
    pub const fn new(bytes_max: usize) -> Self {
        Self { keys: Vec::new(), bytes: 0, bytes_max, file: None }
    }

    /// May return a repeated key before [`Self::finish`] does. The search has then ended.
    pub fn add(&mut self, key: Bytes) -> Result<Option<Bytes>, Failure> {
        let record = Record { key, value: Bytes::new(), ttl: None };
        self.bytes += record.memory_bytes();
        self.keys.push(record);
        if self.bytes < self.bytes_max {
            return Ok(None);
        }
        let repeated = self.sort();
        if repeated.is_none() {
            self.move_to_file()?;
        }
        Ok(repeated)
    }

    pub fn finish(mut self) -> Result<Option<Bytes>, Failure> {
        let repeated = self.sort();
        if repeated.is_some() || self.file.is_none() {
            return Ok(repeated);
        }
        let mut merge = self.move_to_file()?.merge(&ProgressBar::hidden());
        while merge.repeated_key.is_none() && merge.next().transpose()?.is_some() {}
        Ok(merge.repeated_key)
    }

    /// Returns a key that is twice in memory.
    fn sort(&mut self) -> Option<Bytes> {
        self.keys.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        self.keys.windows(2).find(|pair| pair[0].key == pair[1].key).map(|pair| pair[0].key.clone())
    }

    fn move_to_file(&mut self) -> Result<&SortFile, Failure> {
        let folder = temporary::folder();
        let failure = |error| Failure::other(temporary::failure_in(&folder, &error).to_string());
        let file = self.file.take().map_or_else(|| SortFile::create(&folder, u64::MAX), Ok);
        let mut file = file.map_err(failure)?;
        file.append(&self.keys).map_err(failure)?;
        self.keys.clear();
        self.bytes = 0;
        Ok(self.file.insert(file))
    }
}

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
             of a key wins",
            counted_records - replaced_records
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repeated(numbers: impl Iterator<Item = u32>) -> Option<Bytes> {
        let mut search = RepeatSearch::new(1000);
        for number in numbers {
            if let Some(key) = search.add(number.to_string().into()).unwrap() {
                return Some(key);
            }
        }
        search.finish().unwrap()
    }

    #[test]
    fn a_repeated_key_is_found_at_any_distance() {
        assert_eq!(repeated(0..500), None);
        assert_eq!(repeated((0..500).chain([7])), Some("7".into()));
        assert_eq!(repeated([7].into_iter().chain(0..500)), Some("7".into()));
        assert_eq!(repeated([7, 7].into_iter()), Some("7".into()));
    }
}
