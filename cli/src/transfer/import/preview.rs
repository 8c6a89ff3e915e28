//! `import --dry-run`: reads a whole file, and shows its first records.

use super::source::{Source, Tally};
use crate::support::exit::Failure;
use crate::support::output::milliseconds;
use rangedb_cli_formats::{Record, printable};
use serde::Serialize;

/// Number of records that are shown.
const SHOWN_MAX: usize = 10;

#[derive(Debug, Default, Serialize)]
pub struct Preview {
    /// How the file is read, for people.
    form: String,
    /// Number of valid records before the end of the file or its first error.
    pub records: u64,
    /// Their values' total size.
    pub bytes: u64,
    #[serde(flatten)]
    pub tally: Tally,
    first: Vec<ShownRecord>,
}

/// Key and value are whole, with the escapes of `range`.
#[derive(Debug, Serialize)]
struct ShownRecord {
    key: String,
    value: String,
    value_bytes: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
}

impl Preview {
    /// Reads the file. Also returns the error at which an import would stop.
    pub async fn of(source: Source) -> (Self, Option<Failure>) {
        let mut preview = Self { form: source.form(), ..Self::default() };
        let tally = source.tally.clone();
        let mut batches = source.read();
        while let Some(batch) = batches.recv().await {
            match batch {
                Ok(records) => records.iter().for_each(|record| preview.add(record)),
                Err(failure) => return (preview, Some(failure)),
            }
        }
        preview.tally = tally.get().cloned().unwrap_or_default();
        (preview, None)
    }

    fn add(&mut self, record: &Record) {
        self.records += 1;
        self.bytes += record.value.len() as u64;
        if self.first.len() < SHOWN_MAX {
            self.first.push(ShownRecord {
                key: printable(&record.key),
                value: printable(&record.value),
                value_bytes: record.value.len(),
                ttl_ms: record.ttl.map(milliseconds),
            });
        }
    }

    /// The first records, as `range` prints them.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.first.iter().map(|ShownRecord { key, value, ttl_ms, .. }| match ttl_ms {
            Some(ttl_ms) => format!("{key}\t{value}\texpires after {ttl_ms} ms"),
            None => format!("{key}\t{value}"),
        })
    }
}
