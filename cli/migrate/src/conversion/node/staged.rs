//! Copies a staged snapshot, with converted intents. The files are described in `docs/internals/ranges.md`.

use super::intent;
use crate::conversion::{ConvertError, Pass};
use rangedb_engine::Family;
use std::fs::File;
use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::path::Path;

const CHUNKS: &str = "chunks";
const COMPLETE: &str = "complete";
const CHUNK_BYTES_MAX: usize = 32 << 20;

/// Writes the snapshot `from` durably as `to`. Returns false if it is gone, as it is after its installation.
pub(super) fn convert(
    snapshots: &Path,
    from: &str,
    to: &str,
    pass: Pass,
) -> Result<bool, ConvertError> {
    let (from, to) = (snapshots.join(from), snapshots.join(to));
    let open = || Ok((File::open(from.join(CHUNKS))?, std::fs::read(from.join(COMPLETE))?));
    let opened: std::io::Result<_> = open();
    let (chunks, complete) = match opened {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        opened => opened?,
    };
    let unreadable = |why: String| ConvertError::record(from.display(), why);
    let mut copy = None;
    if pass == Pass::Write {
        std::fs::create_dir_all(&to)?;
        copy = Some(File::create(to.join(CHUNKS))?);
    }
    let (mut chunks, mut old, mut new) =
        (BufReader::new(chunks), Totals::default(), Totals::default());
    while !chunks.fill_buf()?.is_empty() {
        let (family, mut entries) = read_chunk(&mut chunks).map_err(unreadable)?;
        old.add(family, &entries);
        if family == Family::Lock.number() {
            entries = convert_intents(&entries).map_err(unreadable)?;
        }
        let head = new.add(family, &entries);
        if let Some(copy) = &mut copy {
            copy.write_all(&[head, entries].concat())?;
        }
    }
    if old.encode() != complete {
        return Err(unreadable("its checksum does not match".to_owned()));
    }
    if let Some(copy) = copy {
        copy.sync_all()?;
        std::fs::write(to.join(COMPLETE), new.encode())?;
        for path in [&to.join(COMPLETE), &to, snapshots] {
            File::open(path)?.sync_all()?;
        }
    }
    Ok(true)
}

/// Returns the family and the entries. Their checksum is verified through the totals.
fn read_chunk(chunks: &mut BufReader<File>) -> Result<(u32, Vec<u8>), String> {
    let mut head = [[0; 4]; 3];
    chunks.read_exact(head.as_flattened_mut()).map_err(|error| error.to_string())?;
    let [family, length, _checksum] = head.map(u32::from_be_bytes);
    if length as usize > CHUNK_BYTES_MAX {
        return Err("a chunk is too long".to_owned());
    }
    let mut entries = vec![0; length as usize];
    chunks.read_exact(&mut entries).map_err(|error| error.to_string())?;
    Ok((family, entries))
}

fn convert_intents(mut rest: &[u8]) -> Result<Vec<u8>, String> {
    let mut entries = Vec::new();
    while !rest.is_empty() {
        let (key, old) = take(&mut rest).zip(take(&mut rest)).ok_or("a chunk is cut short")?;
        for bytes in [key, &intent::convert(old)?] {
            entries.extend(length_of(bytes));
            entries.extend(bytes);
        }
    }
    Ok(entries)
}

fn take<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk()?;
    let (bytes, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
    *rest = after;
    Some(bytes)
}

pub(super) fn length_of(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).expect("chunks are limited far below 4 GiB").to_be_bytes()
}

/// The content of the file `complete`.
#[derive(Default)]
pub(super) struct Totals {
    chunks: u64,
    bytes: u64,
    checksums: crc32fast::Hasher,
}

impl Totals {
    /// Counts a chunk, and returns its head.
    pub(super) fn add(&mut self, family: u32, entries: &[u8]) -> Vec<u8> {
        let checksum = crc32fast::hash(entries).to_be_bytes();
        self.chunks += 1;
        self.bytes += entries.len() as u64;
        self.checksums.update(&checksum);
        [family.to_be_bytes(), length_of(entries), checksum].concat()
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let mut record = [self.chunks.to_be_bytes(), self.bytes.to_be_bytes()].concat();
        record.extend(self.checksums.finalize().to_be_bytes());
        record.extend(crc32fast::hash(&record).to_be_bytes());
        record
    }
}
