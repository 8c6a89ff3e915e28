//! Staged snapshots: folders of verified chunks.
//!
//! A folder contains `chunks` (for each chunk: family, length and checksum as 32-bit big-endian numbers, then the
//! entries) and, once it is complete and durable, `complete` (totals of 64, 64 and 32 bits, then their CRC-32).
//! On an encrypted node each head, the entries of each chunk, and the totals are envelopes.

use super::chunk::{Totals, Verifier};
use super::{Result, SnapshotError, metrics};
use rangedb_engine::{Family, Keyring};
use rangedb_proto::internal::v1::SnapshotChunk;
use rangedb_service::encryption::TRAILER_BYTES;
use rangedb_types::RangeDescriptor;
use std::borrow::Cow;
use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

const CHUNKS: &str = "chunks";
const COMPLETE: &str = "complete";
const TOTALS_BYTES: usize = 24;
/// Encryption authenticates each part of a staged file with the sequence number of its chunk. The totals belong to no
/// chunk, and use this number.
const TOTALS_SEQUENCE: u64 = u64::MAX;
/// Size of the file buffers.
const BUFFER_BYTES: usize = 1 << 20;
/// Maximum size of a chunk: more than the largest entry.
const CHUNK_BYTES_MAX: usize = 32 << 20;

/// A folder that is being written. It is deleted if this value is dropped before `finish`.
pub(super) struct Staging {
    folder: StagedFolder,
    chunks: BufWriter<File>,
    verifier: Verifier,
    /// The checksum of all bytes that were written to `chunks`.
    written: crc32fast::Hasher,
    keyring: Option<Keyring>,
}

impl Staging {
    pub fn begin(
        path: PathBuf,
        range: &RangeDescriptor,
        keyring: Option<&Keyring>,
    ) -> Result<Self> {
        std::fs::create_dir_all(&path).map_err(SnapshotError::io(&path))?;
        let file = File::create(path.join(CHUNKS)).map_err(SnapshotError::io(&path))?;
        Ok(Self {
            folder: StagedFolder(path),
            chunks: BufWriter::with_capacity(BUFFER_BYTES, file),
            verifier: Verifier::new(range),
            written: crc32fast::Hasher::new(),
            keyring: keyring.cloned(),
        })
    }

    pub fn add(&mut self, chunk: &SnapshotChunk) -> Result<()> {
        self.verifier.check(chunk, |_, _, _| Ok(()))?;
        if chunk.entries.len() > CHUNK_BYTES_MAX {
            return Err(SnapshotError::Invalid(format!("chunk {} is too long", chunk.sequence)));
        }
        let length = u32::try_from(chunk.entries.len()).expect("checked above");
        let head = [chunk.family, length, chunk.checksum].map(u32::to_be_bytes);
        for part in [head.as_flattened(), &chunk.entries[..]] {
            let stored = seal(self.keyring.as_ref(), chunk.sequence, part);
            self.written.update(&stored);
            self.chunks.write_all(&stored).map_err(SnapshotError::io(&self.folder.0))?;
        }
        Ok(())
    }

    /// The number of staged chunks.
    pub fn chunks_count(&self) -> u64 {
        self.verifier.totals.chunks
    }

    /// Makes the folder durable, if the totals match those of the sender.
    ///
    /// The file is read back and checked now, while a damaged snapshot can still be refused. Once the installation has
    /// cleared the range, damage would stop the node.
    pub fn finish(mut self, totals: Totals) -> Result<StagedFolder> {
        if self.verifier.totals != totals {
            let why = "the received chunks do not match the sender's totals";
            return Err(SnapshotError::Invalid(why.to_owned()));
        }
        let path = self.folder.0.clone();
        self.sync(totals).map_err(SnapshotError::io(&path))?;
        let stored = file_checksum(&path.join(CHUNKS)).map_err(SnapshotError::io(&path))?;
        if stored != self.written.finalize() {
            metrics::DAMAGED.inc();
            return Err(SnapshotError::Damaged(path));
        }
        Ok(self.folder)
    }

    fn sync(&mut self, totals: Totals) -> std::io::Result<()> {
        self.chunks.flush()?;
        self.chunks.get_ref().sync_all()?;
        let mut complete = File::create(self.folder.0.join(COMPLETE))?;
        complete.write_all(&seal(self.keyring.as_ref(), TOTALS_SEQUENCE, &encode(totals)))?;
        complete.sync_all()?;
        sync_folder(&self.folder.0)?;
        self.folder.0.parent().map_or(Ok(()), sync_folder)
    }
}

/// A folder that is deleted on drop, unless `into_path` is called.
pub(super) struct StagedFolder(PathBuf);

impl StagedFolder {
    pub fn into_path(mut self) -> PathBuf {
        std::mem::take(&mut self.0)
    }
}

impl Drop for StagedFolder {
    fn drop(&mut self) {
        if !self.0.as_os_str().is_empty() {
            remove(&self.0);
        }
    }
}

/// Reads a staged folder and verifies all of it.
pub(super) fn read(
    path: &Path,
    range: &RangeDescriptor,
    keyring: Option<&Keyring>,
    mut each: impl FnMut(Family, &[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    let mut complete = [0; TOTALS_BYTES];
    File::open(path.join(COMPLETE))
        .and_then(|mut file| read_part(&mut file, keyring, TOTALS_SEQUENCE, &mut complete))
        .map_err(SnapshotError::io(path))?;
    let totals = decode(&complete).ok_or_else(|| SnapshotError::Damaged(path.to_owned()))?;
    let file = File::open(path.join(CHUNKS)).map_err(SnapshotError::io(path))?;
    let mut file = BufReader::with_capacity(BUFFER_BYTES, file);
    let mut verifier = Verifier::new(range);
    for sequence in 0..totals.chunks {
        let mut head = [[0; 4]; 3];
        read_part(&mut file, keyring, sequence, head.as_flattened_mut())
            .map_err(SnapshotError::io(path))?;
        let [family, length, checksum] = head.map(u32::from_be_bytes);
        if length as usize > CHUNK_BYTES_MAX {
            return Err(SnapshotError::Damaged(path.to_owned()));
        }
        let mut entries = vec![0; length as usize];
        read_part(&mut file, keyring, sequence, &mut entries).map_err(SnapshotError::io(path))?;
        let chunk = SnapshotChunk { sequence, family, entries: entries.into(), checksum };
        verifier.check(&chunk, &mut each)?;
    }
    if verifier.totals == totals { Ok(()) } else { Err(SnapshotError::Damaged(path.to_owned())) }
}

fn seal<'a>(keyring: Option<&Keyring>, sequence: u64, part: &'a [u8]) -> Cow<'a, [u8]> {
    keyring.map_or(Cow::Borrowed(part), |it| Cow::Owned(it.seal(&sequence.to_be_bytes(), part)))
}

/// Reads the next part of a staged file into `part`, and decrypts it if there is a keyring: the reverse of [`seal`].
fn read_part(
    file: &mut impl Read,
    keyring: Option<&Keyring>,
    sequence: u64,
    part: &mut [u8],
) -> std::io::Result<()> {
    file.read_exact(part)?;
    let Some(keyring) = keyring else { return Ok(()) };
    let mut trailer = [0; TRAILER_BYTES];
    file.read_exact(&mut trailer)?;
    keyring.open_in_place(&sequence.to_be_bytes(), part, &trailer).map_err(std::io::Error::other)
}

/// Deletes a folder that is no longer needed. If that fails, the next start tries again.
pub(super) fn remove(path: &Path) {
    if let Err(error) = std::fs::remove_dir_all(path)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), %error, "cannot remove a staged snapshot");
    }
}

fn file_checksum(path: &Path) -> std::io::Result<u32> {
    let (mut file, mut buffer) = (File::open(path)?, vec![0; BUFFER_BYTES]);
    let mut hasher = crc32fast::Hasher::new();
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.finalize()),
            count => hasher.update(&buffer[..count]),
        }
    }
}

fn sync_folder(path: &Path) -> std::io::Result<()> {
    File::open(path)?.sync_all()
}

fn encode(totals: Totals) -> Vec<u8> {
    let mut record = Vec::with_capacity(TOTALS_BYTES);
    record.extend_from_slice(&totals.chunks.to_be_bytes());
    record.extend_from_slice(&totals.bytes.to_be_bytes());
    record.extend_from_slice(&totals.checksum.to_be_bytes());
    record.extend_from_slice(&crc32fast::hash(&record).to_be_bytes());
    record
}

fn decode(record: &[u8]) -> Option<Totals> {
    let (body, checksum) = record.split_last_chunk::<4>()?;
    if crc32fast::hash(body) != u32::from_be_bytes(*checksum) {
        return None;
    }
    let (chunks, rest) = body.split_first_chunk::<8>()?;
    let (bytes, rest) = rest.split_first_chunk::<8>()?;
    let checksum: [u8; 4] = rest.try_into().ok()?;
    Some(Totals {
        chunks: u64::from_be_bytes(*chunks),
        bytes: u64::from_be_bytes(*bytes),
        checksum: u32::from_be_bytes(checksum),
    })
}
