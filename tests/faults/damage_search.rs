//! Finds the bytes of a value in the files of a node, which may be encrypted.

use prost::encoding::decode_varint;
use rangedb_encryption::{FileCipher, HEADER_BYTES, Keyring};

/// A file of RocksDB with its content decrypted at the same offsets.
pub fn decrypt_engine_file(mut file: Vec<u8>, keyring: &Keyring) -> Vec<u8> {
    if let Ok(cipher) = FileCipher::from_header(keyring, &file) {
        cipher.apply(HEADER_BYTES as u64, &mut file[HEADER_BYTES..]);
    }
    file
}

/// A file of the Raft log with its entries of at least `bytes_min` decrypted at the same offsets.
pub fn decrypt_log_file(
    mut file: Vec<u8>,
    keyring: &Keyring,
    replica_ids: &[u64],
    bytes_min: usize,
) -> Vec<u8> {
    for at in 0..file.len() {
        if file[at] != FIELD_TAGS[0] {
            continue;
        }
        let Some((term, index, sealed)) = parse_entry(&file[at..]) else { continue };
        let (start, end) = (at + sealed.start, at + sealed.end);
        let open = |replica_id: &u64| {
            let context = [*replica_id, index, term].map(u64::to_be_bytes);
            keyring.open(context.as_flattened(), &file[start..end]).ok()
        };
        if let Some(data) = replica_ids.iter().filter(|_| end - start >= bytes_min).find_map(open) {
            file[start..start + data.len()].copy_from_slice(&data);
        }
    }
    file
}

/// Of an entry's term, index and data.
const FIELD_TAGS: [u8; 3] = [0x10, 0x18, 0x22];

/// The term, the index and the place of the data, if `bytes` begin like an entry.
fn parse_entry(bytes: &[u8]) -> Option<(u64, u64, std::ops::Range<usize>)> {
    let mut rest = bytes;
    let mut field = |tag: u8| {
        rest = rest.strip_prefix(&[tag])?;
        decode_varint(&mut rest).ok()
    };
    let (term, index, size) = (field(FIELD_TAGS[0])?, field(FIELD_TAGS[1])?, field(FIELD_TAGS[2])?);
    let start = bytes.len() - rest.len();
    (size <= rest.len() as u64).then(|| (term, index, start..start + size as usize))
}
